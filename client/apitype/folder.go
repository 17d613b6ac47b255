package apitype

import "github.com/rxvision/rxvision/cluster"

// Folder lists the files of a folder of weights. PUT /v1/models/NAME/uploads responds with the digests that the model
// lacks. Once each is at PUT /v1/models/NAME/uploads/DIGEST, PUT /v1/models/NAME/folder records the version.
type Folder struct {
	Files  []cluster.ModelFile
	Source string // where the files came from, such as an hf:// address; may be empty
}
