package jobspec

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/docker/go-units"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/interpolate"
)

// Supported task drivers.
const (
	DriverONNX    = "onnx"
	DriverRawExec = "raw_exec"
	DriverExec    = "exec"
	DriverJava    = "java"
	DriverDocker  = "docker"
	DriverPodman  = "podman"
)

// Drivers returns the supported drivers. It is the usual value of Options.Drivers.
func Drivers() []string {
	return []string{DriverONNX, DriverRawExec, DriverExec, DriverDocker, DriverPodman, DriverJava}
}

// otherDrivers lists Nomad drivers whose names resemble those of supported ones, but are not typos.
var otherDrivers = []string{"exec2"}

// kind is the type of a config value.
type kind int

const (
	kindString       kind = iota
	kindCount             // an integer from 0 to maxThreads
	kindSize              // in bytes, from 1 to maxBody
	kindList              // a list of strings
	kindOOMScore          // an integer from 0 to 1000
	kindMemory            // a number of bytes, or a size such as "2g"
	kindPrivate           // the mode of a namespace, which must be "private"
	kindCapabilities      // a list of capabilities to add
	kindBatch             // a block; see batch.Spec
	kindFeatures          // the features block
	kindUnsupported       // a Nomad key that rxvision does not support
)

type configKey struct {
	kind     kind
	required bool
}

// configKeys is the schema of each process driver's config block.
var configKeys = map[string]map[string]configKey{
	DriverONNX: {
		"model":          {kindString, true},  // NAME, NAME@ALIAS or NAME:VERSION
		"port":           {kindString, false}, // label of the port to serve on, default http
		"threads":        {kindCount, false},  // threads per inference; chosen by the worker if 0 or unset
		maxBodyKey:       {kindSize, false},   // size limit per request, default 64 MiB
		featuresKey:      {kindFeatures, false},
		cluster.BatchKey: {kindBatch, false},
	},
	DriverRawExec: {
		"command": {kindString, true}, "args": {kindList, false}, "work_dir": {kindString, false},
		"cgroup_v1_override": {kindUnsupported, false}, "cgroup_v2_override": {kindUnsupported, false},
		"oom_score_adj": {kindOOMScore, false}, "denied_envvars": {kindList, false},
	},
	DriverExec: {
		"command": {kindString, true}, "args": {kindList, false}, "work_dir": {kindString, false},
		"pid_mode": {kindPrivate, false}, "ipc_mode": {kindPrivate, false},
		"cap_add": {kindCapabilities, false}, "cap_drop": {kindList, false}, // a task has no capabilities to drop
		"shm_size": {kindMemory, false}, // size of /dev/shm, default: the task's memory
	},
	DriverJava: {
		"class": {kindString, false}, "class_path": {kindString, false}, "jar_path": {kindString, false},
		"jvm_options": {kindList, false}, "args": {kindList, false}, "work_dir": {kindString, false},
		"pid_mode": {kindPrivate, false}, "ipc_mode": {kindPrivate, false},
		"cap_add": {kindCapabilities, false}, "cap_drop": {kindList, false},
	},
}

const (
	maxThreads = 1024
	maxBody    = 2 << 30
	maxBodyKey = "max_body_bytes"
)

// defaultServingPort is the label of the port that an onnx task serves on.
const defaultServingPort = "http"

// driver checks a task's driver and config and stores the config as canonical JSON.
func (c *checker) driver(g *cluster.TaskGroup, t *cluster.Task, config map[string]any, path string) {
	at := join(path, "driver")
	switch {
	case t.Driver == "":
		c.errorf(at, "is missing%s", known(c.options.Drivers))
	case slices.Contains(c.options.Drivers, t.Driver):
		if t.Driver == DriverDocker || t.Driver == DriverPodman {
			c.containerConfig(g, t, config, join(path, "config"))
		} else {
			c.config(t, config, join(path, "config"))
		}
		c.checkInterpolation(t, join(path, "config"))
		c.checkBatch(g, t, join(path, "config"))
	case isTypo(t.Driver, c.options.Drivers) && !slices.Contains(otherDrivers, t.Driver),
		!pluginName.MatchString(t.Driver):
		c.errorf(at, "unknown driver %s%s%s",
			quote(t.Driver), errtext.DidYouMean(t.Driver, c.options.Drivers), known(c.options.Drivers))
	default: // as in Nomad, where the driver could be a plugin
		c.warnf(at, "no node has the driver %s, so the group cannot be placed%s", quote(t.Driver), known(c.options.Drivers))
		c.config(t, config, join(path, "config"))
	}
}

// checkInterpolation reports the strings in a task's config that no node could evaluate.
func (c *checker) checkInterpolation(t *cluster.Task, path string) {
	var config map[string]any
	if t.Driver == DriverONNX || json.Unmarshal(t.Config, &config) != nil {
		return
	}
	for _, name := range sortedKeys(config) {
		for _, text := range interpolate.Templates(config[name]) {
			if err := interpolate.Check(text); err != nil {
				c.errorf(join(path, name), "%v", err)
			}
		}
	}
}

var pluginName = regexp.MustCompile(`^[\w.-]{1,128}$`)

// isTypo reports whether word is close to one of the known words.
func isTypo(word string, known []string) bool {
	_, edits := errtext.Nearest(word, known)
	return edits <= min(2, len(word)/3)
}

func (c *checker) config(t *cluster.Task, config map[string]any, path string) {
	keys, checked := configKeys[t.Driver]
	clean := map[string]any{}
	if t.Driver == DriverONNX {
		config = c.modelConfig(t, config, clean, path)
	}
	for _, name := range sortedKeys(config) {
		key, ok := keys[name]
		text, _ := config[name].(string)
		switch {
		case !checked, key.kind == kindList && strings.HasPrefix(text, "${"): // an expression may yield a list
			clean[name] = config[name]
		case config[name] == nil: // `key = null` is the same as omitting the key
		case !ok:
			names := knownKeys(t.Driver)
			c.errorf(join(path, name), "driver %s has no key %s%s%s",
				t.Driver, quote(name), errtext.DidYouMean(name, names), known(names))
		case key.kind == kindFeatures:
			clean[name] = c.features(t, config[name], join(path, name))
		case key.kind == kindUnsupported:
			c.errorf(join(path, name), notSupported)
		default:
			v, err := key.kind.convert(config[name])
			if err != nil {
				c.errorf(join(path, name), "%v", err)
				continue
			}
			clean[name] = v
		}
	}
	for _, name := range sortedKeys(keys) {
		if keys[name].required && (config[name] == nil || config[name] == "") {
			c.errorf(path, "driver %s needs the key %s", t.Driver, quote(name))
		}
	}
	if t.Driver == DriverJava && config["class"] == nil && config["jar_path"] == nil {
		c.errorf(path, `driver java needs the key "class" or "jar_path"`)
	}
	if n, given := clean[maxBodyKey].(uint64); given && t.Resources != nil {
		if memory := uint64(t.Resources.MemoryMB) << 20; n > memory/2 {
			c.errorf(join(path, maxBodyKey),
				"a body of %d bytes would take more than half of the task's memory of %d MiB; give the task at least %d MiB",
				n, memory>>20, (2*n+1<<20-1)>>20)
		}
	}
	raw, err := json.Marshal(clean)
	if err != nil {
		c.errorf(path, "cannot be encoded as JSON: %v", err)
		return
	}
	t.Config = raw
	if model, _ := clean["model"].(string); t.Driver == DriverONNX && model != "" {
		t.Model, err = ParseModelRef(model)
		if err != nil {
			c.errorf(join(path, "model"), "%v", err)
		} else if clean["ensemble_scheduling"] != nil && t.Model.Name != model {
			c.errorf(join(path, "model"),
				"%s: expected a name without a version or alias, because this block registers an ensemble under that name",
				quote(model))
		}
	}
}

// Graph returns the ensemble defined in a task's config, formatted as a config.pbtxt. It returns nil if the task
// serves an existing model from the registry.
func Graph(t *cluster.Task) []byte {
	var config map[string]json.RawMessage
	if t.Model == nil || t.MountsModel() || json.Unmarshal(t.Config, &config) != nil ||
		config["ensemble_scheduling"] == nil {
		return nil
	}
	maps.DeleteFunc(config, func(name string, _ json.RawMessage) bool {
		return !slices.Contains(modelconfig.BlockFields, name)
	})
	text, err := json.Marshal(config)
	if err != nil {
		return nil
	}
	m, err := modelconfig.ParseJSON(text)
	if err != nil {
		return nil // unreachable: the config was validated at registration
	}
	return modelconfig.Graph(m)
}

// modelConfig validates the keys that belong to Triton's model configuration and copies them into the map named
// clean. It returns the remaining keys of the task's config.
func (c *checker) modelConfig(t *cluster.Task, config, clean map[string]any, path string) (rest map[string]any) {
	rest = map[string]any{}
	block := map[string]any{}
	for name, v := range config {
		if slices.Contains(modelconfig.BlockFields, name) {
			block[name] = v
		} else {
			rest[name] = v
		}
	}
	if len(block) == 0 {
		return rest
	}
	m, err := modelconfig.FromBlock(block)
	var problems modelconfig.Problems
	switch {
	case errors.As(err, &problems):
		for _, f := range problems {
			c.errorf(join(path, f.Field), "%s", f.Message)
		}
	case err != nil:
		c.errorf(path, "%v", err)
	default:
		for _, a := range modelconfig.Warnings(m) {
			if a.Field != modelconfig.ResponseCache { // implemented by gateways
				c.warnf(join(path, a.Field), "has no effect: %s", a.Message)
			}
		}
		has := int(t.GPUs())
		switch wanted := modelconfig.GPUs(m); {
		case has == 0 && modelconfig.RequiresGPU(m):
			c.errorf(join(path, "instance_group.kind"),
				"is KIND_GPU, but the task has no GPU: request one with resources { device \"nvidia/gpu\" {} }")
		case len(wanted) > 0 && has > 0 && wanted[len(wanted)-1] >= has:
			c.errorf(join(path, "instance_group.gpus"), "names GPU %d, but the task's GPUs are numbered 0 to %d",
				wanted[len(wanted)-1], has-1)
		case len(wanted) > 0 && len(wanted) < has:
			c.warnf(join(path, "instance_group.gpus"), "names %d of the task's %d GPUs; the others will be idle",
				len(wanted), has)
		}
		text, err := modelconfig.JSON(m)
		if err == nil {
			err = json.Unmarshal(text, &clean) // store the canonical form
		}
		if err != nil {
			c.errorf(path, "%v", err)
		}
	}
	return rest
}

// knownKeys returns the keys allowed in a driver's config block.
func knownKeys(driver string) []string {
	keys := configKeys[driver]
	names := slices.DeleteFunc(sortedKeys(keys), func(k string) bool { return keys[k].kind == kindUnsupported })
	if driver == DriverONNX {
		names = append(names, modelconfig.BlockFields...)
		slices.Sort(names)
	}
	return names
}

// convert coerces v to kind k using HCL's rules. Numbers and booleans convert to strings, and strings of digits
// convert to numbers.
func (k kind) convert(v any) (any, error) {
	switch k {
	case kindString:
		if s, ok := scalar(v); ok {
			return s, nil
		}
		return nil, fmt.Errorf("must be a string, not %s", describe(v))
	case kindCount:
		s, ok := scalar(v)
		n, err := strconv.ParseUint(s, 10, 31)
		if !ok || err != nil || n > maxThreads {
			return nil, fmt.Errorf("must be a whole number from 0 to %d, not %s", maxThreads, describe(v))
		}
		return n, nil
	case kindSize:
		s, ok := scalar(v)
		n, err := strconv.ParseUint(s, 10, 32)
		inRange := n > 0 && n <= maxBody
		if !ok || err != nil || !inRange {
			return nil, fmt.Errorf("must be a number of bytes from 1 to %d, not %s", maxBody, describe(v))
		}
		return n, nil
	case kindMemory:
		s, _ := scalar(v)
		n, err := units.RAMInBytes(s)
		if err != nil || n <= 0 {
			return nil, fmt.Errorf(`must be a number of bytes or a size such as "2g", not %s`, describe(v))
		}
		return n, nil
	case kindOOMScore:
		s, _ := scalar(v)
		n, err := strconv.ParseUint(s, 10, 31)
		if err != nil || n > 1000 {
			return nil, fmt.Errorf("must be a whole number from 0 to 1000, not %s", describe(v))
		}
		return n, nil
	case kindPrivate:
		if v != "private" && v != "" {
			return nil, fmt.Errorf(`%s %s: use "private", or the raw_exec driver`, describe(v), notSupported)
		}
		return v, nil
	case kindBatch:
		return batchBlock(v)
	case kindCapabilities:
		list, err := kindList.convert(v)
		names, _ := list.([]string)
		for _, name := range names {
			if strings.TrimPrefix(strings.ToLower(name), "cap_") != "net_bind_service" {
				return nil, fmt.Errorf("capability %s %s: use net_bind_service, or a container", quote(name), notSupported)
			}
		}
		return list, err
	case kindList:
		list, ok := v.([]any)
		if !ok {
			return nil, fmt.Errorf("must be a list of strings, not %s", describe(v))
		}
		out := make([]string, len(list))
		for i, item := range list {
			if out[i], ok = scalar(item); !ok {
				return nil, fmt.Errorf("item %d must be a string, not %s", i, describe(item))
			}
		}
		return out, nil
	}
	panic("unreachable: unsupported keys are rejected earlier")
}

func scalar(v any) (string, bool) {
	switch v := v.(type) {
	case string:
		return v, !strings.Contains(v, "\x00")
	case bool:
		return strconv.FormatBool(v), true
	case int:
		return strconv.Itoa(v), true
	case int64:
		return strconv.FormatInt(v, 10), true
	case float64:
		if v == math.Trunc(v) && math.Abs(v) < 1<<53 {
			return strconv.FormatInt(int64(v), 10), true
		}
		return strconv.FormatFloat(v, 'g', -1, 64), true
	}
	return "", false
}

func describe(v any) string {
	switch v.(type) {
	case nil:
		return "null"
	case []any, []string, []map[string]any:
		return "a list"
	case map[string]any:
		return "a map"
	}
	return quote(fmt.Sprint(v))
}

// Patterns for model names and aliases, as in the registry.
var (
	modelName  = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9_.-]{0,127}$`)
	modelAlias = modelName
)

// ParseModelRef parses NAME (the newest version), NAME@ALIAS or NAME:VERSION. NAME may be Org/Name; see
// cluster.RegistryName.
func ParseModelRef(ref string) (*cluster.ModelRef, error) {
	m := &cluster.ModelRef{Reference: ref, Name: ref}
	if name, alias, ok := strings.Cut(ref, "@"); ok {
		m.Name = name
		m.Alias = alias
		if !modelAlias.MatchString(alias) {
			return nil, fmt.Errorf("model %s: %s is not a valid alias: use 1 to 128 letters, digits, _ . and -",
				quote(ref), quote(alias))
		}
	} else if name, version, ok := strings.Cut(ref, ":"); ok {
		n, err := strconv.ParseUint(version, 10, 64)
		if err != nil || n == 0 || version[0] == '+' {
			return nil, fmt.Errorf("model %s: %s is not a valid version: use a positive integer", quote(ref), quote(version))
		}
		m.Name = name
		m.Version = n
	}
	if m.Name = cluster.RegistryName(m.Name); !modelName.MatchString(m.Name) {
		return nil, fmt.Errorf("%s is not a valid model reference: use NAME, NAME@ALIAS or NAME:VERSION, "+
			"where NAME is 1 to 128 letters, digits, _ . and -, starting with a letter or digit", quote(ref))
	}
	return m, nil
}

// ServingPort returns the label of the port on which gateways reach a task's model.
func ServingPort(t *cluster.Task) string {
	if t.Server != nil {
		return t.Server.Port
	}
	var config struct{ Port string }
	if json.Unmarshal(t.Config, &config) != nil || config.Port == "" {
		return defaultServingPort
	}
	return config.Port
}

// servingPorts ensures that each task with a model has its own port. If the default port is needed but not
// declared, it is added as a dynamic port.
func (c *checker) servingPorts(g *cluster.TaskGroup, path string) {
	user := map[string]string{}
	for _, t := range g.Tasks {
		if t.Server == nil && (t.Driver != DriverONNX || t.Config == nil || t.RunsBatch()) {
			continue
		}
		label := ServingPort(t)
		if g.HasPort(t, label) && !g.HasPort(nil, label) {
			continue // the task's own port
		}
		at := join(path, "task."+t.Name+".config.port")
		if t.Server != nil {
			at = join(path, "task."+t.Name+".meta.rx_model_port")
		}
		if other, taken := user[label]; taken {
			c.errorf(at, "tasks %s and %s would both listen on port %s; use a different port for one of them",
				quote(other), quote(t.Name), quote(label))
		}
		user[label] = t.Name
		labels := g.PortLabels(t)
		if slices.Contains(labels, label) {
			continue
		}
		if label != defaultServingPort {
			c.errorf(at, "the group's network has no port %s%s", quote(label), errtext.DidYouMean(label, labels))
			continue
		}
		if len(g.Networks) == 0 {
			g.Networks = []*cluster.NetworkResource{{Mode: "host"}}
		}
		n := g.Networks[0]
		n.DynamicPorts = append(n.DynamicPorts, cluster.Port{Label: label, HostNetwork: cluster.DefaultHostNetwork})
	}
}
