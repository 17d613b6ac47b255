package apitype

import "github.com/rxvision/rxvision/cluster"

// Folder lists the files of a folder of weights. PUT /v1/models/NAME/uploads responds with the digests that the model
// lacks. Once each is at PUT /v1/models/NAME/uploads/DIGEST, PUT /v1/models/NAME/folder records the version.
type Folder struct {
	Files  []cluster.ModelFile
	Source string // where the files came from, such as an hf:// address; may be empty
}

// A StoredModel is the request of PUT /v1/models/NAME/stored, which registers an ONNX model that a run has written.
type StoredModel struct {
	Location   string            // job/RUN/PATH of the ONNX file or its folder, in the request's namespace
	Source     string            `json:",omitempty"` // see Folder
	Parameters map[string]string `json:",omitempty"` // for its config.pbtxt
}
