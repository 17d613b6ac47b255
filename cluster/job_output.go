package cluster

// A JobOutput describes the model version that a job produces, such as a conversion's.
type JobOutput struct {
	Model      string
	ModelIndex uint64 `json:",omitempty"` // the model's CreateIndex when the job was submitted; 0 for a new model
	Submitter  Submitter
	Key        string `json:",omitempty"` // equal for jobs that produce the same version

	Done    bool
	Version uint64 `json:",omitempty"` // 0 if none was registered
	Digest  string `json:",omitempty"` // of that version
	Text    string `json:",omitempty"` // describes the version, or why there is none
}

// Pending reports whether the servers have yet to register the output. The receiver may be nil.
func (o *JobOutput) Pending() bool { return o != nil && !o.Done }

// A Submitter identifies the sender of a request, so that its rights can be checked later. It holds no secret. The zero
// value is an anonymous caller.
type Submitter struct {
	AccessorID string  `json:",omitempty"` // of an ACL token
	Task       *JobACL `json:",omitempty"`
}
