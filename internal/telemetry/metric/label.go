package metric

// Label describes a label and what limits the number of its values. Exactly one of Values and Limit is set.
type Label struct {
	Name   string
	Values []string // all possible values
	Limit  string   // what limits the values, if they cannot be listed
}

// oneOf returns a label with a fixed set of values.
func oneOf(name string, values ...string) Label { return Label{Name: name, Values: values} }

// These are the only labels without a fixed set of values; TestLabelsAreBounded enforces this. Each one names an object
// that exists now, or a constant in the code. The series of an object must disappear with it. A value never comes from
// a request, such as its path, its ID or the client's address.
var (
	namespace     = Label{Name: "namespace", Limit: "namespaces"}
	job           = Label{Name: "job", Limit: "current jobs"}
	task          = Label{Name: "task", Limit: "tasks on the node"}
	alloc         = Label{Name: "alloc", Limit: "allocations on the node"}
	quota         = Label{Name: "quota", Limit: "quotas"}
	model         = Label{Name: "model", Limit: "existing models; empty for requests that name none of them"}
	tokenClient   = Label{Name: "client", Limit: "1,000 authenticated clients for each model, active within a day"}
	project       = Label{Name: "project", Limit: "Feast projects in the gateway's configuration"}
	featureView   = Label{Name: "view", Limit: "feature views in the registry"}
	version       = Label{Name: "version", Limit: "versions of a model that have been served"}
	node          = Label{Name: "node", Limit: "names of registered nodes"}
	nodeID        = Label{Name: "node_id", Limit: "registered nodes"}
	nodePool      = Label{Name: "node_pool", Limit: "node pools"}
	instanceGroup = Label{Name: "group", Limit: "instance groups in the autoscaler's configuration"}
	device        = Label{Name: "device", Limit: "GPUs of the node"}
	gpuUUID       = Label{Name: "gpu_uuid", Limit: "GPUs of the node"}
	resource      = Label{Name: "resource", Limit: "allocations, cpu, memory and the names of devices"}
	peer          = Label{Name: "peer", Limit: "servers in the Raft configuration"}
	database      = Label{Name: "database", Limit: "databases in the backup"}
	processName   = Label{Name: "name", Limit: "one for each process"}
	release       = Label{Name: "version", Limit: "one for each process"}
	dataDir       = Label{Name: "dir", Limit: "one for each process"}
	vaultAddress  = Label{Name: "address", Limit: "one for each process"}
	provider      = Label{Name: "provider", Limit: "execution providers of ONNX Runtime"}
	fallback      = Label{Name: "reason", Limit: "one text for each loaded model"}
	route         = Label{Name: "route", Limit: "patterns of the API's routes"}
	method        = Label{Name: "method", Limit: "standard HTTP methods"}
	statusCode    = Label{Name: "code", Limit: "HTTP status codes"}
	errorCode     = Label{Name: "code", Limit: "error codes of the state machine"}
)
