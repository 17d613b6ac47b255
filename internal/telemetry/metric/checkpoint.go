package metric

// Checkpoints of the groups that set rx_checkpoint.
var (
	CheckpointAge = gauge(Leader, "rxvision_checkpoint_age_seconds", Seconds,
		"Work that a running job would lose: the time since its last stored checkpoint, or since it was placed.",
		namespace, job)
	CheckpointOverdue = gauge(Leader, "rxvision_checkpoint_overdue", Boolean,
		"1 if a running job has stored no checkpoint for longer than its rx_checkpoint_interval.", namespace, job)
	CheckpointBytes = gauge(Leader, "rxvision_checkpoint_bytes", Bytes,
		"Storage charged for a namespace's checkpoints, which rx_max_checkpoint_gb limits.", namespace)
	CheckpointTransferred = counter(Server, "rxvision_checkpoint_transferred_bytes_total", Bytes,
		"Checkpoint data that the server has written to or read from object storage.",
		oneOf("direction", "upload", "restore"))
	CheckpointStorageErrors = counter(Server, "rxvision_checkpoint_storage_errors_total", Count,
		"Requests for checkpoint data that object storage failed.")
)
