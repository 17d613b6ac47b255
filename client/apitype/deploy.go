package apitype

// DeployPlan lists the steps of `rxvision model deploy`. The job's ID is the model's name.
//
// Submit the job, unless it is running and Changed is false. If it is running, move the alias afterward, so that the
// new version finds the new resources. Otherwise move the alias first.
type DeployPlan struct {
	Namespace, Alias string
	Version          uint64 // that the alias is to point at
	Current          uint64 // that it points at now; 0 if none
	Latest           uint64

	HCL            string `json:",omitempty"` // the job file, for Client.RegisterPlan; empty in a JobPlan
	JobModifyIndex uint64 // 0 if there is no job
	Running        bool   // the job exists and has not been stopped
	Changed        bool
	Summary        string  // of the settings, for people
	GPUs           float64 `json:",omitempty"` // of each replica
}

// Region describes a region to a host that is about to join it or log in. Reading it needs no token.
type Region struct {
	Name        string
	CA          string   // PEM; "" without TLS
	BrowserCA   string   `json:",omitempty"` // PEM; CA, limited to this server's names
	Servers     []string // RPC addresses
	APIs        []string // URLs of their HTTP APIs
	Raft        []string // Raft addresses
	Gateway     string   // URL of the inference API; "" if unknown
	SharedStore bool     // further servers can use this server's model store
	SingleUser  bool     // it is `rxvision dev`
}
