package metric

// Labels of the metrics in this file.
var (
	waitCause = oneOf("cause",
		"capacity", "constraint", "gang", "quota", "parallel", "hold", "stopping", "evaluation", "paused", "failed")
	deploymentState = oneOf("state", "running", "analysis", "promotion", "paused", "failed")
	namedJob        = Label{Name: job.Name, Limit: "five jobs for each namespace and cause or state"}
	failingTask     = Label{Name: task.Name, Limit: "five tasks for each namespace"}
	silentNode      = Label{Name: node.Name, Limit: "the 100 nodes that fell silent most recently"}
	quotaResource   = Label{Name: resource.Name, Limit: "limits of a quota"}
)

// The region's nodes and work. The leader recomputes these in the background, every 3 to 20 seconds.
var (
	RegionNodes = gauge(Leader, "rxvision_nodes", Count, "Nodes by status. Only ready nodes take new allocations.",
		nodePool, oneOf("status", "initializing", "ready", "ineligible", "draining", "disconnected", "down"))
	NodeSilence = gauge(Leader, "rxvision_node_silent_seconds", Seconds,
		"Time since a silent node's grace period ended. Drained nodes are left out.", silentNode, nodeID, nodePool)
	RegionGPUs = gauge(Leader, "rxvision_gpus", GPUs,
		"GPUs by state; the states add up to the total. Unused GPUs of ineligible nodes count as cordoned, "+
			"and those in use outside rxvision as taken.",
		nodePool, oneOf("state", "allocated", "free", "cordoned", "taken", "unhealthy", "offline"))
	RegionJobs = gauge(Leader, "rxvision_jobs", Count, "Jobs by status, until they are garbage collected.",
		namespace, oneOf("status", "pending", "running", "dead"))
	RegionAllocations = gauge(Leader, "rxvision_allocations", Count,
		"Allocations by client status, until they are garbage collected.",
		namespace, oneOf("status", "pending", "running", "complete", "failed", "lost", "unknown"))
	TaskFailures = gauge(Leader, "rxvision_task_recent_failures", Count,
		"Failures of a task's worst replica in the last ten minutes. Only the job's current version counts.",
		namespace, job, failingTask)
)

// The scheduler's queue.
var (
	QueueJobs        = gauge(Leader, "rxvision_queue_jobs", Count, "Waiting jobs by cause.", namespace, waitCause)
	QueueAllocations = gauge(Leader, "rxvision_queue_allocations", Count, "Allocations that wait for a node.", namespace)
	QueueAge         = gauge(Leader, "rxvision_queue_age_seconds", Seconds,
		"Time for which the oldest jobs have waited, with the current cause.", namespace, namedJob, waitCause, nodePool)
)

// Deployments that have not succeeded.
var (
	Deployments = gauge(Leader, "rxvision_deployments", Count,
		"Active deployments, and failed deployments of current job versions.", namespace, deploymentState)
	DeploymentWait = gauge(Leader, "rxvision_deployment_wait_seconds", Seconds,
		"Time since the oldest deployments last changed. In a canary analysis, the time by which its step is overdue.",
		namespace, namedJob, deploymentState)
)

// Quotas. Namespaces that share a quota report the same values.
var (
	IntroTokenExpiry = gauge(Leader, "rxvision_intro_token_expiry_timestamp_seconds", Timestamp,
		"Unix time at which the newest introduction token for any number of hosts and at least a week expires.",
		oneOf("role", "node", "gateway"), nodePool)
	QuotaLimit = gauge(Leader, "rxvision_quota_limit", ByResource,
		"Limit of a namespace's quota: MHz for cpu, MiB for memory, and the quota's own unit for devices.",
		namespace, quota, quotaResource)
	QuotaUsed = gauge(Leader, "rxvision_quota_used", ByResource,
		"Usage of a quota by all namespaces that share it, in the unit of its limit. Borrowing can exceed the limit.",
		namespace, quota, quotaResource)
)
