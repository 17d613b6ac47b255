package metric

// Metrics of servers: the API, Raft, the scheduler and the sessions of nodes.
var (
	AutoscalerPolicies = gauge(Server, "rxvision_autoscaler_policies", Count,
		"Enabled scaling policies by state: steady, changed, held (change deferred), missing-metric.",
		oneOf("state", "steady", "changed", "held", "missing-metric"))
	FleetEnrollments = counter(Server, "rxvision_fleet_enrolments_total", Count,
		"Enrollment requests from nodes and gateways, by result.", oneOf("result", "done", "refused"))
	FleetGatewaysConnected = gauge(Server, "rxvision_fleet_gateways_connected", Count,
		"Gateways that watch routes on this server.")
	FleetHold = gauge(Server, "rxvision_fleet_hold", Boolean,
		"1 while replacements are paused because many nodes disconnected together.")
	FleetNodesConnected = gauge(Server, "rxvision_fleet_nodes_connected", Count,
		"Nodes connected to this server.")
	FleetNodesSilent = counter(Server, "rxvision_fleet_nodes_silent_total", Count,
		"Silent nodes that this leader marked down or disconnected.", oneOf("status", "down", "disconnected"))
	FleetSessionsRefused = counter(Server, "rxvision_fleet_sessions_refused_total", Count,
		"Node sessions rejected because this server was fenced, cut off from the leader or far behind.")
	FleetStatusBatchAllocations = histogram(Server, "rxvision_fleet_status_batch_allocations", Count,
		"Allocations per committed status batch.")
	FleetTTLSeconds = gauge(Server, "rxvision_fleet_ttl_seconds", Seconds,
		"How long a node may be silent before it is disconnected.")
	HTTPBlockingQueries = gauge(Server, "rxvision_http_blocking_queries", Count,
		"Blocking queries waiting for a change.")
	HTTPEventStreamsLost = counter(Server, "rxvision_http_event_streams_lost_total", Count,
		"Event streams ended because the reader fell behind.")
	HTTPEventStreams = gauge(Server, "rxvision_http_event_streams", Count,
		"Open event streams.")
	HTTPRequestSeconds = histogram(Server, "rxvision_http_request_seconds", Seconds,
		"Request duration, excluding blocking queries and streams.", route)
	HTTPRequestsOpen = gauge(Server, "rxvision_http_requests_open", Count,
		"Requests in flight.")
	HTTPRequests = counter(Server, "rxvision_http_requests_total", Count,
		"Completed requests, by route, method and status.", route, method, statusCode)
	RaftAppliedIndex = gauge(Server, "rxvision_raft_applied_index", Count,
		"Log index of the last applied command.")
	RaftApplySeconds = histogram(Server, "rxvision_raft_apply_seconds", Seconds,
		"Time from a command's proposal to its result, by error code (ok on success).", errorCode)
	RaftLeader = gauge(Server, "rxvision_raft_leader", Boolean,
		"1 while this server is the leader.")
	RaftSnapshotBytes = gauge(Server, "rxvision_raft_snapshot_bytes", Bytes,
		"Size of the last snapshot written.")
	RaftSnapshotSeconds = histogram(Server, "rxvision_raft_snapshot_seconds", Seconds,
		"Time to write a snapshot of the state.")
	RaftAppendSeconds = histogram(Server, "rxvision_raftstore_append_seconds", Seconds,
		"Time to write and sync a batch of log entries.")
	RaftDiskWritable = gauge(Server, "rxvision_raftstore_disk_writable", Boolean,
		"1 while the data directory can be written, 0 when the disk is full, stalled or broken.")
	SchedulerEvaluations = gauge(Server, "rxvision_scheduler_evaluations", Count,
		"Open evaluations by state: ready, waiting (delayed), blocked.",
		oneOf("state", "ready", "waiting", "blocked"))
	SchedulerFailedEvaluations = counter(Server, "rxvision_scheduler_failed_evaluations_total", Count,
		"Evaluations that failed after too many rejected plans.")
	SchedulerLaunches = counter(Server, "rxvision_scheduler_launches_total", Count,
		"Periodic jobs launched on schedule.")
	SchedulerPending = gauge(Server, "rxvision_scheduler_pending", ByResource,
		"Demand waiting for capacity, by node pool and resource: allocations, cpu (MHz), memory (MiB), or a device "+
			"name (thousandths).", nodePool, resource)
	SchedulerPlacements = counter(Server, "rxvision_scheduler_placements_total", Count,
		"Allocations placed or updated in place.")
	SchedulerPlanEntries = counter(Server, "rxvision_scheduler_plan_entries_total", Count,
		"Raft log entries that contain plans.")
	SchedulerPlanSeconds = histogram(Server, "rxvision_scheduler_plan_seconds", Seconds,
		"Time to compute one plan, excluding the commit.")
	SchedulerReaped = counter(Server, "rxvision_scheduler_reaped_total", Count,
		"Finished records deleted by garbage collection.")
	SchedulerRefusedNodes = counter(Server, "rxvision_scheduler_refused_nodes_total", Count,
		"Nodes on which a plan no longer fit when it was committed.")
	SchedulerStops = counter(Server, "rxvision_scheduler_stops_total", Count,
		"Allocations marked to stop.")
)

// ItemsSetAside counts the panics that a server has survived.
var ItemsSetAside = gauge(Server, "rxvision_server_items_set_aside", Count,
	"Items on which the server's background work has panicked in the last ten minutes.")
