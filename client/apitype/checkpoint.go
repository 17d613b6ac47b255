package apitype

import "github.com/rxvision/rxvision/cluster"

// Checkpoint is an entry in the response of GET /v1/checkpoints.
type Checkpoint struct {
	ID string
	cluster.CheckpointKey
	cluster.StoredCheckpoint
	// Location is the request's parameter of that name, if any, in the form job/RUN@ID/PATH.
	Location string `json:",omitempty"`
}

// FolderVersion is the request of PUT /v1/folder/:name. Its objects have been uploaded before.
type FolderVersion struct {
	Parts []cluster.CheckpointPart
	Bases []string // the manifests of earlier versions whose data the parts share
}

// FolderRef is the response to PUT /v1/folder/:name.
type FolderRef struct {
	Ref string // for rx_code and rx_data
}
