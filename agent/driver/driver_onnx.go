package driver

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/proc"
)

// DefaultPortLabel is the label of the port that a worker listens on by default.
const DefaultPortLabel = "http"

// Limits for a model check.
const (
	checkTimeout   = 2 * time.Minute
	checkMemory    = 8 << 30
	checkProcesses = 512
)

// onnxConfig is the onnx driver's config block. Unrecognized keys are passed to the worker as the model configuration.
// The driver ignores the keys "model", "response_cache" and "features", which are meant for the servers and the
// gateways.
type onnxConfig struct {
	port    string
	threads int
	maxBody int64           // request size limit in bytes; 0 means the worker's default
	model   string          // model configuration as JSON
	batch   json.RawMessage // nil for a replica
}

func (e *Env) onnxConfig(config json.RawMessage) (c onnxConfig, err error) {
	c.port = DefaultPortLabel
	keys := map[string]json.RawMessage{}
	if err := e.decode(config, func(text string) any { return e.Expand(text) }, &keys); err != nil {
		return c, err
	}
	for key, to := range map[string]any{
		"model": new(string), "port": &c.port, "threads": &c.threads, "max_body_bytes": &c.maxBody,
		"response_cache": new(any), "features": new(any), cluster.BatchKey: &c.batch,
	} {
		if raw, ok := keys[key]; ok {
			if err := json.Unmarshal(raw, to); err != nil {
				return c, fmt.Errorf("config: %s: %w", key, err)
			}
		}
		delete(keys, key)
	}
	if len(keys) > 0 {
		text, err := json.Marshal(keys)
		c.model = string(text)
		return c, err
	}
	return c, nil
}

// onnx serves models in worker processes.
type onnx struct{ d *Drivers }

func (o *onnx) Fingerprint() *cluster.DriverInfo {
	if o.d.opts.ORTLibrary == "" {
		return undetected("no ONNX Runtime library is configured")
	}
	if _, err := os.Stat(o.d.opts.ORTLibrary); err != nil {
		return undetected("ONNX Runtime library: " + err.Error())
	}
	if err := o.d.mayServe(); err != nil {
		return undetected(err.Error())
	}
	return o.d.healthy(DriverONNX)
}

// mayServe returns an error if this node must not run model workers. A model is untrusted code, so workers require
// isolation unless the operator has set Options.Unisolated.
func (d *Drivers) mayServe() error {
	if d.host.Isolation || d.opts.Unisolated {
		return nil
	}
	return fmt.Errorf("this host cannot isolate workers: %s; run the agent as root, "+
		"or accept the risk with --allow-unisolated", d.host.IsolateReason)
}

func (o *onnx) Enabled() error { return o.d.mayServe() }

func (o *onnx) Start(ctx context.Context, c *Config) (Handle, error) {
	if err := o.d.mayServe(); err != nil {
		return nil, err
	}
	cfg, err := c.Env.onnxConfig(c.Task.Config)
	if err != nil {
		return nil, err
	}
	var address, listen string
	if cfg.batch == nil {
		if address, listen, err = c.address(cfg.port); err != nil {
			return nil, err
		}
	}
	m := c.Task.Model
	if m == nil || m.Digest == "" {
		return nil, errors.New("the task has no registered model")
	}
	c.notice("Fetching model %s version %d", m.Name, m.Version)
	files, release, err := o.d.fetchModel(ctx, m, c.Alloc.Namespace)
	if err != nil {
		return nil, transient{fmt.Errorf("model %s version %d: %w", m.Name, m.Version, err)}
	}
	dir := filepath.Join(c.Private, "models")
	if !o.d.host.Isolation {
		if err := files.link(dir); err != nil {
			release()
			return nil, err
		}
	}
	args := []string{"worker", "-model", m.Name, "-version", strconv.FormatUint(m.Version, 10)}
	if cfg.batch == nil {
		args = append(args, "-listen", listen)
		if listen != address && c.Certify == nil {
			args = append(args, "-published", address)
		}
	} else {
		args = append(args, "-batch", string(cfg.batch), "-digest", m.Digest)
	}
	args = append(args, files.arguments(m, dir)...)
	if n := c.plannedCPUs(o.d.opts.CoreMHz); n > 0 {
		args = append(args, "-processors", strconv.Itoa(n))
	}
	if cfg.threads > 0 {
		args = append(args, "-threads", strconv.Itoa(cfg.threads))
	}
	if cfg.maxBody > 0 {
		args = append(args, "-max-body-bytes", strconv.FormatInt(cfg.maxBody, 10))
	}
	if memory := c.Memory(); memory > 0 { // leave half of the memory for the model
		args = append(args, "-body-memory", strconv.FormatInt(memory/2, 10))
	}
	if cfg.model != "" {
		args = append(args, "-model-config", cfg.model)
	}
	s := c.state(DriverONNX)
	var prepared preparedModels
	switch devices := allocated(c.Alloc, c.Task.Name); {
	case len(devices) > 0 && o.d.opts.SimulatedGPUs:
		c.notice("The GPU is simulated, so the model runs on the CPU")
	case len(devices) > 0:
		args = append(args, gpuArgs(devices, c.CPUFallback)...)
		args = append(args, c.decoderArgs(devices, o.d.opts.CoreMHz)...)
		s.Comparison = o.d.comparisonFile(c.Alloc.Namespace, m.Digest, cfg.model, devices[0].Name)
		if _, err := os.Stat(s.Comparison); err == nil {
			args = append(args, "-cpu-comparison", "done")
		}
	}
	if onCPU := s.Comparison == ""; onCPU && cfg.batch == nil {
		prepared = o.d.prepareModels(ctx, c, files, dir, cfg.model)
		args = append(args, prepared.args...)
		s.Prepared = prepared.names
		release = append(prepared.held, release).call
	}
	if ctx.Err() != nil {
		release()
		return nil, transient{ctx.Err()}
	}
	var tls *TLSFiles
	if c.Certify != nil {
		if tls, err = c.Certify(ctx); err != nil {
			release()
			return nil, transient{fmt.Errorf("get worker certificate: %w", err)}
		}
		args = append(args, "-tls-cert", tls.Cert, "-tls-key", tls.Key, "-tls-ca", tls.CA, "-tls-node", tls.Node)
	}
	spec := o.d.spec(c, o.d.executable(), args)
	// An image decoder that exhausts the memory must not take the worker with it.
	spec.Limits.KillOne = spec.Limits.MemoryBytes > 0
	var ignored []string
	if spec.Env, ignored = o.d.workerEnv(c, spec.Env); ignored != nil {
		c.notice("Ignoring job variables that are not allowed for workers: %s", strings.Join(ignored, ", "))
	}
	start := o.d.startWorker
	if cfg.batch != nil {
		start = proc.Start // a spare has neither its variables nor its directory
		o.d.prepareBatch(c, &spec)
	}
	if o.d.host.Isolation {
		spec.Isolation = o.d.workerIsolation()
		spec.Isolation.Devices = c.Devices
		spec.Isolation.Mounts = append(spec.Isolation.Mounts, proc.Mount{Source: c.Dir.Root(), Writable: true})
		spec.Isolation.Mounts = slices.Concat(spec.Isolation.Mounts, files.mounts(dir), prepared.mounts)
		if tls != nil {
			spec.Isolation.Mounts = append(spec.Isolation.Mounts, proc.Mount{Source: tls.Dir})
		}
	}
	if err := errors.Join(c.mountNetworkFiles(spec.Isolation), c.mountWorkerVolumes(spec.Isolation)); err != nil {
		release()
		return nil, err
	}
	s.Digest = m.Digest
	s.Size = m.Size
	s.Manifest = m.Manifest
	s.Tenant = c.Alloc.Namespace
	s.Address = address
	s.TLS = tls != nil
	p, err := startProcess(start, spec, s, c.Save, release)
	if err != nil {
		release()
	}
	return handle(p, err)
}

// prepareBatch sets the directories of a worker that runs a model over many inputs.
func (d *Drivers) prepareBatch(c *Config, spec *proc.Spec) {
	spec.Env = append(spec.Env, "TMPDIR="+c.Dir.Tmp(),
		batch.EgressVariable+"="+filepath.Join(c.Dir.Secrets(), batch.EgressSocket))
	for name, value := range c.Proxy {
		spec.Env = append(spec.Env, name+"="+value)
	}
	if !slices.ContainsFunc(c.Mounts, func(m Mount) bool { return m.Target == MountCheckpoints }) {
		return
	}
	spec.Dir = MountCheckpoints
	if !d.host.Isolation { // it sees them where they are
		spec.Dir = c.Dir.Checkpoints()
		c.Mounts = slices.DeleteFunc(c.Mounts, func(m Mount) bool {
			return m.Source == spec.Dir || within(c.Dir.Data(), m.Source)
		})
	}
}

// minPlannedCPUs is the lower bound of plannedCPUs for tasks without reserved cores. Smaller hosts use their own CPU
// count as the bound. A bound is needed because most tasks request very little CPU and rely on the host's idle
// capacity.
const minPlannedCPUs = 4

// plannedCPUs returns the CPU count used to set a worker's concurrency, or 0 if unknown. The count is based on the
// task's reserved cores, or on its requested MHz rounded up to whole CPUs. Planning for all of the host's CPUs would be
// wasteful, because each additional concurrent inference costs memory.
func (c *Config) plannedCPUs(coreMHz int64) int {
	if c.Exclusive {
		return len(c.CPUs)
	}
	if coreMHz == 0 || c.Alloc.AllocatedResources == nil || c.Alloc.AllocatedResources.Tasks[c.Task.Name] == nil {
		return 0
	}
	requested := c.Alloc.AllocatedResources.Tasks[c.Task.Name].Cpu.CpuShares
	return max(min(minPlannedCPUs, runtime.NumCPU()), int((requested+coreMHz-1)/coreMHz))
}

// gpuArgs returns the flags that make a worker use the task's GPUs and stay within its share of GPU memory. The model
// configuration overrides these flags, but it falls back to the CPU only if they list it.
func gpuArgs(devices []*cluster.AllocatedDevice, cpuFallback bool) (args []string) {
	if len(devices) == 0 {
		return nil
	}
	args = []string{"-provider", "cuda"}
	if cpuFallback {
		args = append(args, "-provider", "cpu")
	}
	mib := int64(0)
	gpus := 0
	for _, d := range devices {
		mib += d.MiB
		gpus += len(d.DeviceIDs)
	}
	if gpus > 1 {
		args = append(args, "-gpus", strconv.Itoa(gpus))
	}
	if mib > 0 {
		args = append(args, "-gpu-memory", strconv.FormatInt(mib<<20, 10))
	}
	return args
}

// Recover reattaches to a worker and pins its artifacts again, so that the cache does not evict them. Pinning reads the
// artifacts in full, so it runs in the background.
func (o *onnx) Recover(_ context.Context, s State) (Handle, error) {
	ctx, cancel := context.WithCancel(context.Background())
	pinned := make(chan func(), 1)
	unpinPrepared := o.d.pinPrepared(s)
	p, err := recoverProcess(s, func() {
		cancel()
		unpinPrepared()
		(<-pinned)()
	})
	if err != nil || p.p == nil {
		cancel()
		unpinPrepared()
		return handle(p, err)
	}
	p.wg.Go(func() {
		m := &cluster.ModelRef{Digest: s.Digest, Size: s.Size, Manifest: s.Manifest}
		_, release, err := o.d.fetchModel(ctx, m, s.Tenant)
		if err != nil {
			release = func() {} // the worker has already loaded the model
		}
		pinned <- release
	})
	return p, nil
}

// address returns the address at which the worker is reached, which is the allocation's port with the given label. It
// also returns the worker's listen address, which differs in a network namespace.
func (c *Config) address(label string) (address, listen string, err error) {
	p, ok := c.Alloc.LookupPort(c.Task.Name, label)
	if !ok {
		return "", "", fmt.Errorf("config: the group has no port %q", label)
	}
	if p.HostNetwork != "" && c.Certify == nil && !net.ParseIP(p.HostIP).IsLoopback() {
		return "", "", fmt.Errorf("port %q is on host network %q, but workers use plaintext only on loopback addresses: "+
			"configure TLS on the agent", label, p.HostNetwork)
	}
	address = net.JoinHostPort(cmp.Or(p.HostIP, "127.0.0.1"), strconv.Itoa(p.Value))
	if c.Network.Namespace != "" {
		return address, ":" + strconv.Itoa(p.Inside()), nil
	}
	return address, address, nil
}

func (d *Drivers) executable() string {
	if d.opts.Executable != "" {
		return d.opts.Executable
	}
	if real, err := filepath.EvalSymlinks(selfProgram); err == nil {
		return real
	}
	return selfProgram // an upgrade replaced the binary
}

// selfProgram refers to the running binary even if its file has been replaced or deleted.
const selfProgram = "/proc/self/exe"

// workerVariables lists the environment variables that a job may set for a worker. A trailing star matches any
// suffix. Other variables could make the worker load code or open connections.
var workerVariables = []string{
	"NOMAD_*", "RX_*", "LANG", "LC_*", "TZ", "GOGC", "GOMAXPROCS", "GOMEMLIMIT",
	"MALLOC_ARENA_MAX", "MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_", "OMP_NUM_THREADS", "OMP_WAIT_POLICY",
}

func allowedForWorker(name string) bool {
	return slices.Contains(deviceVariables, name) || slices.ContainsFunc(workerVariables, func(allowed string) bool {
		prefix, open := strings.CutSuffix(allowed, "*")
		return name == allowed || open && strings.HasPrefix(name, prefix)
	})
}

// workerEnv returns a worker's environment: the allowed variables from env plus the operator's variables. It also
// returns the names of the job variables that it dropped. Pass nil for c if the worker has no task, as with a spare or
// a model check.
func (d *Drivers) workerEnv(c *Config, env []string) (out, ignored []string) {
	for _, kv := range env {
		name, _, _ := strings.Cut(kv, "=")
		if allowedForWorker(name) || (c != nil && c.Task.RunsBatch() && slices.Contains(cluster.BucketVariables, name)) {
			out = append(out, kv)
		} else if c != nil && c.Task.Env[name] != "" {
			ignored = append(ignored, name)
		}
	}
	home := os.Getenv("HOME")
	switch {
	case d.host.Isolation && c != nil: // CUDA caches compiled kernels under HOME
		home = c.Dir.Tmp()
	case d.host.Isolation:
		home = "/tmp"
	}
	out = append(out, "PATH="+os.Getenv("PATH"), "HOME="+home)
	for _, name := range []string{"VK_DRIVER_FILES", "VK_ICD_FILENAMES"} { // the operator's choice of a driver for WebGPU
		if value := os.Getenv(name); value != "" {
			out = append(out, name+"="+value)
		}
	}
	out = append(out, d.opts.WorkerEnv...)
	return append(out, "RXVISION_ORT_LIBRARY="+d.opts.ORTLibrary, "ORT_DISABLE_TELEMETRY=1"), ignored
}

// workerIsolation returns isolation settings that mount the worker binary, ONNX Runtime and the image decoder.
func (d *Drivers) workerIsolation() *proc.Isolation {
	return &proc.Isolation{Mounts: append(d.hostPaths(), d.workerMounts()...)}
}

// MountWorker lets a command start workers as the node does, with the program in RXVISION_WORKER. The flags in
// RXVISION_WORKER_FLAGS make them use the task's GPUs.
func (d *Drivers) MountWorker(c *Config) error {
	switch {
	case d.opts.ORTLibrary == "":
		return errors.New("this node has no ONNX Runtime library")
	case d.executable() == selfProgram:
		return errors.New("the node's program has been replaced: restart its agent")
	}
	flags := []string{"-provider", "cpu"}
	if devices := allocated(c.Alloc, c.Task.Name); len(devices) > 0 && !d.opts.SimulatedGPUs {
		flags = gpuArgs(devices, c.CPUFallback)
	}
	c.Env.Override(map[string]string{
		"RXVISION_WORKER_FLAGS": strings.Join(flags, " "),
		"RXVISION_WORKER":       d.executable(), "RXVISION_ORT_LIBRARY": d.opts.ORTLibrary, "ORT_DISABLE_TELEMETRY": "1",
	})
	if c.Task.Driver != DriverRawExec {
		for _, m := range d.workerMounts() {
			c.Mounts = append(c.Mounts, Mount{Source: m.Source, Target: m.Target, ReadOnly: true})
		}
	}
	return nil
}

func (d *Drivers) workerMounts() (mounts []proc.Mount) {
	if exe := d.executable(); exe != selfProgram {
		mounts = append(mounts, hostMount(exe))
	}
	if library := d.opts.ORTLibrary; filepath.IsAbs(library) {
		mounts = append(mounts, hostMount(filepath.Dir(library)))
		if real, err := filepath.EvalSymlinks(library); err == nil && filepath.Dir(real) != filepath.Dir(library) {
			mounts = append(mounts, hostMount(filepath.Dir(real)))
		}
	}
	decoder := vision.DecoderLibrary(d.opts.ORTLibrary)
	if filepath.IsAbs(decoder) && filepath.Dir(decoder) != filepath.Dir(d.opts.ORTLibrary) {
		mounts = append(mounts, hostMount(decoder))
	}
	return mounts
}

// checkSpec returns the settings of a short-lived worker that has no task and no network, except for its isolation.
// The name labels its cgroup. It sees the GPU with the given UUID, or none if that is "".
func (d *Drivers) checkSpec(name, gpu string, args ...string) proc.Spec {
	env, _ := d.workerEnv(nil, []string{
		"CUDA_VISIBLE_DEVICES=" + cmp.Or(gpu, "-1"), "NVIDIA_VISIBLE_DEVICES=" + cmp.Or(gpu, "none"),
	})
	spec := proc.Spec{
		Path: d.executable(), Args: append([]string{"worker"}, args...), Env: env, NoNetwork: d.host.NoNetwork,
		Rlimits: proc.Rlimits{CPUSeconds: uint64(checkTimeout / time.Second), FileBytes: 64 << 20},
	}
	if d.opts.Budgeted {
		// A check has no reserved memory. If the share runs out, the kernel should kill the check and not a task.
		spec.OOMScoreAdj = 1000
	}
	if d.host.Limits || d.opts.Budgeted {
		spec.Cgroup = d.cgroup(name, strconv.FormatInt(time.Now().UnixNano(), 36))
	}
	if d.host.Limits {
		spec.Limits = proc.Limits{MemoryBytes: checkMemory, PIDs: checkProcesses}
	}
	return spec
}

// CheckModel loads a model in an isolated worker process with resource limits and no network. It returns the model's
// platform, inputs, outputs and properties. Errors have type cluster.Error, and CodeInvalid means that the model
// itself is invalid.
func (d *Drivers) CheckModel(ctx context.Context, m *cluster.ModelRef) (*cluster.ModelVersion, error) {
	if err := d.mayServe(); err != nil {
		return nil, cluster.Errorf(cluster.CodeUnavailable, "the model was not checked: %v", err)
	}
	files, release, err := d.fetchForCheck(ctx, m)
	if err != nil {
		return nil, cluster.Errorf(cluster.CodeUnavailable, "fetch model for check: %v", err)
	}
	defer release()
	dir := "/model"
	var isolation *proc.Isolation
	if d.host.Isolation {
		isolation = d.workerIsolation()
		isolation.Mounts = append(isolation.Mounts, files.mounts(dir)...)
	} else {
		if dir, err = os.MkdirTemp(d.opts.CheckDir, "check-"); err == nil {
			defer os.RemoveAll(dir)
			err = files.link(dir)
		}
		if err != nil {
			return nil, cluster.Errorf(cluster.CodeUnavailable, "prepare model directory for check: %v", err)
		}
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	args := append([]string{"-check", "-model", m.Name}, files.arguments(m, dir)...)
	spec := d.checkSpec("check-"+strings.TrimPrefix(m.Digest, "sha256:")[:16], "", args...)
	spec.Isolation = isolation
	out, err := proc.Output(ctx, spec)
	var result struct {
		Error      string               `json:"error"`
		Platform   string               `json:"platform"`
		Inputs     []cluster.TensorSpec `json:"inputs"`
		Outputs    []cluster.TensorSpec `json:"outputs"`
		Properties map[string]string    `json:"properties"`
	}
	decodeErr := json.Unmarshal(out, &result)
	switch {
	case decodeErr == nil && result.Error != "":
		return nil, cluster.Errorf(cluster.CodeInvalid, "%s", result.Error)
	case ctx.Err() != nil:
		return nil, cluster.Errorf(cluster.CodeInvalid, "the model did not load within %s", checkTimeout)
	case err != nil:
		return nil, cluster.Errorf(cluster.CodeInvalid, "the model could not be loaded: %v", err)
	case decodeErr != nil:
		return nil, cluster.Errorf(cluster.CodeInternal, "model check output is not JSON: %v", decodeErr)
	}
	return &cluster.ModelVersion{
		Digest: m.Digest, Size: m.Size, Platform: result.Platform,
		Inputs: result.Inputs, Outputs: result.Outputs, Properties: result.Properties,
	}, nil
}
