package pb

// Metrics of the samples in which a gateway reports a model's inference requests, for the console's charts.
const (
	MetricRequests    = "requests"     // per second
	MetricErrors      = "errors"       // responses with status 500 and above, per second
	MetricRequestTime = "request_time" // sum of the latencies, in milliseconds per second
	MetricP99         = "p99"          // latency in milliseconds
)

// MetricUnreachable is 1 for an allocation to which the reporting gateway cannot connect.
const MetricUnreachable = "unreachable"
