package route

// Headers between clients, gateways and replicas.
const (
	// HeaderVersion names the model version that made an answer.
	HeaderVersion = "Rx-Model-Version"
	// HeaderProgress asks a replica for "102 Processing" whenever a whole answer has made progress.
	HeaderProgress = "Rx-Progress"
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
