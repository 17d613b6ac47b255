package metric

// Metrics of workers.
var (
	TritonComputeInferDuration = counter(Worker, "nv_inference_compute_infer_duration_us", Microseconds,
		"Time spent running the model, µs.", model, version)
	TritonComputeInputDuration = counter(Worker, "nv_inference_compute_input_duration_us", Microseconds,
		"Time spent reading and decoding inputs, µs.", model, version)
	TritonComputeOutputDuration = counter(Worker, "nv_inference_compute_output_duration_us", Microseconds,
		"Time spent encoding and writing outputs, µs.", model, version)
	TritonInferenceCount = counter(Worker, "nv_inference_count", Count,
		"Inferences performed; a batch of n counts as n.", model, version)
	TritonExecCount = counter(Worker, "nv_inference_exec_count", Count,
		"Executions of the model.", model, version)
	TritonPendingRequestCount = gauge(Worker, "nv_inference_pending_request_count", Count,
		"Queued inference requests.", model, version)
	TritonQueueDuration = counter(Worker, "nv_inference_queue_duration_us", Microseconds,
		"Time that successful requests spent queued, µs.", model, version)
	TritonRequestDuration = counter(Worker, "nv_inference_request_duration_us", Microseconds,
		"End-to-end time of successful requests, µs.", model, version)
	TritonRequestFailure = counter(Worker, "nv_inference_request_failure", Count,
		"Failed inference requests, by reason.", model, version,
		oneOf("reason", "REJECTED", "CANCELED", "BACKEND", "OTHER"))
	TritonRequestSuccess = counter(Worker, "nv_inference_request_success", Count,
		"Successful inference requests.", model, version)
	InferenceBatchSize = histogram(Worker, "rxvision_inference_batch_size", Count,
		"Rows per model run.", model, version)
	InferenceOperations = gauge(Worker, "rxvision_inference_operations", Count,
		"Operations of each model, by execution provider. Unsupported GPU operations fall back to the CPU.", model,
		version, provider)
	InferenceProviderInfo = gauge(Worker, "rxvision_inference_provider_info", Boolean,
		"ONNX Runtime execution provider of each model, and the reason for any fallback.", model, version, provider,
		fallback)
	InferenceDecoderWait = counter(Worker, "rxvision_inference_decoder_wait_seconds_total", Seconds,
		"Time that answered photos spent waiting for a free decoder.", model, version)
	InferenceRunningRequestCount = gauge(Worker, "rxvision_inference_running_request_count", Count,
		"Inference requests currently running.", model, version)
	InferenceStageSeconds = histogram(Worker, "rxvision_inference_stage_duration_seconds", Seconds,
		"Duration of successful requests by stage: input, queue, compute, output.", model, version,
		oneOf("stage", "input", "queue", "compute", "output"))
)
