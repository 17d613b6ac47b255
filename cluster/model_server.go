package cluster

import "time"

// Protocols of a ModelServer.
const (
	ProtocolOIP    = "oip"    // the Open Inference Protocol, over HTTP
	ProtocolOpenAI = "openai" // the OpenAI API
	ProtocolHTTP   = "http"   // a plain HTTP service
)

// MaxServerSlots limits ModelServer.Slots.
const MaxServerSlots = 4096

// ModelServer describes a task that serves its Model with a program of its own, such as vLLM or Triton. Gateways reach
// that program through a proxy, which the agent runs beside the task.
type ModelServer struct {
	Protocol string
	Port     string        // label of the proxy's port
	Slots    int           // limits the requests in progress; 0: no limit
	Name     string        // the server's own name for the model
	Health   string        // path that returns status 200 while the server is ready
	Drain    time.Duration // how long a stop waits for open requests before the task gets its signal
	// Program is that of the pinned version, if the task runs it; see Task.Pin.
	Program *ModelProgram `json:",omitempty"`
}
