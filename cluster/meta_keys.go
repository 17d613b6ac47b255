package cluster

import "time"

// The meta keys that users may set. MetaKeys describes them.
const (
	MetaAfter               = "rx_after"
	MetaAllowCanaryQuery    = "rx_allow_canary_query"
	MetaBorrowPercent       = "rx_borrow_percent"
	MetaCanaryHeader        = "rx_canary_header"
	MetaCanaryMaxDifference = "rx_canary_max_difference"
	MetaCanaryMaxErrors     = "rx_canary_max_errors"
	MetaCanaryMaxLatency    = "rx_canary_max_latency"
	MetaCanaryQuery         = "rx_canary_query"
	MetaCanaryShadow        = "rx_canary_shadow"
	MetaCanarySteps         = "rx_canary_steps"
	MetaCheckpoint          = "rx_checkpoint"
	MetaCheckpointContinue  = "rx_checkpoint_continue"
	MetaCheckpointInterval  = "rx_checkpoint_interval"
	MetaCheckpointKeep      = "rx_checkpoint_keep"
	MetaCheckpointRetention = "rx_checkpoint_retention"
	MetaCode                = "rx_code"
	MetaCohort              = "rx_cohort"
	MetaConsulServices      = "rx_consul_services"
	MetaCPUFallback         = "rx_cpu_fallback"
	MetaCSIExternalIDs      = "rx_csi_external_ids"
	MetaCSIOptions          = "rx_csi_options"
	MetaData                = "rx_data"
	MetaDefaultRunTime      = "rx_default_run_time"
	MetaLinks               = "rx_links"
	MetaGang                = "rx_gang"
	MetaLendPercent         = "rx_lend_percent"
	MetaMaxCheckpointGB     = "rx_max_checkpoint_gb"
	MetaMaxGPUIdle          = "rx_max_gpu_idle"
	MetaMaxJobs             = "rx_max_jobs"
	MetaMaxModelGB          = "rx_max_model_gb"
	MetaMaxParallel         = "rx_max_parallel"
	MetaMaxGPUs             = "rx_max_gpus"
	MetaRelease             = "rx_release"
	MetaMaxPriority         = "rx_max_priority"
	MetaMaxRunDuration      = "rx_max_run_duration"
	MetaMaxStateMB          = "rx_max_state_mb"
	MetaMaxRunTime          = "rx_max_run_time"
	MetaMaxStopTime         = "rx_max_stop_time"
	MetaMinRuntime          = "rx_min_runtime"
	MetaModel               = "rx_model"
	MetaModelDrain          = "rx_model_drain"
	MetaModelEngine         = "rx_model_engine"
	MetaModelHealth         = "rx_model_health"
	MetaModelName           = "rx_model_name"
	MetaModelPaths          = "rx_model_paths"
	MetaModelPort           = "rx_model_port"
	MetaModelProgram        = "rx_model_program"
	MetaModelProtocol       = "rx_model_protocol"
	MetaModelQueueTimeout   = "rx_model_queue_timeout"
	MetaModelSlots          = "rx_model_slots"
	MetaModelSource         = "rx_model_source"
	MetaModelStartTimeout   = "rx_model_start_timeout"
	MetaModelTimeout        = "rx_model_timeout"
	MetaMovable             = "rx_movable"
	MetaHostNetwork         = "rx_host_network"
	MetaStaticPorts         = "rx_static_ports"
	MetaNetwork             = "rx_network"
	MetaNetworkAllow        = "rx_network_allow"
	MetaPreemptGrace        = "rx_preempt_grace"
	MetaPreemptSignal       = "rx_preempt_signal"
	MetaPreemptible         = "rx_preemptible"
	MetaPython              = "rx_python"
	MetaPythonExtras        = "rx_python_extras"
	MetaPythonLock          = "rx_python_lock"
	MetaPythonSetup         = "rx_python_setup"
	MetaPythonVersion       = "rx_python_version"
	MetaPythonWith          = "rx_python_with"
	MetaRequeue             = "rx_requeue"
	MetaResume              = "rx_resume"
	MetaResumeArgs          = "rx_resume_args"
	MetaResumeIf            = "rx_resume_if"
	MetaScratch             = "rx_scratch"
	MetaSpot                = "rx_spot"
	MetaStuckAfter          = "rx_stuck_after"
	MetaStuckRestart        = "rx_stuck_restart"
	MetaTopology            = "rx_topology"
	MetaTopologyRequired    = "rx_topology_required"
	MetaWorker              = "rx_worker"
)

// MetaKeys lists all keys that start with MetaPrefix. The state machine checks the types of a namespace's keys, so a
// change to one of those needs a new version of its rules.
var MetaKeys = []MetaKey{
	metaKey(MetaAfter, LevelJob, textOf("job IDs, separated by spaces"), "none",
		"Batch jobs of the namespace that must succeed first. The job fails if one does not."),
	metaKey(MetaMaxParallel, LevelJob, integer(1, MaxParallel), "no limit",
		"Number of a parameterized job's children, or of a batch job's groups, that may run concurrently."),

	metaKey(MetaCPUFallback, LevelJobOrGroup, trueOrFalse, "`false`",
		"Lets a model with a GPU [run on the CPU](../models/tune-a-model.md#run-on-gpus) if its execution "+
			"provider fails, and a run with a GPU use a PyTorch that cannot reach it. A group's value overrides the job's."),
	metaKey(MetaSpot, LevelJobOrGroup, oneOf(SpotNever, SpotAllow, SpotRequire), "`never`",
		"Controls placement on spot nodes. A group's value overrides the job's."),

	metaKey(MetaCanaryHeader, LevelGroup, textOf("header, such as `X-Track: beta`"), "none",
		"Sends all requests with this header to the canaries. The header value is optional."),
	metaKey(MetaCanaryMaxDifference, LevelGroup, textOf("percentage, such as `0.5%`"), "no limit",
		"Share of shadow responses that may differ from the old version's responses, ignoring rounding. Requires "+
			"`rx_canary_shadow`."),
	metaKey(MetaCanaryMaxErrors, LevelGroup, textOf("percentage, such as `1%`"), "no limit",
		"Highest error rate allowed. A client error counts only if the old version serves that request. Requires "+
			"`rx_canary_steps` or `rx_canary_header`."),
	metaKey(MetaCanaryMaxLatency, LevelGroup, textOf("percentile and duration"), "no limit",
		"Latency limit: `p99 250ms` allows 1% of responses to take longer than 250 ms. Requires `rx_canary_steps`"+
			" or `rx_canary_header`."),
	metaKey(MetaCanaryQuery, LevelGroup, textOf("PromQL query"), "none",
		"Fails the deployment if the result is 0. Requires `--prometheus-address` on the servers, and the "+
			"namespace's `rx_allow_canary_query`."),
	metaKey(MetaCanaryShadow, LevelGroup, textOf("percentage, such as `10%`"), "none",
		"Share of the old version's requests to copy to the canaries. Clients never see these responses."),
	metaKey(MetaCanarySteps, LevelGroup, textOf("list, such as `5% 10m, 50%`"), "none",
		"Traffic share and duration of each step. Omit the last duration to wait for manual promotion."),
	metaKey(MetaCheckpoint, LevelGroup, boolean, "`false`",
		"Gives the tasks a directory, `RX_CHECKPOINT_DIR`. States of it are stored, and the newest good one is "+
			"restored wherever the group starts next."),
	metaKey(MetaCheckpointContinue, LevelGroup, boolean, "`false`",
		"Resumes from the newest good checkpoint even if the job has finished, or now runs something else."),
	metaKey(MetaCheckpointInterval, LevelGroup, duration(0), literal(DefaultCheckpointInterval),
		"Raises an alert if the running group stores no checkpoint for this long."),
	metaKey(MetaCheckpointKeep, LevelGroup, integer(1, MaxCheckpointKeep), literal(DefaultCheckpointKeep),
		"Number of states of the directory to keep."),
	metaKey(MetaCheckpointRetention, LevelGroup, duration(0), literal(DefaultCheckpointRetention),
		"Age at which a stored checkpoint is deleted. The newest one of an unfinished job is always kept."),
	metaKey(MetaCode, LevelGroup, textOf("`folder/NAME@ID`"), "none",
		"An uploaded folder, as `rxvision run --print` names it. The task [works in a copy of "+
			"it](../jobs/run-a-folder.md), which is its checkpoint directory. Requires `rx_checkpoint`."),
	metaKey(MetaData, LevelGroup, textOf("list of `PATH=SOURCE`, separated by spaces"), "none",
		"[Data](../jobs/run-a-folder.md#data) that appears as folders in or beside the working directory. Requires "+
			"`rx_checkpoint`."),
	metaKey(MetaGang, LevelGroup, boolean, "`false`",
		"Places all of the group's allocations or none, and replaces them together. Tasks receive their ranks and"+
			" the address of rank 0, in PyTorch's variables. A gang has at most 384 members. It cannot use canaries, "+
			"`disconnect` or `all_at_once`."),
	metaKey(MetaLinks, LevelGroup, textOf("list of `PATH=TARGET`, separated by spaces"), "none",
		"Links in or beside the working directory that are not stored, such as to a mounted volume. Each target is an "+
			"absolute path in the task. Requires `rx_checkpoint`."),
	metaKey(MetaMaxRunDuration, LevelGroup, duration(MaxRunLimit), "no limit",
		"Stops and fails an allocation this long after its main tasks start. Tasks receive the limit in "+
			"`RX_MAX_RUN_DURATION`, in seconds."),
	metaKey(MetaMinRuntime, LevelGroup, duration(0), "none",
		"Protects an allocation from preemption for this long after it starts."),
	metaKey(MetaMovable, LevelGroup, boolean, "`false`",
		"Lets the scheduler move allocations to free capacity for a job of equal priority. With `rx_checkpoint`, "+
			"the node autoscaler may move them to empty a node. Conflicts with `rx_preemptible = \"false\"`."),
	metaKey(MetaPreemptGrace, LevelGroup, duration(MaxPreemptGrace), literal(DefaultPreemptGrace),
		"Time that a preempted task has to exit before `kill_signal` and `kill_timeout` apply. In gangs and "+
			"groups with checkpoints, it applies to every stop."),
	metaKey(MetaPreemptSignal, LevelGroup, textOf("signal name"), "`SIGTERM`",
		"Signal that warns a task of preemption, or of any stop in gangs and groups with checkpoints."),
	metaKey(MetaPreemptible, LevelGroup, boolean, "unset",
		"`false` prevents preemption. A job can borrow quota only if all its groups set `true`; jobs of equal "+
			"priority may then reclaim the borrowed quota. If unset, only jobs of higher priority can preempt the "+
			"group."),
	metaKey(MetaPython, LevelGroup, textOf("path in `rx_code`"), "none",
		"The [file that lists the packages](../jobs/run-a-folder.md#environment) to install. Like the following four "+
			"keys, it requires the `exec` or `raw_exec` driver."),
	metaKey(MetaPythonExtras, LevelGroup, textOf("names, separated by spaces"), "none",
		"The project's optional dependencies to install."),
	metaKey(MetaPythonLock, LevelGroup, trueOrFalse, "`false`",
		"Also writes the installed packages to `.rxvision`, pinned by hash. A model's version gets them from there."),
	metaKey(MetaPythonSetup, LevelGroup, textOf("shell command"), "none",
		"Runs at the end of the installation. Its result is cached."),
	metaKey(MetaPythonVersion, LevelGroup, textOf("version or range, such as `3.10`"), "the project's",
		"The version of Python."),
	metaKey(MetaPythonWith, LevelGroup, textOf("JSON array of strings"), "none", "Further packages to install."),
	metaKey(MetaRelease, LevelJob, trueOrFalse, "`false`",
		"Gives a batch job the rights of a served model in the queue. It must then stay within its team's quota."),
	metaKey(MetaRequeue, LevelGroup, trueOrFalse, "`true` with `rx_code`",
		"Runs the group again after [the platform's failures](../jobs/run-a-folder.md#why-an-attempt-ends), "+
			"without using the attempts of `reschedule`."),
	metaKey(MetaResume, LevelGroup, textOf("`job/ID` or `job/ID/GROUP`"), "none",
		"The job whose files the first attempt starts with. Requires `rx_checkpoint`."),
	metaKey(MetaResumeArgs, LevelGroup, textOf("JSON array of strings"), "none",
		"Arguments that are added to the command [after a "+
			"restore](../jobs/run-a-folder.md#continue-after-a-restart). `{checkpoint}` stands for the path to load. "+
			"Requires `rx_checkpoint`."),
	metaKey(MetaResumeIf, LevelGroup, textOf("path, which may have `*`"), "any file but logs and reports",
		"What must have been restored for `rx_resume_args` to apply."),
	metaKey(MetaScratch, LevelGroup, textOf("paths, separated by spaces, which may have `*`"), "none",
		"Folders in the checkpoint directory that are never stored. Requires `rx_checkpoint`."),
	metaKey(MetaStuckAfter, LevelGroup, duration(0), "none",
		"Time without output, saves or metrics that raises an event and an alert."),
	metaKey(MetaStuckRestart, LevelGroup, boolean, "`false`",
		"Replaces an allocation that is stuck, up to three times. Requires `rx_stuck_after`."),
	metaKey(MetaTopology, LevelGroup, textOf("list, such as `node, ${meta.rack}`"), "none",
		"Keeps a gang within one node, rack or other domain if possible. List the narrowest domain first. "+
			"Requires `rx_gang`."),
	metaKey(MetaTopologyRequired, LevelGroup, boolean, "`false`",
		"Keeps the gang pending until `rx_topology` can be met."),

	metaKey(MetaModel, LevelTask, textOf("model reference"), "none",
		"The model that the task's own server serves: `NAME`, `NAME@ALIAS` or `NAME:VERSION`. The server must "+
			"listen on `RX_MODEL_HOST` and `RX_MODEL_PORT`, where a proxy connects it to the gateways."),
	metaKey(MetaModelDrain, LevelTask, duration(time.Hour), "`5m`",
		"How long a stop waits for open requests before the task gets its signal."),
	metaKey(MetaModelEngine, LevelTask, textOf("`llama.cpp`, `vllm`, `transformers` or `mlflow`"), "none",
		"Names the server, so that gateways can allow for its habits."),
	metaKey(MetaModelHealth, LevelTask, textOf("path"), "`/health`, or `/v2/models/NAME/ready` for `oip`",
		"Route of the server that returns status 200 while it is ready."),
	metaKey(MetaModelName, LevelTask, textOf("text"), "the name in the registry",
		"The server's own name for the model. The task gets it as `RX_MODEL_NAME`."),
	metaKey(MetaModelPaths, LevelTask, textOf("list"), "required for `http`",
		"What callers may reach in a plain HTTP service, such as `POST /predict, GET /items/*`."),
	metaKey(MetaModelPort, LevelTask, textOf("port label"), "`http`",
		"Port on which gateways reach the proxy. The default port is added to the group if necessary."),
	metaKey(MetaModelProgram, LevelTask, trueOrFalse, "`false`",
		"Runs the server that the model's version brings, with its command, packages, image and protocol."),
	metaKey(MetaModelProtocol, LevelTask, textOf("`openai`, `oip` or `http`"), "required",
		"What the server speaks: the OpenAI API, the Open Inference Protocol over HTTP, or plain HTTP."),
	metaKey(MetaModelQueueTimeout, LevelTask, duration(time.Hour), "half of the gateway's `--timeout`",
		"How long a request may wait for a slot. Not for `oip`."),
	metaKey(MetaModelSlots, LevelTask, integer(1, MaxServerSlots), "no limit",
		"Number of requests that the server gets at once. The task gets it as `RX_MODEL_SLOTS`."),
	metaKey(MetaModelSource, LevelTask, textOf("text"), "none",
		"Names the weights of a server that brings its own. The job then registers the model, with a new version "+
			"for each new text."),
	metaKey(MetaModelStartTimeout, LevelTask, duration(time.Hour), "`10m`",
		"How long a request may wait for the first replica to start."),
	metaKey(MetaModelTimeout, LevelTask, duration(time.Hour), "the gateway's `--timeout`",
		"How long the server may send nothing for a request that it works on. Not for `oip`."),
	metaKey(MetaWorker, LevelTask, textOf("`NAME:VERSION`"), "none",
		"Gives a command that model in `RXVISION_MODEL_DIR`, and the node's program in `RXVISION_WORKER`, whose "+
			"`serve` starts workers. For `exec` and `raw_exec`."),

	metaKey(MetaAllowCanaryQuery, LevelNamespace, trueOrFalse, "`false`",
		"Lets the namespace's jobs use `rx_canary_query`, and so test queries over the series of all tenants."),
	metaKey(MetaBorrowPercent, LevelNamespace, integer(0, MaxBorrowPercent), "no limit",
		"How much the namespace may borrow from its cohort, as a percentage of its own quota."),
	metaKey(MetaCohort, LevelNamespace, textOf("name"), "none",
		"Namespaces in the same cohort lend each other unused quota."),
	metaKey(MetaConsulServices, LevelNamespace, textOf("patterns, separated by commas"), "none",
		"Names in Consul that belong to the namespace, and to others that list them."),
	metaKey(MetaCSIExternalIDs, LevelNamespace, textOf("`PLUGIN:ID` patterns, separated by commas"), "none",
		"Existing volumes and snapshots at CSI providers that the namespace's users may name."),
	metaKey(MetaCSIOptions, LevelNamespace,
		textOf("`PLUGIN:KEY` or `PLUGIN:KEY=VALUE` patterns, separated by commas"), "none",
		"Parameters, context entries, secrets and mount flags that the namespace's users may pass to CSI plugins."),
	metaKey(MetaDefaultRunTime, LevelNamespace, duration(MaxRunLimit), "`rx_max_run_time`",
		"Time limit of the batch jobs that set no `rx_max_run_duration`."),
	metaKey(MetaLendPercent, LevelNamespace, integer(0, 100), "`100`",
		"Percentage of the namespace's quota that others may borrow."),
	metaKey(MetaMaxCheckpointGB, LevelNamespace, integer(1, maxStateLimit), "`1024`",
		"Limits the total size of the namespace's stored checkpoints, in GiB."),
	metaKey(MetaMaxGPUIdle, LevelNamespace, duration(0), "no limit",
		"Stops the tasks of batch jobs that hold GPUs for this long without using one."),
	metaKey(MetaMaxGPUs, LevelNamespace, integer(0, maxStateLimit), "no limit",
		"Most GPUs that a team with a quota may hold, including borrowed ones."),
	metaKey(MetaMaxJobs, LevelNamespace, integer(1, maxStateLimit), literal(DefaultMaxJobs),
		"Most jobs in the namespace, including children and finished jobs."),
	metaKey(MetaMaxModelGB, LevelNamespace, integer(1, maxStateLimit), literal(DefaultMaxModelGB),
		"Limits the files of the namespace's models and recent uploads, in GiB."),
	metaKey(MetaMaxPriority, LevelNamespace, integer(1, MaxPriority), literal(MaxPriority),
		"Highest job priority allowed in the namespace. In a team, a management token may exceed it."),
	metaKey(MetaMaxRunTime, LevelNamespace, duration(MaxRunLimit), "no limit",
		"Longest time limit that a batch job may have."),
	metaKey(MetaMaxStateMB, LevelNamespace, integer(1, maxStateLimit), literal(DefaultMaxStateMB),
		"Most MiB of records about the namespace's jobs, variables, volumes and models."),
	metaKey(MetaMaxStopTime, LevelNamespace, duration(MaxRunLimit), "no limit; `10m` for a team",
		"Longest time that an allocation may take to stop, including delays, grace periods and poststop tasks."),
	metaKey(MetaNetwork, LevelNamespace, textOf("`open` or `closed`"), "`open`",
		"Closes the namespace to connections from other namespaces in bridge mode."),
	metaKey(MetaNetworkAllow, LevelNamespace, textOf("namespaces, separated by commas"), "none",
		"Namespaces that may connect to a closed namespace."),
	metaKey(MetaHostNetwork, LevelNamespace, oneOf(HostNetworkDenied, HostNetworkGranted), "none",
		"Makes bridge mode the default, as in a team. With `granted`, jobs may name host mode and any static port."),
	metaKey(MetaStaticPorts, LevelNamespace, textOf("ports and ranges, separated by commas"), "none",
		"Static ports that jobs may use although `rx_host_network` is `denied`."),

	metaKey(InterruptedBy, LevelDrain, textOf("text"), "none",
		"Reason for a node's interruption. It appears in the node's drain metadata."),
	metaKey(DrainMetaMove, LevelDrain, textOf("`true`"), "none",
		"Marks a drain with which the node autoscaler moves work. It appears in the node's drain metadata."),
	metaKey(StaysIneligible, LevelDrain, textOf("`true`"), "none",
		"Marks the drain of an interrupted node that an operator also keeps work off. It appears in the node's "+
			"drain metadata."),
}
