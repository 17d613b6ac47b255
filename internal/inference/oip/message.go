package oip

import (
	"cmp"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"
)

// HeaderLength is the HTTP header that holds the length of the JSON part of a body with binary tensors.
const HeaderLength = "Inference-Header-Content-Length"

// HeaderTimeout is the HTTP header that holds the caller's timeout. It has the same format and meaning as in gRPC.
const HeaderTimeout = "Grpc-Timeout"

// ParseTimeout parses a value of HeaderTimeout: up to eight digits and a unit.
func ParseTimeout(s string) (time.Duration, bool) {
	if len(s) < 2 || len(s) > 9 {
		return 0, false
	}
	unit := map[byte]time.Duration{
		'H': time.Hour, 'M': time.Minute, 'S': time.Second, 'm': time.Millisecond, 'u': time.Microsecond, 'n': 1,
	}[s[len(s)-1]]
	n, err := strconv.ParseUint(s[:len(s)-1], 10, 32)
	if err != nil || unit == 0 {
		return 0, false
	}
	const limit = 1 << 62
	if n > limit/uint64(unit) {
		return limit, true
	}
	return max(1, time.Duration(n)*unit), true // at least 1 ns, because 0 would mean no timeout
}

// ContentProtobuf is the Content-Type of a body that holds a ModelInferRequest or ModelInferResponse. It lets a
// gateway forward gRPC calls without re-encoding them.
const ContentProtobuf = "application/x-protobuf"

// TokenOf returns the request's token from any of the supported headers, or "" if there is none.
func TokenOf(header func(name string) string) string {
	if v := header("X-Nomad-Token"); v != "" {
		return v
	}
	if scheme, v, _ := strings.Cut(header("Authorization"), " "); strings.EqualFold(scheme, "Bearer") {
		return strings.TrimSpace(v)
	}
	return header("X-Api-Key")
}

// HeaderQueueTime is the HTTP header in which a worker reports how long a request was queued, in microseconds.
const HeaderQueueTime = "Rxvision-Queue-Time-Us"

// HeaderModelVersion is the header in which a worker names the version of the model that has answered.
const HeaderModelVersion = "Rx-Model-Version"

// HeaderProgress is the HTTP header with which a client asks for the interim response 102 whenever a part of a long
// request has finished. Its value is 1.
const HeaderProgress = "Rx-Progress"

// Values of Error.Code.
const (
	// CodeUnknownSequence means that a request continues a sequence that the worker does not hold.
	CodeUnknownSequence = "unknown_sequence"
	// CodeRejectedInput means that a request fits a model's signature, but one of the model's operators fails on it.
	CodeRejectedInput = "rejected_input"
)

// Error is an HTTP status with a one-sentence message. It represents either a server's {"error": …} response or a
// decoding failure, which has status 400.
type Error struct {
	Status  int
	Message string
	Code    string // set if programs need to tell this error from others with its status
}

func (e *Error) Error() string { return e.Message }

// WithCode sets e.Code and returns e.
func (e *Error) WithCode(code string) *Error {
	e.Code = code
	return e
}

// Errorf returns an Error with the given status and a formatted message.
func Errorf(status int, format string, args ...any) *Error {
	return &Error{Status: status, Message: fmt.Sprintf(format, args...)}
}

func badf(format string, args ...any) *Error { return Errorf(http.StatusBadRequest, format, args...) }

// TooLarge returns the Error for a body that exceeds the given limit in bytes. Pass a negative size if the size is
// unknown. The setting argument names the option that raises the limit, if there is one.
func TooLarge(size, limit int64, setting string) *Error {
	text := fmt.Sprintf("the body exceeds the limit of %d bytes", limit)
	if size > limit {
		text = fmt.Sprintf("a body of %d bytes exceeds the limit of %d", size, limit)
	}
	if setting != "" {
		text += ": raise " + setting
	}
	return &Error{Status: http.StatusRequestEntityTooLarge, Message: text}
}

// Request is one inference request.
type Request struct {
	ID string
	// Parameters holds all parameters except those of the binary extension. Each value is a string, bool, int64,
	// float64, or uint64 if it is too large for int64.
	Parameters map[string]any
	Inputs     []Tensor
	Outputs    []Output // requested outputs, in order; empty means all
	// BinaryOutput makes binary data the default encoding for outputs ("binary_data_output").
	BinaryOutput bool
}

// Output is a requested output.
type Output struct {
	Name    string
	Binary  bool // return the output as binary data
	Classes int  // if positive, return this many top classes instead of the scores; see Classify
}

// Request parameters defined by the schedule policy and sequence extensions.
const (
	paramPriority      = "priority"
	paramTimeout       = "timeout"
	paramSequence      = "sequence_id"
	paramSequenceStart = "sequence_start"
	paramSequenceEnd   = "sequence_end"
)

// UnknownSequence starts the message of an error with CodeUnknownSequence. Older gateways look for this text.
const UnknownSequence = "no sequence "

// RejectedInput is part of the message of an error with CodeRejectedInput. Older gateways look for this text.
const RejectedInput = "the model cannot process "

// Priority returns the request's priority level. 1 is the highest, and 0 selects the model's default.
func (r *Request) Priority() uint64 {
	n, _ := asUint(r.Parameters[paramPriority])
	return n
}

// Timeout returns how long the request may be queued. Zero selects the model's default.
func (r *Request) Timeout() time.Duration {
	n, _ := asUint(r.Parameters[paramTimeout])
	return time.Duration(min(n, math.MaxInt64/uint64(time.Microsecond))) * time.Microsecond
}

// Sequence returns the request's sequence ID and reports whether the request starts or ends the sequence. A numeric
// ID is formatted in decimal. The ID is empty if the request is not part of a sequence.
func (r *Request) Sequence() (id string, start, end bool) {
	id, isText := r.Parameters[paramSequence].(string)
	if n, ok := asUint(r.Parameters[paramSequence]); !isText && ok && n != 0 {
		id = strconv.FormatUint(n, 10)
	}
	start, _ = r.Parameters[paramSequenceStart].(bool)
	end, _ = r.Parameters[paramSequenceEnd].(bool)
	return id, start, end
}

// SetSequence replaces the request's parameters with the given sequence parameters. It does nothing if id is empty.
func (r *Request) SetSequence(id string, start, end bool) {
	if id != "" {
		r.Parameters = map[string]any{paramSequence: id, paramSequenceStart: start, paramSequenceEnd: end}
	}
}

// IsProtocolParameter reports whether an extension of the protocol, or Triton, defines the named request parameter.
func IsProtocolParameter(name string) bool {
	known := []string{paramPriority, paramTimeout, paramSequence, paramSequenceStart, paramSequenceEnd, paramOutput}
	return slices.Contains(known, name) || strings.HasPrefix(name, "triton_")
}

// asUint returns the value of parameter and reports whether it is a non-negative integer.
func asUint(parameter any) (uint64, bool) {
	switch n := parameter.(type) {
	case int64:
		return uint64(n), n >= 0
	case uint64:
		return n, true
	}
	return 0, false
}

// checkParameters rejects values that Priority, Timeout or Sequence would misinterpret.
func (r *Request) checkParameters() error {
	for name, value := range r.Parameters {
		ok := true
		want := ""
		switch name {
		case paramPriority, paramTimeout:
			_, ok = asUint(value)
			want = "a non-negative integer"
		case paramSequence:
			text, isText := value.(string)
			if len(text) > MaxName {
				return badf("%s must be at most %d bytes, got %d", name, MaxName, len(text))
			}
			if ok = isText; !ok {
				_, ok = asUint(value)
			}
			want = "a string or a non-negative integer"
		case paramSequenceStart, paramSequenceEnd:
			_, ok = value.(bool)
			want = "true or false"
		}
		if !ok {
			return badf("%s: expected %s, got %v", name, want, value)
		}
	}
	return nil
}

// Binary reports whether the named output was requested as binary data.
func (r *Request) Binary(output string) bool {
	for _, o := range r.Outputs {
		if o.Name == output {
			return o.Binary
		}
	}
	return r.BinaryOutput
}

// Response is the result of an inference request.
type Response struct {
	ModelName    string
	ModelVersion string
	ID           string
	Parameters   map[string]any
	Outputs      []Tensor
	// Message, if not nil, is an encoded ModelInferResponse that a gRPC server sends instead of the fields above.
	Message []byte
	// Release, if not nil, is called once a gRPC server has sent or discarded the response. After that, the memory of
	// Outputs and Message may be reused.
	Release func()
}

// TensorMetadata describes a model input or output. Dynamic dimensions are -1.
type TensorMetadata struct {
	Name     string   `json:"name"`
	Datatype Datatype `json:"datatype"`
	Shape    []int64  `json:"shape"`
}

// ModelMetadata is the response to GET /v2/models/{model}.
type ModelMetadata struct {
	Name     string           `json:"name"`
	Versions []string         `json:"versions,omitempty"`
	Platform string           `json:"platform"` // "onnxruntime_onnx"
	Inputs   []TensorMetadata `json:"inputs"`
	Outputs  []TensorMetadata `json:"outputs"`
	// Properties holds the model file's custom metadata. It is an rxvision extension.
	Properties map[string]string `json:"properties,omitempty"`
	// Execution describes how a worker runs the model. It is an rxvision extension.
	Execution *Execution `json:"execution,omitempty"`
	// Replicas lists the model's replicas known to a gateway. It is an rxvision extension.
	Replicas []Replica `json:"replicas,omitempty"`
}

// Replica is an allocation that serves a model.
type Replica struct {
	Alloc     string     `json:"alloc"`
	Execution *Execution `json:"execution,omitempty"` // nil if not reported
}

// Execution describes where and how a model runs.
type Execution struct {
	Provider  string `json:"provider"`             // execution provider, with the reason for any fallback
	GPUMemory string `json:"gpu_memory,omitempty"` // which GPU memory limits apply
	Threads   int    `json:"threads"`              // threads per run
	Instances int    `json:"instances"`            // concurrent runs
	Batching  string `json:"batching,omitempty"`   // measurements and result of automatic batch tuning, if any

	// The other fields apply to providers other than the CPU's.
	Compared   bool     `json:"compared,omitempty"`     // its answers have matched the CPU's on this node
	HeavyOnCPU []string `json:"heavy_on_cpu,omitempty"` // the costly operators that it leaves to the CPU
	Notices    []string `json:"notices,omitempty"`      // what may make the model slow or wrong, and the remedy
}

// ServerMetadata is the response to GET /v2.
type ServerMetadata struct {
	Name       string   `json:"name"`
	Version    string   `json:"version"`
	Extensions []string `json:"extensions"`
}

// ReadyResponse is the response to GET /v1/models/{model} and GET /v2/health/ready.
type ReadyResponse struct {
	Name  string `json:"name,omitempty"`
	Ready bool   `json:"ready"`
}

// LiveResponse is the response to GET /v2/health/live.
type LiveResponse struct {
	Live bool `json:"live"`
}

// AliveResponse is the response to GET /, the liveness check of KServe's V1 protocol.
var AliveResponse = map[string]string{"status": "alive"}

// ErrorResponse is the body of every error response.
type ErrorResponse struct {
	Error string `json:"error"`
	Code  string `json:"code,omitempty"` // see Error.Code
}

// ModelStatistics holds the statistics of one model version since it was loaded.
type ModelStatistics struct {
	Name           string                        `json:"name"`
	Version        string                        `json:"version"`
	LastInference  uint64                        `json:"last_inference"`  // Unix time in milliseconds
	InferenceCount uint64                        `json:"inference_count"` // rows across all batches
	ExecutionCount uint64                        `json:"execution_count"` // model runs
	Inference      InferenceStatistics           `json:"inference_stats"`
	Responses      map[string]ResponseStatistics `json:"response_stats,omitempty"`
	Batches        []BatchStatistics             `json:"batch_stats"`
	Memory         []MemoryUsage                 `json:"memory_usage"`
}

// maxBatchSizes limits the entries of merged statistics, because a tenant's own server can report any batch sizes.
const maxBatchSizes = 1024

// Add merges in the statistics of another replica of the same version. It ignores Responses, because our workers send
// only one response per request. Batches lists the first 1,024 sizes seen; the totals include all batches.
func (s *ModelStatistics) Add(o *ModelStatistics) {
	s.LastInference = max(s.LastInference, o.LastInference)
	s.InferenceCount += o.InferenceCount
	s.ExecutionCount += o.ExecutionCount
	a := &s.Inference
	b := &o.Inference
	a.Success.add(b.Success)
	a.Fail.add(b.Fail)
	a.Queue.add(b.Queue)
	a.ComputeInput.add(b.ComputeInput)
	a.ComputeInfer.add(b.ComputeInfer)
	a.ComputeOutput.add(b.ComputeOutput)
	a.CacheHit.add(b.CacheHit)
	a.CacheMiss.add(b.CacheMiss)
	for _, b := range o.Batches {
		i, known := slices.BinarySearchFunc(s.Batches, b.BatchSize, func(a BatchStatistics, size uint64) int {
			return cmp.Compare(a.BatchSize, size)
		})
		if !known {
			if len(s.Batches) >= maxBatchSizes {
				continue
			}
			s.Batches = slices.Insert(s.Batches, i, BatchStatistics{BatchSize: b.BatchSize})
		}
		s.Batches[i].ComputeInput.add(b.ComputeInput)
		s.Batches[i].ComputeInfer.add(b.ComputeInfer)
		s.Batches[i].ComputeOutput.add(b.ComputeOutput)
	}
	s.Memory = append(s.Memory, o.Memory...)
}

// Duration holds a number of events and their total time.
type Duration struct {
	Count uint64 `json:"count"`
	Ns    uint64 `json:"ns"` // nanoseconds
}

func (d *Duration) add(o Duration) {
	d.Count += o.Count
	d.Ns += o.Ns
}

// InferenceStatistics holds request timings. Cache hits count only toward Success, Queue and CacheHit.
type InferenceStatistics struct {
	Success       Duration `json:"success"`
	Fail          Duration `json:"fail"`
	Queue         Duration `json:"queue"`
	ComputeInput  Duration `json:"compute_input"`
	ComputeInfer  Duration `json:"compute_infer"`
	ComputeOutput Duration `json:"compute_output"`
	CacheHit      Duration `json:"cache_hit"`
	CacheMiss     Duration `json:"cache_miss"`
}

// ResponseStatistics holds the timings of the nth response, for models that send several responses per request.
type ResponseStatistics struct {
	ComputeInfer  Duration `json:"compute_infer"`
	ComputeOutput Duration `json:"compute_output"`
	Success       Duration `json:"success"`
	Fail          Duration `json:"fail"`
	EmptyResponse Duration `json:"empty_response"`
	Cancel        Duration `json:"cancel"`
}

// BatchStatistics holds the timings of all runs with one batch size.
type BatchStatistics struct {
	BatchSize     uint64   `json:"batch_size"`
	ComputeInput  Duration `json:"compute_input"`
	ComputeInfer  Duration `json:"compute_infer"`
	ComputeOutput Duration `json:"compute_output"`
}

// MemoryUsage is the memory used to load a model.
type MemoryUsage struct {
	Type     string `json:"type"` // CPU, CPU_PINNED or GPU
	ID       int64  `json:"id"`   // device ID
	ByteSize uint64 `json:"byte_size"`
}

// StatisticsResponse is the response to GET /v2/models/stats, /v2/models/{model}/stats and
// /v2/models/{model}/versions/{version}/stats.
type StatisticsResponse struct {
	Models []ModelStatistics `json:"model_stats"`
}

// IndexRequest is the optional body of POST /v2/repository/index.
type IndexRequest struct {
	Ready bool `json:"ready"` // list only ready models
}

// ModelIndex is an element of the JSON array returned by POST /v2/repository/index.
type ModelIndex struct {
	Name    string `json:"name"`
	Version string `json:"version,omitempty"`
	State   string `json:"state,omitempty"` // UNKNOWN, READY, UNAVAILABLE, LOADING or UNLOADING
	Reason  string `json:"reason,omitempty"`
}

// RepositoryRequest is the optional body of POST /v2/repository/models/{model}/load and /unload.
//
// For load, the "config" parameter is a model configuration as a JSON string, and "file:PATH" is a base64-encoded
// file. For unload, "unload_dependents" is a boolean.
type RepositoryRequest struct {
	Parameters map[string]any `json:"parameters,omitempty"`
}
