package jobspec

import (
	"cmp"
	"maps"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
)

// Job limits.
const (
	MaxGroups    = 256
	MaxTasks     = 64                   // per group
	MaxCount     = cluster.MaxJobAllocs // allocations per group and per job
	MaxPorts     = 256                  // per group
	MaxLogFiles  = 1000
	MaxLogFileMB = 10_240
	maxName      = 128 // bytes in a group or task name; names are used as directory names
	maxJobID     = 512
	maxDevices   = 1024 // per device request
	maxDeviceMiB = 1 << 24
	// maxAmount limits the MHz or MB that a task or group may request, so that sums over all jobs cannot overflow.
	maxAmount = 1 << 30
	maxCores  = 1 << 15 // per task
)

var (
	namespaceName = regexp.MustCompile(`^[a-zA-Z0-9-]{1,128}$`)
	poolName      = regexp.MustCompile(`^[a-zA-Z0-9_-]{1,128}$`)
	fileMode      = regexp.MustCompile(`^0*[0-7]{0,3}$`)
)

func (c *checker) oneOf(value, path string, allowed ...string) {
	if !slices.Contains(allowed, value) {
		c.errorf(path, "unknown value %s%s%s", quote(value), errtext.DidYouMean(value, allowed), known(allowed))
	}
}

func (c *checker) notNegative(d time.Duration, path string) {
	if d < 0 {
		c.errorf(path, "is %v; it must not be negative", d)
	}
}

// hasControl reports whether s contains control characters such as NUL, newline or ESC. They would garble terminals,
// logs and tables.
func hasControl(s string) bool { return strings.ContainsFunc(s, unicode.IsControl) }

func (c *checker) jobNames(j *cluster.Job) {
	switch {
	case j.ID == "":
		c.errorf("id", "is missing")
	case len(j.ID) > maxJobID:
		c.errorf("id", "is %d bytes long; at most %d are allowed", len(j.ID), maxJobID)
	case strings.ContainsAny(j.ID, " \x00"): // as in Nomad, other control characters are allowed; see cluster.Printable
		c.errorf("id", "%s must not contain spaces or null characters", quote(j.ID))
	}
	switch {
	case j.Name == "":
		c.errorf("name", "is missing")
	case len(j.Name) > maxJobID:
		c.errorf("name", "is %d bytes long; at most %d are allowed", len(j.Name), maxJobID)
	case strings.ContainsRune(j.Name, 0):
		c.errorf("name", "%s must not contain null characters", quote(j.Name))
	}
	if c.options.Region != "" && j.Region != c.options.Region {
		c.errorf("region", "%s does not match the local region %s", quote(j.Region), quote(c.options.Region))
	}
	if !namespaceName.MatchString(j.Namespace) {
		c.errorf("namespace", "%s is not a valid namespace name: use 1 to 128 letters, digits and -", quote(j.Namespace))
	}
	if !poolName.MatchString(j.NodePool) {
		c.errorf("node_pool", "%s is not a valid node pool name: use 1 to 128 letters, digits, - and _", quote(j.NodePool))
	}
	types := []string{cluster.JobTypeService, cluster.JobTypeBatch, cluster.JobTypeSystem, cluster.JobTypeSysBatch}
	if !slices.Contains(types, j.Type) {
		c.errorf("type", "unknown job type %s%s%s", quote(j.Type), errtext.DidYouMean(j.Type, types), known(types))
	}
	if j.Priority < 1 || j.Priority > 100 {
		c.errorf("priority", "is %d; it must be between 1 and 100", j.Priority)
	}
	for _, dc := range j.Datacenters {
		if strings.TrimSpace(dc) == "" {
			c.errorf("datacenters", "contains an empty name")
		} else if _, err := path.Match(dc, ""); err != nil {
			c.warnf("datacenters", "%s is not a valid glob pattern and matches nothing", quote(dc))
		}
	}
}

func (c *checker) groupName(name, path string, seen map[string]bool) {
	switch {
	case name == "":
		c.errorf(path, "has no name")
	case seen[name]:
		c.errorf(path, "is defined twice; group names must be unique within a job")
	case len(name) > maxName || hasControl(name):
		c.errorf(path, "a group name must be at most %d bytes long, without control characters", maxName)
	}
	seen[name] = true
}

func (c *checker) taskName(name, path string, seen map[string]bool) {
	switch {
	case name == "":
		c.errorf(path, "has no name")
	case seen[name]:
		c.errorf(path, "is defined twice; task names must be unique within a group")
	case name == "." || name == ".." || name == "alloc":
		c.errorf(path, "%s cannot be a task name: it is reserved in the allocation directory", quote(name))
	case len(name) > maxName || strings.ContainsAny(name, `/\`) || hasControl(name):
		c.errorf(path, "a task name must be at most %d bytes long, without slashes or control characters", maxName)
	}
	seen[name] = true
}

// targets lists the attributes allowed on the left side of a constraint. An entry that ends in a dot is a prefix.
var targets = []string{
	"node.unique.id", "node.unique.name", "node.datacenter", "node.class", "node.pool", "attr.", "meta.",
}

var deviceTargets = []string{"device.model", "device.vendor", "device.type", "device.ids", "device.attr."}

// constraints checks the constraint blocks of a job, group, task or device.
func (c *checker) constraints(in []*api.Constraint, path string, at cluster.Level) []*cluster.Constraint {
	var out []*cluster.Constraint
	list := nonNil(in)
	properties := 0
	for i, con := range list {
		k := &cluster.Constraint{LTarget: con.LTarget, RTarget: con.RTarget, Operand: cmp.Or(con.Operand, "=")}
		block := element(join(path, "constraint"), i, len(list))
		c.constraint(k, block, at)
		if k.Operand == api.ConstraintDistinctProperty {
			if properties++; properties == MaxSpreads+1 {
				c.errorf(join(block, "operator"), "there are more than %d %s constraints; at most %d are allowed",
					MaxSpreads, k.Operand, MaxSpreads)
			}
		}
		out = append(out, k)
	}
	return out
}

// Constraint operators, which Nomad's API calls operands. The "comparisons" list holds the operators that test a single
// node or device. The "operands" list adds distinct_hosts and distinct_property.
var (
	comparisons = []string{
		"=", "==", "is", "!=", "not", "<", "<=", ">", ">=", api.ConstraintRegex, api.ConstraintVersion,
		api.ConstraintSemver,
		api.ConstraintSetContains, api.ConstraintSetContainsAll, api.ConstraintSetContainsAny,
		api.ConstraintAttributeIsSet, api.ConstraintAttributeIsNotSet,
	}
	operands = append(slices.Clone(comparisons), api.ConstraintDistinctHosts, api.ConstraintDistinctProperty)
)

// isDistinct reports whether an operator depends on where the job's other allocations run.
func isDistinct(operand string) bool {
	return operand == api.ConstraintDistinctHosts || operand == api.ConstraintDistinctProperty
}

// versionPart matches one clause of a version constraint: an operator followed by a version.
var versionPart = regexp.MustCompile(
	`^(=|!=|>|<|>=|<=|~>)?\s*v?\d{1,18}(\.\d{1,18}){0,15}(-[0-9A-Za-z~-]+(\.[0-9A-Za-z~-]+)*)?(\+[0-9A-Za-z.~-]+)?$`)

func (c *checker) constraint(k *cluster.Constraint, path string, at cluster.Level) {
	value := join(path, "value")
	if isDistinct(k.Operand) && (at == cluster.LevelTask || at == levelDevice) {
		c.errorf(join(path, "operator"), "%s belongs in the job or a group, not in a %s", k.Operand, at)
	}
	switch k.Operand {
	case api.ConstraintDistinctHosts:
		c.target(k.LTarget, join(path, "attribute"), at)
		on, err := strconv.ParseBool(cmp.Or(k.RTarget, "true"))
		if err != nil {
			c.warnf(value, "%s is neither true nor false, and counts as true", quote(k.RTarget))
			on = true
		}
		k.RTarget = strconv.FormatBool(on)
	case api.ConstraintDistinctProperty:
		c.property(k.LTarget, path, "to group nodes by")
		n, err := strconv.Atoi(cmp.Or(k.RTarget, "1"))
		if err != nil || n < 1 || n > MaxCount {
			c.errorf(value, "%s must be an allocation count between 1 and %d", quote(k.RTarget), MaxCount)
		}
		k.RTarget = strconv.Itoa(n)
	default:
		c.target(k.LTarget, join(path, "attribute"), at)
		c.comparison(k, path, operands)
		c.memoryUnit(k, value)
	}
}

// memoryUnit rejects a comparison of device memory with a plain number, which no device can satisfy.
func (c *checker) memoryUnit(k *cluster.Constraint, path string) {
	memory := k.LTarget == "${device.attr.memory}" || k.LTarget == "${device.attr.bar1}"
	numeric := slices.Contains([]string{"=", "==", "is", "<", "<=", ">", ">="}, k.Operand)
	if _, err := strconv.ParseFloat(k.RTarget, 64); memory && numeric && err == nil {
		c.errorf(path, "%s has no unit, so it matches no device; add MiB or GiB, as in %s",
			quote(k.RTarget), quote(k.RTarget+" MiB"))
	}
}

// comparison checks a comparison's operator and both operands. If the operator is unknown, the error lists the
// allowed ones.
func (c *checker) comparison(k *cluster.Constraint, path string, allowed []string) {
	needsRight := true
	value := join(path, "value")
	if err := c.conditions.add(k); err != nil {
		c.errorf(value, "%v", err)
		return
	}

	switch k.Operand {
	case api.ConstraintRegex:
		needsRight = false
	case api.ConstraintVersion, api.ConstraintSemver:
		const example = ">= 1.2, < 2.0"
		badOperator := k.Operand == api.ConstraintSemver && strings.Contains(k.RTarget, "~>")
		for _, p := range strings.Split(k.RTarget, ",") {
			if p = strings.TrimSpace(p); badOperator || k.RTarget != "" && !versionPart.MatchString(p) {
				c.errorf(value, "%s is not a valid %s constraint; example: %q", quote(k.RTarget), k.Operand, example)
				break
			}
		}
	case api.ConstraintAttributeIsSet, api.ConstraintAttributeIsNotSet:
		needsRight = false
		if k.RTarget != "" {
			c.errorf(value, "operator %s takes no value", k.Operand)
		}
	default:
		if !slices.Contains(comparisons, k.Operand) {
			c.errorf(join(path, "operator"), "unknown operator %s%s%s",
				quote(k.Operand), errtext.DidYouMean(k.Operand, allowed), known(allowed))
			return
		}
	}
	if k.LTarget == "" {
		c.errorf(path, "has no attribute to compare")
	}
	if needsRight && k.RTarget == "" {
		c.errorf(path, "operator %s needs a value", quote(k.Operand))
	}
}

func (c *checker) target(target, path string, at cluster.Level) {
	name, ok := strings.CutPrefix(target, "${")
	if !ok {
		return // a literal
	}
	name, ok = strings.CutSuffix(name, "}")
	allowed := targets
	if at == levelDevice {
		allowed = append(slices.Clone(deviceTargets), targets...)
	}
	for _, t := range allowed {
		if ok && matchesTarget(name, t) {
			return
		}
	}
	names := make([]string, len(allowed))
	for i, t := range allowed {
		if names[i] = t; strings.HasSuffix(t, ".") {
			names[i] += "NAME"
		}
	}
	c.warnf(path, "unknown attribute %s is never set%s", quote(target), known(names))
}

func (c *checker) env(in map[string]string, path string) map[string]string {
	for _, name := range sortedKeys(in) {
		if name == "" || strings.Contains(name, "=") || hasControl(name) {
			c.errorf(join(path, name), "%s is not a valid variable name: it is empty, or contains = or a control character",
				quote(name))
		} else if strings.Contains(in[name], "\x00") {
			c.errorf(join(path, name), "must not contain a NUL character")
		}
	}
	return cloneMap(in)
}

// cloneMap copies a map. It returns nil for an empty map, so that equivalent jobs compare equal.
func cloneMap(in map[string]string) map[string]string {
	if len(in) == 0 {
		return nil
	}
	return maps.Clone(in)
}

var signals = []string{
	"SIGABRT", "SIGALRM", "SIGBUS", "SIGCONT", "SIGFPE", "SIGHUP", "SIGILL", "SIGINT", "SIGIO", "SIGKILL", "SIGPIPE",
	"SIGPROF", "SIGPWR", "SIGQUIT", "SIGSEGV", "SIGSTOP", "SIGSYS", "SIGTERM", "SIGTRAP", "SIGTSTP", "SIGTTIN",
	"SIGTTOU", "SIGUSR1", "SIGUSR2", "SIGWINCH", "SIGXCPU", "SIGXFSZ",
}

func (c *checker) signal(name, path string) string {
	upper := strings.ToUpper(name)
	if slices.Contains(signals, "SIG"+upper) {
		return "SIG" + upper
	}
	if upper != "" && !slices.Contains(signals, upper) {
		c.errorf(path, "unknown signal %s%s%s", quote(name), errtext.DidYouMean(upper, signals), known(signals))
	}
	return upper
}

// deviceForms lists the supported device names, for error messages.
var deviceForms = []string{
	"gpu", "nvidia/gpu", "nvidia/gpu/MODEL", "nvidia/gpu-milli", "nvidia/gpu-mib", "nvidia/mig-PROFILE",
}

// migDevice matches the names of Multi-Instance GPU (MIG) slices.
var migDevice = regexp.MustCompile(`^nvidia/mig-([0-9]+c\.)?[0-9]+g\.[0-9]+gb[0-9a-z.+]*(-me)?(/[^/]+)?$`)

// knownDevice reports whether name is a supported device name.
func knownDevice(name string) bool {
	device, _, _ := (&cluster.RequestedDevice{Name: cluster.CanonicalDevice(name)}).Share()
	model, hasModel := strings.CutPrefix(device, "nvidia/gpu/")
	anyGPU := device == "gpu" || device == "nvidia/gpu"
	validModel := hasModel && strings.TrimSpace(model) != "" && !strings.Contains(model, "/")
	return anyGPU || validModel || migDevice.MatchString(device)
}

// foreignDevice reports whether name could belong to one of Nomad's device plugins, such as those for USB or AMD GPUs.
func foreignDevice(name string) bool {
	device, _, _ := (&cluster.RequestedDevice{Name: name}).Share()
	vendor, _, _ := strings.Cut(name, "/")
	wellFormed := name != "" && len(name) <= maxName && !hasControl(name)
	return wellFormed && device == name && !isTypo(vendor, []string{"nvidia", "gpu"})
}

func unknownDevice(name string) string {
	return "unknown device " + quote(name) + errtext.DidYouMean(name, deviceForms) + known(deviceForms)
}

// quotaDevice validates a device name in a quota and returns an error message, or "" if the name is valid. Only
// devices that jobs can request are valid, because any other limit would have no effect. The vendor prefix is
// optional.
func quotaDevice(name string) string {
	if knownDevice(name) || !strings.Contains(name, "/") && knownDevice("nvidia/"+name) {
		return ""
	}
	return unknownDevice(name)
}

func (c *checker) device(in *api.RequestedDevice, path string) *cluster.RequestedDevice {
	d := &cluster.RequestedDevice{
		Name: in.Name, Count: or(in.Count, 1), Constraints: c.constraints(in.Constraints, path, levelDevice),
	}
	d.Affinities = c.affinities(in.Affinities, path, levelDevice)
	switch {
	case knownDevice(d.Name):
	case foreignDevice(d.Name):
		c.warnf(path, "no node has the device %s, so the group cannot be placed%s", quote(d.Name), known(deviceForms))
	default:
		c.errorf(path, "%s", unknownDevice(d.Name))
	}
	device, milli, mib := d.Share()
	count := join(path, "count")
	switch {
	case d.Count < 1 && device != d.Name:
		c.errorf(count, "is %d; a share must be at least 1", d.Count)
	case d.Count < 1, device == d.Name && d.Count > maxDevices:
		c.errorf(count, "is %d; it must be between 1 and %d", d.Count, maxDevices)
	case milli >= cluster.WholeMilli:
		c.errorf(count, "is %d thousandths of a GPU; it must be between 1 and %d; for a whole GPU, "+
			"use device \"nvidia/gpu\"", milli, cluster.WholeMilli-1)
	case mib > maxDeviceMiB:
		c.errorf(count, "is %d MiB; it must be between 1 and %d", d.Count, maxDeviceMiB)
	}
	return d
}

// checkShares checks that a single GPU can satisfy all of a task's fractional GPU requests.
func (c *checker) checkShares(devices []*cluster.RequestedDevice, path string) {
	var whole, milli, mib, model string
	for _, d := range devices {
		at := join(path, join("device", d.Name))
		device, thousandths, memory := d.Share()
		seen := &whole
		switch {
		case thousandths > 0:
			seen = &milli
		case memory > 0:
			seen = &mib
		}
		if *seen != "" && seen != &whole {
			c.errorf(at, "is a second request for a share; a task can have at most one \"nvidia/gpu-milli\" and one "+
				"\"nvidia/gpu-mib\" device, and both refer to the same GPU")
		}
		*seen = d.Name
		anyGPU := device == "gpu" || device == "nvidia/gpu"
		if name := cluster.CanonicalDevice(device); !anyGPU && seen != &whole {
			if model != "" && model != name {
				c.errorf(at, "names a different model than the task's other GPU share, but both refer to the same GPU")
			}
			model = name
		}
	}
	switch {
	case milli == "" && mib == "":
	case whole != "":
		c.errorf(path, "device %s requests whole GPUs and device %s requests a share; a task cannot have both",
			quote(whole), quote(cmp.Or(milli, mib)))
	default:
		c.warnf(path,
			"GPU shares are used for placement only; the GPU does not enforce them (see CUDA_MPS_ACTIVE_THREAD_PERCENTAGE "+
				"and RX_GPU_MIB)")
	}
}

// checkLocalPath rejects a path unless it stays within the task's directory or the allocation's shared directory. A
// relative path is resolved against base, which is itself relative to the task's directory. The node checks the path
// again after interpolation.
func (c *checker) checkLocalPath(base, dest, at string) {
	first, rest, _ := strings.Cut(strings.TrimLeft(dest, "/"), "/")
	switch {
	case first == "${NOMAD_ALLOC_DIR}", first == "alloc" && path.IsAbs(dest):
		base = "../alloc"
	case first == "${NOMAD_TASK_DIR}", first == "${NOMAD_SECRETS_DIR}":
		base = "local"
	case strings.Contains(dest, "${"):
		return
	default:
		rest = dest
	}
	clean := path.Join(base, rest) + "/"
	if !strings.HasPrefix(clean, "../") || strings.HasPrefix(clean, "../alloc/") {
		return
	}
	c.errorf(at, "%s escapes the task directory", quote(dest))
}
