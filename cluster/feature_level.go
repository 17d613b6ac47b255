package cluster

import (
	"encoding/json"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster/internal/sorted"
)

// AttrFeatureLevel is the node attribute in which an agent reports its feature level. An agent supports all features up
// to and including that level.
const AttrFeatureLevel = "rx.abilities"

// FeatureLevel identifies a job feature that older agents would silently ignore. A group that needs the feature is
// never placed on a node with such an agent.
type FeatureLevel int

const (
	// MinFeatureLevel is the level of release 0.1.0. Servers reject agents below it, so no job has to ask for it.
	MinFeatureLevel FeatureLevel = 6

	// FeatureHostVolumes is the level at which agents create and mount host volumes.
	FeatureHostVolumes FeatureLevel = 7

	// FeatureServiceOptions is the level at which agents register services in Consul. They also report the health of
	// replacement allocations, which node drains wait for.
	FeatureServiceOptions FeatureLevel = 12
)

// features lists the features above MinFeatureLevel in order. When you add a feature to the agent, append it with the
// next level. Never renumber an entry, because running agents report these numbers.
var features = []struct {
	level    FeatureLevel
	name     string // shown to operators when a node is filtered out
	required func(*TaskGroup) bool
}{
	{FeatureHostVolumes, "host volumes", func(g *TaskGroup) bool { return len(g.Volumes) > 0 }},
	{8, "port options (to, host_network, ignore_collision) or task-level ports", (*TaskGroup).usesPortOptions},
	{9, "special characters in env names", func(g *TaskGroup) bool { return g.anyTask((*Task).hasSpecialEnvName) }},
	{10, "a group without a main task", func(g *TaskGroup) bool { return len(g.Tasks) > 0 && !g.HasMainTask() }},
	{11, "sticky or migrate in ephemeral_disk", (*TaskGroup).StickyDisk},
	{FeatureServiceOptions, "Consul services or newer service and check options", (*TaskGroup).usesServiceOptions},
	// No job needs level 13, which level 15 has replaced.
	{14, "vault, secret or template", (*TaskGroup).usesLiveData},
	{15, "identity", (*TaskGroup).declaresIdentities},
	{16, "network modes, dns or connect", (*TaskGroup).usesNetworkOptions},
	{17, "artifact archives, git, S3 or options", func(g *TaskGroup) bool {
		return g.anyTask((*Task).usesArtifactOptions)
	}},
	{18, "newer options of exec and raw_exec", func(g *TaskGroup) bool { return g.anyTask((*Task).usesProcessOptions) }},
	{19, "CSI plugins and volumes", (*TaskGroup).usesCSI},
	{20, "numa or secrets in resources", func(g *TaskGroup) bool { return g.anyTask((*Task).usesNUMAOrSecrets) }},
	// No job needs level 21, which level 26 has replaced.
	{22, "escapes or expressions in config", func(g *TaskGroup) bool { return g.anyTask((*Task).usesExpressions) }},
	{23, "ranks of a gang, or shm_size in exec", func(g *TaskGroup) bool {
		return g.Gang != nil && g.HasPort(nil, GangPort) || g.anyTask((*Task).sizesExecShm)
	}},
	{24, "features in config", (*TaskGroup).ReadsFeatures},
	{25, "rx_model", (*TaskGroup).RunsModelServer},
	{26, "rx_checkpoint", func(g *TaskGroup) bool { return g.Checkpoints != nil }},
	{27, "rx_model_protocol http", func(g *TaskGroup) bool {
		return g.anyTask(func(t *Task) bool { return t.Server != nil && t.Server.Protocol == ProtocolHTTP })
	}},
	{28, "rx_code, rx_data, rx_resume, rx_stuck_after or rx_max_gpu_idle", func(g *TaskGroup) bool {
		return g.Workspace != nil || g.Watchdog != nil
	}},
	{29, "batch in config", func(g *TaskGroup) bool { return g.anyTask((*Task).RunsBatch) }},
	{30, "rx_worker", func(g *TaskGroup) bool { return g.anyTask((*Task).StartsWorkers) }},
}

// String returns the name of the feature.
func (l FeatureLevel) String() string {
	for _, f := range features {
		if f.level == l {
			return f.name
		}
	}
	return "feature level " + strconv.Itoa(int(l))
}

// CurrentFeatureLevel returns the value of AttrFeatureLevel for an agent of this version.
func CurrentFeatureLevel() string { return strconv.Itoa(int(features[len(features)-1].level)) }

// RequiredFeatures returns the features above MinFeatureLevel that the group needs.
func (g *TaskGroup) RequiredFeatures() (required []FeatureLevel) {
	for _, f := range features {
		if f.required(g) {
			required = append(required, f.level)
		}
	}
	return required
}

// Supports reports whether the node's agent supports a feature.
func (n *Node) Supports(feature FeatureLevel) bool {
	level, err := strconv.Atoi(n.Attributes[AttrFeatureLevel])
	return err == nil && level >= int(feature)
}

// anyTask reports whether a task of the group satisfies match. It skips nil tasks.
func (g *TaskGroup) anyTask(match func(*Task) bool) bool {
	return slices.ContainsFunc(g.Tasks, func(t *Task) bool { return t != nil && match(t) })
}

// usesPortOptions reports whether any port belongs to a task, sets To or IgnoreCollision, or uses a host network other
// than the default.
func (g *TaskGroup) usesPortOptions() bool {
	for task, p := range g.Ports() {
		if task != "" || p.To > 0 || p.IgnoreCollision || !p.OnDefaultNetwork() {
			return true
		}
	}
	return false
}

// hasSpecialEnvName reports whether the task sets an environment variable with special characters in its name. Older
// agents would rename such a variable.
func (t *Task) hasSpecialEnvName() bool {
	for name := range t.Env {
		if name != PlainEnvName(name) {
			return true
		}
	}
	return false
}

// usesServiceOptions reports whether the group's services need FeatureServiceOptions. Agents below that level support
// only the built-in registry. They run only HTTP and TCP checks, against host addresses that contain no variables.
func (g *TaskGroup) usesServiceOptions() bool {
	return g.UsesConsul() || slices.ContainsFunc(g.AllServices(), func(s *Service) bool {
		newAddress := s.AddressMode == AddressModeDriver || strings.Contains(s.Address+s.PortLabel, "${")
		return newAddress || slices.ContainsFunc(s.Checks, (*ServiceCheck).usesOptions)
	})
}

// usesOptions reports whether the check needs FeatureServiceOptions.
func (c *ServiceCheck) usesOptions() bool {
	switch {
	case c.Type == CheckGRPC, c.Type == CheckScript, c.AddressMode != "",
		c.Type == CheckHTTP && !strings.HasPrefix(c.Path, "/"),
		max(c.SuccessBeforePassing, c.FailuresBeforeWarning, c.FailuresBeforeCritical) > 0,
		c.CheckRestart != nil && (c.CheckRestart.IgnoreWarnings || c.TaskName == ""):
		return true
	}
	texts := []string{c.Protocol, c.Method, c.Path, c.Body, c.PortLabel, c.TLSServerName}
	for _, name := range sorted.Keys(c.Header) {
		texts = append(texts, c.Header[name]...)
	}
	return strings.Contains(strings.Join(texts, " "), "${")
}

// usesLiveData reports whether the group needs an agent that reads from Vault, Consul and variables.
func (g *TaskGroup) usesLiveData() bool {
	return g.UsesVault() || g.anyTask(func(t *Task) bool {
		return len(t.Secrets) > 0 || slices.ContainsFunc(t.Templates, (*Template).usesOptions)
	})
}

// usesOptions reports whether the template sets a field that release 0.1.0 lacks.
func (t *Template) usesOptions() bool {
	if t == nil {
		return false
	}
	setsTiming := t.Splay != nil || t.Wait != nil || t.Once
	setsOwner := t.Uid != nil || t.Gid != nil
	return setsTiming || setsOwner || t.ErrMissingKey || t.ChangeScript != nil
}

// declaresIdentities reports whether a task or service of the group has an identity block.
func (g *TaskGroup) declaresIdentities() bool {
	return g.anyTask(func(t *Task) bool { return len(t.DeclaredIdentities()) > 0 }) ||
		slices.ContainsFunc(g.AllServices(), func(s *Service) bool { return s != nil && s.Identity != nil })
}

// usesNetworkOptions reports whether the group needs an agent that knows network namespaces, DNS settings and the
// service mesh.
func (g *TaskGroup) usesNetworkOptions() bool {
	n := g.Network()
	hasSettings := n.DNS != nil || n.CNI != nil || n.Hostname != ""
	return n.Private() || hasSettings || slices.ContainsFunc(g.AllServices(), (*Service).usesNetworkOptions)
}

func (s *Service) usesNetworkOptions() bool {
	return s.Connect != nil || IsAllocAddressMode(s.AddressMode) ||
		slices.ContainsFunc(s.Checks, func(c *ServiceCheck) bool { return c.Expose || IsAllocAddressMode(c.AddressMode) })
}

var (
	// plainSource matches the sources that every agent can fetch: a file or an HTTP URL, without a query.
	plainSource = regexp.MustCompile(`^(https?://|file://|/|\$\{)[^?]*$`)
	archiveName = regexp.MustCompile(`\.(tar|tgz|tbz2|txz|tzst|zip|gz|bz2|xz|zst)$`)
)

// usesArtifactOptions reports whether the task has an artifact that is not a plain file.
func (t *Task) usesArtifactOptions() bool {
	return slices.ContainsFunc(t.Artifacts, func(a *Artifact) bool { return a != nil && !a.plainFile() })
}

// plainFile reports whether the artifact is a single file that is stored as it is, with at most a SHA-256 checksum.
func (a *Artifact) plainFile() bool {
	if !plainSource.MatchString(a.GetterSource) || a.GetterMode == "dir" || a.GetterInsecure || a.Chown {
		return false
	}

	for name, value := range a.GetterOptions {
		switch {
		case name == "checksum" && strings.HasPrefix(value, "sha256:"):
		case name == "archive" && value == "false":
		default:
			return false
		}
	}

	// An archive is recognized by its name, and is unpacked unless the job turns that off.
	return !archiveName.MatchString(a.GetterSource) || a.GetterOptions["archive"] == "false"
}

// usesProcessOptions reports whether an exec or raw_exec task sets a config key that release 0.1.0 lacks.
func (t *Task) usesProcessOptions() bool {
	if t.Driver != "exec" && t.Driver != "raw_exec" {
		return false
	}

	var config map[string]json.RawMessage
	if json.Unmarshal(t.Config, &config) != nil {
		return false
	}
	for key := range config {
		if key != "command" && key != "args" && key != "work_dir" {
			return true
		}
	}
	return false
}

// sizesExecShm reports whether an exec task sets the size of /dev/shm.
func (t *Task) sizesExecShm() bool {
	var config map[string]json.RawMessage
	return t.Driver == "exec" && json.Unmarshal(t.Config, &config) == nil && config["shm_size"] != nil
}

// usesCSI reports whether the group runs a CSI plugin or requests a CSI volume.
func (g *TaskGroup) usesCSI() bool {
	return g.anyTask(func(t *Task) bool { return t.CSIPluginConfig != nil }) ||
		slices.ContainsFunc(g.VolumeRequests(), (*VolumeRequest).IsCSI)
}

// usesNUMAOrSecrets reports whether the task has a numa block or sets the size of its secrets directory.
func (t *Task) usesNUMAOrSecrets() bool {
	r := t.Resources
	return r != nil && (r.NUMA != nil || r.SecretsMB > 0)
}

// expression matches the start of everything in a config block that an agent must evaluate as HCL: an escape, a
// directive, or an interpolation that is not a plain name.
var expression = regexp.MustCompile(`\$\$\{|%\{|\$\{([^a-zA-Z_]|node\.(attr|meta)\.|[\w.-]+[^\w.}-])`)

// usesExpressions reports whether the task's config needs more than the replacement of variables.
func (t *Task) usesExpressions() bool { return t.Driver != "onnx" && expression.Match(t.Config) }
