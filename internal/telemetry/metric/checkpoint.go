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
	MLflowSaveFailed = gauge(Leader, "rxvision_mlflow_save_failed", Boolean,
		"1 if the MLflow add-on's last attempt to save its database and artifacts has failed.")
	MLflowShareUsed = gauge(Leader, "rxvision_mlflow_share_used_ratio", Ratio,
		"Part of its share of the MLflow add-on that a namespace uses.", namespace,
		Label{Name: "resource", Limit: "artifacts, files and database"})
	CheckpointTransferred = counter(Server, "rxvision_checkpoint_transferred_bytes_total", Bytes,
		"Checkpoint data that the server has written to or read from object storage.",
		oneOf("direction", "upload", "restore"))
	CheckpointStorageErrors = counter(Server, "rxvision_checkpoint_storage_errors_total", Count,
		"Requests for checkpoint data that object storage failed.")
)
