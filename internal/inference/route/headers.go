package route

import "time"

// DefaultStartTimeout is the default of rx_model_start_timeout, which both gateways and proxies apply.
const DefaultStartTimeout = 10 * time.Minute

// WholeFactor is how much longer a generated answer may take if it is not streamed, and thus shows no progress.
const WholeFactor = 10

// ProtocolProperty is in a gateway's metadata of a model with its own server of the OpenAI API.
const ProtocolProperty = "rx_model_protocol"

// Headers between gateways and a node's proxy.
const (
	// HeaderPatience is how long the gateway waits for a sign of progress, in the format of Grpc-Timeout. Unlike that
	// header, no client can shorten it.
	HeaderPatience = "Rx-Patience"
	// HeaderDeclined explains status 503 from a node's proxy. It promises that the server has not seen the request.
	HeaderDeclined = "Rx-Replica"
)

// Values of HeaderDeclined.
const (
	DeclinedBusy        = "busy"
	DeclinedDraining    = "draining"
	DeclinedUnavailable = "unavailable"
	DeclinedStuck       = "stuck" // the server has to be restarted
)

// Headers with which a worker answers its agent's readiness probe. Any value means true.
const (
	HeaderIdle         = "Rx-Idle"          // it has had no request for some time
	HeaderBadPrepared  = "Rx-Bad-Prepared"  // prepared files did not load
	HeaderDecodersBusy = "Rx-Decoders-Busy" // its image decoders limit its throughput
)

// HeaderTrialFailed is in a proxy's answer to a readiness probe if the server has failed its trial request. It holds
// the reason.
const HeaderTrialFailed = "Rx-Trial-Failed"
