package metric

var gatewayCall = oneOf("call", "server", "live", "ready", "metadata", "model_ready", "infer", "classify", "config",
	"statistics", "all_statistics", "index", "models", "predict", "control", "settings", "model_settings", "features",
	"feature_catalog", "chat", "completions", "responses", "embeddings")

// Metrics of gateways.
var (
	TritonCacheHitDuration = counter(Gateway, "nv_cache_hit_duration_per_model", Microseconds,
		"Total duration of cache hits, in microseconds.", model)
	TritonCacheMissDuration = counter(Gateway, "nv_cache_miss_duration_per_model", Microseconds,
		"Total duration of cache misses, in microseconds.", model)
	TritonCacheNumHits = counter(Gateway, "nv_cache_num_hits_per_model", Count,
		"Response cache hits.", model)
	TritonCacheNumMisses = counter(Gateway, "nv_cache_num_misses_per_model", Count,
		"Response cache misses.", model)
	GatewayCacheFailures = counter(Gateway, "rxvision_gateway_cache_failures_total", Count,
		"Failed response cache operations.")
	GatewayCanaryRequests = counter(Gateway, "rxvision_gateway_canary_requests_total", Count,
		"Requests sent to canaries, by model, version and outcome: answered, slow (over the latency limit), failed.",
		model, version, oneOf("outcome", "answered", "slow", "failed"))
	GatewayEjections = counter(Gateway, "rxvision_gateway_ejections_total", Count,
		"Replica ejections by reason: unreachable, failing, slow.",
		oneOf("reason", "unreachable", "failing", "slow"))
	GatewayFeatureAge = histogram(Gateway, "rxvision_gateway_feature_age_seconds", Seconds,
		"Time since the event of each row that was read from a feature view.", project, featureView)
	GatewayFeatureMaterialized = gauge(Gateway, "rxvision_gateway_feature_materialized_timestamp_seconds", Timestamp,
		"End of a feature view's latest materialization; absent if there was none.", project, featureView)
	GatewayFeatureReadSeconds = histogram(Gateway, "rxvision_gateway_feature_read_seconds", Seconds,
		"Duration of reads from the online store and the Feast server.", project)
	GatewayFeatureReads = counter(Gateway, "rxvision_gateway_feature_reads_total", Count,
		"Reads of features by result: ok, or failed because of the store or its data.",
		project, oneOf("result", "ok", "failed"))
	GatewayFeatureRegistryUp = gauge(Gateway, "rxvision_gateway_feature_registry_up", Boolean,
		"Whether the latest load of a Feast project's settings and registry succeeded.", project)
	GatewayFeatureTTL = gauge(Gateway, "rxvision_gateway_feature_ttl_seconds", Seconds,
		"Age at which the values of a feature view expire; absent if they do not.", project, featureView)
	GatewayFeatureValues = counter(Gateway, "rxvision_gateway_feature_values_total", Count,
		"Feature values read for distinct entities, by status: present, null, not_found, outside_max_age.",
		project, featureView, oneOf("status", "present", "null", "not_found", "outside_max_age"))
	GatewayFirstTokenSeconds = histogram(Gateway, "rxvision_gateway_first_token_seconds", Seconds,
		"Time from the headers of a request to the OpenAI API to its first token, including the queue.", model)
	GatewayClientRequests = counter(Gateway, "rxvision_gateway_client_requests_total", Count,
		"Answered inference requests, by model, namespace of the serving job, and the ID of the token or key.",
		model, namespace, tokenClient)
	GatewayTokens = counter(Gateway, "rxvision_gateway_model_tokens_total", Count,
		"Tokens of the OpenAI API, by model, namespace of the serving job, client and kind: prompt, completion.",
		model, namespace, tokenClient, oneOf("kind", "prompt", "completion"))
	GatewayCachedTokens = counter(Gateway, "rxvision_gateway_model_cached_tokens_total", Count,
		"Prompt tokens that the replica found in its cache.", model, namespace, tokenClient)
	GatewayHedges = counter(Gateway, "rxvision_gateway_hedges_total", Count,
		"Requests also sent to a second replica because the first was slow.")
	GatewayHeld = gauge(Gateway, "rxvision_gateway_held", Count,
		"Requests waiting for a replica.")
	GatewayInFlight = gauge(Gateway, "rxvision_gateway_in_flight", Count,
		"Requests in flight.")
	GatewayLogLinesLost = counter(Gateway, "rxvision_gateway_log_lines_lost_total", Count,
		"Access log lines dropped because writing fell behind.")
	GatewayModelInFlight = gauge(Gateway, "rxvision_gateway_model_in_flight", Count,
		"Requests in flight from this gateway to a model's replicas.", model)
	GatewayRecordsLost = counter(Gateway, "rxvision_gateway_records_lost_total", Count,
		"Inference records dropped because writing failed or fell behind.")
	GatewayRequestSeconds = histogram(Gateway, "rxvision_gateway_request_duration_seconds", Seconds,
		"Time from the request headers to the last byte of the response.", model, gatewayCall)
	GatewayRequests = counter(Gateway, "rxvision_gateway_requests_total", Count,
		"Completed requests by model, call and HTTP status.", model, gatewayCall, statusCode)
	GatewayRetries = counter(Gateway, "rxvision_gateway_retries_total", Count,
		"Request retries.")
	GatewayShadowRequests = counter(Gateway, "rxvision_gateway_shadow_requests_total", Count,
		"Requests replayed to canaries, by model, canary version and outcome: same, different, failed, dropped (not"+
			" sent).", model, version, oneOf("outcome", "same", "different", "failed", "dropped"))
	GatewaySkewTime = gauge(Gateway, "rxvision_gateway_feature_skew_timestamp_seconds", Timestamp,
		"Time of the newest report of the job that compares served features with those of training.", project)
	GatewaySkewValues = gauge(Gateway, "rxvision_gateway_feature_skew_values", Count,
		"Recorded feature values in the newest skew report, by whether training sees the same value.",
		project, Label{Name: "feature", Limit: "features that models use"}, oneOf("outcome", "same", "different"))
	GatewayTokenLookups = counter(Gateway, "rxvision_gateway_token_lookups_total", Count,
		"Token lookups by result: known, unknown, stale (no response, cached result reused) or failed.",
		oneOf("result", "known", "unknown", "stale", "failed"))
)
