package metric

// Metrics of agents: their host, GPUs, allocations and artifact cache.
var (
	TritonCPUMemoryTotalBytes = gauge(Agent, "nv_cpu_memory_total_bytes", Bytes,
		"CPU total memory, in bytes.")
	TritonCPUMemoryUsedBytes = gauge(Agent, "nv_cpu_memory_used_bytes", Bytes,
		"CPU used memory, in bytes.")
	TritonCPUUtilization = gauge(Agent, "nv_cpu_utilization", Ratio,
		"CPU utilization rate, 0 to 1.")
	TritonGPUMemoryTotalBytes = gauge(Agent, "nv_gpu_memory_total_bytes", Bytes,
		"GPU total memory, in bytes.", gpuUUID)
	TritonGPUMemoryUsedBytes = gauge(Agent, "nv_gpu_memory_used_bytes", Bytes,
		"GPU used memory, in bytes.", gpuUUID)
	TritonGPUPowerLimit = gauge(Agent, "nv_gpu_power_limit", Watts,
		"GPU power management limit in watts.", gpuUUID)
	TritonGPUPowerUsage = gauge(Agent, "nv_gpu_power_usage", Watts,
		"GPU power usage in watts.", gpuUUID)
	TritonGPUUtilization = gauge(Agent, "nv_gpu_utilization", Ratio,
		"GPU utilization rate, 0 to 1.", gpuUUID)
	AgentAllocations = gauge(Agent, "rxvision_agent_allocations", Count,
		"Allocations on the node by client status.",
		oneOf("status", "pending", "running", "complete", "failed", "lost", "unknown"))
	AgentStuckTasks = gauge(Agent, "rxvision_agent_stuck_tasks", Count,
		"Tasks that have had no output, saves or metrics for longer than their rx_stuck_after.", namespace, job)
	AgentConnected = gauge(Agent, "rxvision_agent_connected", Boolean,
		"1 while the agent is attached to a server.")
	AgentModelReady = gauge(Agent, "rxvision_agent_model_ready", Boolean,
		"1 while the model of an allocation is ready.", alloc, task, model, version)
	AgentTaskRestarts = counter(Agent, "rxvision_agent_task_restarts_total", Count,
		"Number of in-place task restarts.")
	AgentUpdatesWaiting = gauge(Agent, "rxvision_agent_updates_waiting", Count,
		"Allocations whose latest status has not been acknowledged by a server.")
	GPUHealthy = gauge(Agent, "rxvision_gpu_healthy", Boolean,
		"1 while the device is healthy and can be allocated.", device)
	GPUMemoryTotalBytes = gauge(Agent, "rxvision_gpu_memory_total_bytes", Bytes,
		"Total device memory.", device)
	GPUMemoryUsedBytes = gauge(Agent, "rxvision_gpu_memory_used_bytes", Bytes,
		"Device memory in use.", device)
	GPUPower = gauge(Agent, "rxvision_gpu_power_watts", Watts,
		"Power draw of the device.", device)
	GPUSelfTests = counter(Agent, "rxvision_gpu_self_tests_total", Count,
		"Self-tests of failed devices, by result: passed or failed.", oneOf("result", "passed", "failed"))
	GPUTemperature = gauge(Agent, "rxvision_gpu_temperature_celsius", Celsius,
		"Temperature of the device.", device)
	GPUUtilization = gauge(Agent, "rxvision_gpu_utilization_ratio", Ratio,
		"Fraction of time during which a kernel was running.", device)
	BlobCacheBytes = gauge(BlobCache, "rxvision_blob_cache_bytes", Bytes,
		"Bytes on disk or reserved for downloads.")
	BlobCacheDownloads = counter(BlobCache, "rxvision_blob_cache_downloads_total", Count,
		"Downloads started or resumed.")
	BlobCacheEvictions = counter(BlobCache, "rxvision_blob_cache_evictions_total", Count,
		"Blobs evicted to free space.")
	BlobCacheHits = counter(BlobCache, "rxvision_blob_cache_hits_total", Count,
		"Requests served from the cache.")
	BlobCacheLimitBytes = gauge(BlobCache, "rxvision_blob_cache_limit_bytes", Bytes,
		"Maximum size of the cache in bytes.")
)
