package driver

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/interpolate"
)

// hostVariables lists the variables that a task inherits from the agent. All others, such as credentials and agent
// settings, stay private.
var hostVariables = []string{"PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_ALL", "TZ"}

// Env holds a task's environment and the values available for interpolation. A job refers to variables as ${NAME} or
// ${env["NAME"]}, and to node properties as ${node.…}, ${attr.…} and ${meta.…}.
type Env struct {
	vars    map[string]string
	node    map[string]string
	secrets []string // see Secrets

	declared    []string // the names of the job's env and meta variables; see Add
	substituted int      // bytes; see maxSubstituted
}

// NewEnv builds the environment of a task as Nomad documents it
// (https://developer.hashicorp.com/nomad/docs/reference/runtime-environment-settings).
func NewEnv(
	node *cluster.Node, region string, job *cluster.Job, alloc *cluster.Allocation, task *cluster.Task, dir Dir,
) *Env {
	e := &Env{vars: map[string]string{}, node: cluster.NodeVariables(node, region)}
	e.paths(task.Driver, dir)
	maps.Copy(e.vars, cluster.AllocVariables(node, region, job, alloc, task.Name))
	if g := job.Group(alloc.TaskGroup); g != nil {
		e.training(g, alloc, task)
	}
	if g := job.Group(alloc.TaskGroup); g != nil && g.MaxRunDuration > 0 {
		e.set("RX_MAX_RUN_DURATION", strconv.FormatFloat(g.MaxRunDuration.Seconds(), 'f', -1, 64))
	}
	if g := job.Group(alloc.TaskGroup); g != nil && g.CheckpointTask() != nil && g.CheckpointTask().Name == task.Name {
		e.set("RX_CHECKPOINT_DIR", dir.CheckpointsFor(SandboxOf(task)))
	}
	if c := alloc.Checkpoints[task.Name]; c != nil {
		e.set("RX_CHECKPOINT_STEP", strconv.FormatInt(c.Step, 10))
		if g := job.Group(alloc.TaskGroup); c.Path != "" || g == nil || g.Checkpoints == nil {
			e.set("RX_CHECKPOINT_PATH", c.Path)
		}
	}
	for name, value := range cluster.MetaVariables(job, alloc.TaskGroup, task) {
		e.declare(name, value)
	}
	group := cmp.Or(job.Group(alloc.TaskGroup), &cluster.TaskGroup{})
	for _, meta := range []map[string]string{job.Meta, group.Meta, task.Meta} {
		for key, value := range meta {
			if expanded := e.Expand(key); expanded != key {
				e.declare(cluster.PlainEnvName("NOMAD_META_"+expanded), value)
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(task.Env)) {
		e.declare(name, task.Env[name])
	}
	e.devices(allocated(alloc, task.Name))
	return e
}

// declare sets a variable of the job, whose value may refer to others.
func (e *Env) declare(name, value string) {
	e.vars[name] = e.Expand(value)
	e.declared = append(e.declared, name)
}

// fill replaces the references to values in the job's variables.
func (e *Env) fill(values map[string]string) {
	for _, name := range e.declared {
		e.vars[name] = e.expand(e.vars[name], func(name string) (string, bool) {
			value, ok := values[name]
			return value, ok
		})
	}
}

// paths sets the variables that depend on the task's file system. A container inherits nothing from the host, because
// its image defines variables such as PATH and HOME.
func (e *Env) paths(driver string, dir Dir) {
	if IsContainer(driver) {
		e.set("NOMAD_ALLOC_DIR", MountShared)
		e.set("NOMAD_TASK_DIR", MountLocal)
		e.set("NOMAD_SECRETS_DIR", MountSecrets)
		return
	}
	for _, name := range hostVariables {
		if v, ok := os.LookupEnv(name); ok {
			e.vars[name] = v
		}
	}
	// Programs such as PyTorch create sockets in TMPDIR, and the path of a socket has at most 107 bytes. The task's
	// directory is too deep for that, unless isolation shows it as /tmp.
	if driver != DriverRawExec {
		e.set("TMPDIR", dir.Tmp())
	}
	e.set("NOMAD_ALLOC_DIR", dir.Shared())
	e.set("NOMAD_TASK_DIR", dir.Local())
	e.set("NOMAD_SECRETS_DIR", dir.Secrets())
}

// devices sets the variables that assign GPUs and GPU shares to the task. It runs last so that a job cannot override
// them. Shares are enforced only through the CUDA_MPS_* variables, which require NVIDIA's Multi-Process Service on
// the host (https://docs.nvidia.com/deploy/mps/).
func (e *Env) devices(devices []*cluster.AllocatedDevice) {
	var ids []string
	var milli, mib int64
	for _, d := range devices {
		ids = append(ids, d.DeviceIDs...)
		milli += d.Milli
		mib += d.MiB
	}
	if len(ids) == 0 {
		e.vars["NVIDIA_VISIBLE_DEVICES"] = "none"
		e.vars["CUDA_VISIBLE_DEVICES"] = "-1"
		return
	}
	list := strings.Join(ids, ",")
	e.vars["NVIDIA_VISIBLE_DEVICES"] = list
	e.vars["CUDA_VISIBLE_DEVICES"] = list
	if milli > 0 {
		e.vars["RX_GPU_MILLI"] = strconv.FormatInt(milli, 10)
		e.vars["CUDA_MPS_ACTIVE_THREAD_PERCENTAGE"] = strconv.FormatInt(max(milli/10, 1), 10)
	}
	if mib > 0 {
		e.vars["RX_GPU_MIB"] = strconv.FormatInt(mib, 10)
		// Set the limit for device 0, because the task sees only its own GPU.
		e.vars["CUDA_MPS_PINNED_DEVICE_MEM_LIMIT"] = fmt.Sprintf("0=%dM", mib)
	}
}

// Devices lists the IDs of the GPUs that a task was allocated, in order.
func Devices(alloc *cluster.Allocation, task string) []string {
	var ids []string
	for _, d := range allocated(alloc, task) {
		ids = append(ids, d.DeviceIDs...)
	}
	return ids
}

func allocated(alloc *cluster.Allocation, task string) []*cluster.AllocatedDevice {
	if alloc.AllocatedResources == nil || alloc.AllocatedResources.Tasks[task] == nil {
		return nil
	}
	return alloc.AllocatedResources.Tasks[task].Devices
}

// set sets a variable that the agent defines. The name may contain a port label or a meta key, so it is normalized with
// cluster.PlainEnvName. Variables from the job's env block bypass this method and keep their names.
func (e *Env) set(name, value string) { e.vars[cluster.PlainEnvName(name)] = value }

// deviceVariables lists the variables that assign GPUs and GPU shares.
var deviceVariables = []string{
	"NVIDIA_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES", "RX_GPU_MILLI", "RX_GPU_MIB", "CUDA_MPS_ACTIVE_THREAD_PERCENTAGE",
	"CUDA_MPS_PINNED_DEVICE_MEM_LIMIT",
}

// Add sets variables that the agent provides, such as VAULT_TOKEN. The job's env block may refer to them.
func (e *Env) Add(vars map[string]string) {
	e.fill(vars)
	e.Override(vars)
}

// Override sets variables, except for those that assign devices. As in Nomad, the env block cannot refer to them.
func (e *Env) Override(vars map[string]string) {
	for k, v := range vars {
		if _, exists := e.vars[k]; !exists || !slices.Contains(deviceVariables, k) {
			e.vars[k] = v
		}
	}
}

// AddDefaults sets those variables that are not set yet.
func (e *Env) AddDefaults(vars map[string]string) {
	for k, v := range vars {
		if _, exists := e.vars[k]; !exists {
			e.vars[k] = v
		}
	}
}

// DefaultProperties sets those node properties that the node lacks. It then expands the variables in all given ones.
func (e *Env) DefaultProperties(properties map[string]string) {
	for k, v := range properties {
		e.node[k] = e.Expand(cmp.Or(e.node[k], v))
	}
}

// Get returns a variable, or a node property such as attr.kernel.name.
func (e *Env) Get(name string) (string, bool) {
	v, ok := e.vars[name]
	if !ok && strings.HasPrefix(name, "NOMAD_") { // such as NOMAD_PORT_public-api
		v, ok = e.vars[cluster.PlainEnvName(name)]
	}
	if !ok {
		v, ok = e.node[name]
	}
	return v, ok
}

// List returns the environment as "NAME=value", sorted.
func (e *Env) List() []string {
	out := make([]string, 0, len(e.vars))
	for k, v := range e.vars {
		out = append(out, k+"="+v)
	}
	slices.Sort(out)
	return out
}

// maxSubstituted limits the bytes that Expand inserts for one start of a task. Variables that refer to each other could
// otherwise exhaust the agent's memory.
const maxSubstituted = 16 << 20

// Expand replaces ${…} references. Like Nomad outside a driver's config block, it knows no escapes or expressions,
// and leaves unknown references unchanged. See also Err.
func (e *Env) Expand(s string) string { return e.expand(s, e.Get) }

func (e *Env) expand(s string, lookup func(name string) (string, bool)) string {
	return cluster.Expand(s, func(name string) (string, bool) {
		value, ok := lookup(name)
		e.substituted += len(value)
		return value, ok && e.substituted <= maxSubstituted
	})
}

// Err returns an error if Expand has left references unchanged because their values were too large.
func (e *Env) Err() error {
	if e.substituted > maxSubstituted {
		return fmt.Errorf("the task's ${…} references expand to more than %d MiB: shorten them", maxSubstituted>>20)
	}
	return nil
}

// evaluator evaluates the strings of a driver's config block as HCL templates. The returned function maps each string
// of the block to its value; see interpolate.Scope.Evaluate.
func (e *Env) evaluator(ctx context.Context, config json.RawMessage) (func(string) any, error) {
	var tree any
	_ = json.Unmarshal(config, &tree) // the caller reports the error when it decodes the block

	// Servers refuse invalid templates, but a job that 0.1.0 accepted may still run. It gets them unchanged.
	invalid := func(text string) bool { return interpolate.Check(text) != nil }
	templates := slices.DeleteFunc(interpolate.Templates(tree), invalid)
	values, err := interpolate.Scope{Env: e.vars, Properties: e.node}.Evaluate(ctx, templates)
	if err != nil {
		return nil, fmt.Errorf("config: %w", err)
	}
	uses := map[string]int{}
	return func(text string) any {
		value, ok := values[text]
		if !ok {
			return e.Expand(text)
		}
		if uses[text]++; uses[text] > 1 && e.Err() == nil { // Evaluate has limited only the first use
			e.substituted += len(fmt.Sprint(value))
		}
		if e.Err() != nil {
			return ""
		}
		return value
	}, nil
}

// Decode evaluates every string in a driver's config block and decodes the result into v. Unknown keys are an error.
func (e *Env) Decode(ctx context.Context, config json.RawMessage, v any) error {
	evaluate, err := e.evaluator(ctx, config)
	if err != nil {
		return err
	}
	return e.decode(config, evaluate, v)
}

// decode is like Decode, but takes the value of each string from replace.
func (e *Env) decode(config json.RawMessage, replace func(string) any, v any) error {
	if len(config) == 0 {
		config = json.RawMessage("{}")
	}
	var tree any
	if err := json.Unmarshal(config, &tree); err != nil {
		return fmt.Errorf("config: %w", err)
	}
	expanded, err := json.Marshal(replaceStrings(tree, replace))
	if err != nil {
		return fmt.Errorf("config: %w", err)
	}
	d := json.NewDecoder(strings.NewReader(string(expanded)))
	d.DisallowUnknownFields()
	if err := d.Decode(v); err != nil {
		return fmt.Errorf("config: %w", err)
	}
	return e.Err()
}

func replaceStrings(v any, replace func(string) any) any {
	switch v := v.(type) {
	case string:
		return replace(v)
	case []any:
		for i := range v {
			v[i] = replaceStrings(v[i], replace)
		}
	case map[string]any:
		for k := range v {
			v[k] = replaceStrings(v[k], replace)
		}
	}
	return v
}
