package metric

// Metrics of the node autoscaler.
var (
	CapacityActions = counter(Autoscaler, "rxvision_capacity_actions_total", Count,
		"Actions taken, by result: ok or failed.",
		oneOf("action", "resize", "cordon", "uncordon", "drain", "move", "terminate", "purge"),
		oneOf("result", "ok", "failed"))
	CapacityActive = gauge(Autoscaler, "rxvision_capacity_active", Boolean,
		"1 while this controller plans, 0 while it waits for the lock.")
	CapacityCost = gauge(Autoscaler, "rxvision_capacity_cost", PricePerHour,
		"Price per hour of a node pool's instances, including requested ones.", nodePool)
	CapacityErrors = counter(Autoscaler, "rxvision_capacity_errors_total", Count,
		"Rounds in which a call to the servers or the cloud failed.")
	CapacityInstances = gauge(Autoscaler, "rxvision_capacity_instances", Count,
		"Instances by state: requested, starting, busy, idle or leaving.", nodePool, instanceGroup,
		oneOf("state", "requested", "starting", "busy", "idle", "leaving"))
	CapacityWaitingAllocations = gauge(Autoscaler, "rxvision_capacity_waiting_allocations", Count,
		"Allocations without a node, by cause: starting, quota, unfit, limited or stalled.", nodePool,
		oneOf("cause", "starting", "quota", "unfit", "limited", "stalled"))
)
