package cluster

import (
	"encoding/json"
	"slices"
	"strconv"
)

// AttrFeatureLevel is the node attribute in which an agent reports its feature level. An agent at level n supports the
// first n entries of the features list. Agents that predate feature levels omit the attribute.
const AttrFeatureLevel = "rx.abilities"

// FeatureLevel identifies a job feature that older agents would silently ignore. A group that needs the feature is
// never placed on a node with such an agent. Levels start at 1.
type FeatureLevel int

// FeatureModelDirectories is the level at which agents fetch, verify and serve models with a ModelManifest.
const FeatureModelDirectories FeatureLevel = 3

// FeatureHostVolumes is the level at which agents create and mount host volumes.
const FeatureHostVolumes FeatureLevel = 7

// FeatureServiceOptions is the level at which agents register services in Consul. They also report the health of
// replacement allocations, which node drains wait for.
const FeatureServiceOptions FeatureLevel = 12

// features lists all features in level order. When you add a feature to the agent, append it here. Never remove an
// entry, because a feature's position is its level. Operators see a feature's name when a node is filtered out for
// lacking the feature.
var features = []struct {
	name     string // as written in a job
	required func(*TaskGroup) bool
}{
	{
		"stop_on_client_after", func(g *TaskGroup) bool {
			return g.Disconnect != nil && g.Disconnect.StopOnClientAfter != nil
		},
	},
	{
		"a model's configuration in config", func(g *TaskGroup) bool {
			return slices.ContainsFunc(g.Tasks, (*Task).configuresModel)
		},
	},
	FeatureModelDirectories - 1: {"model directories", func(g *TaskGroup) bool {
		return slices.ContainsFunc(g.Tasks, func(t *Task) bool { return t.Model != nil && t.Model.Manifest })
	}},
	{"cores", (*TaskGroup).requestsCores},
	{"max_body_bytes in config", func(g *TaskGroup) bool { return slices.ContainsFunc(g.Tasks, (*Task).limitsBodySize) }},
	{"several GPUs for a model", func(g *TaskGroup) bool {
		return slices.ContainsFunc(g.Tasks, func(t *Task) bool { return t.Model != nil && t.GPUs() > 1 })
	}},
	FeatureHostVolumes - 1: {"host volumes", func(g *TaskGroup) bool { return len(g.Volumes) > 0 }},
	{"port options (to, host_network, ignore_collision) or task-level ports", (*TaskGroup).usesPortOptions},
	{"special characters in env names", func(g *TaskGroup) bool {
		return slices.ContainsFunc(g.Tasks, (*Task).hasSpecialEnvName)
	}},
	{"a group without a main task", func(g *TaskGroup) bool { return len(g.Tasks) > 0 && !g.HasMainTask() }},
	{"sticky or migrate in ephemeral_disk", (*TaskGroup).StickyDisk},
	FeatureServiceOptions - 1: {"Consul services or newer service and check options", (*TaskGroup).usesServiceOptions},
	// The level "identity" has replaced the next one.
	{"opaque task tokens", func(*TaskGroup) bool { return false }},
	{"vault, secret or template", (*TaskGroup).usesLiveData},
	{"identity", (*TaskGroup).declaresIdentities},
	{"network modes, dns or connect", (*TaskGroup).usesNetworkOptions},
	{"artifact archives, git, S3 or options", (*TaskGroup).usesArtifactOptions},
	{"newer options of exec and raw_exec", (*TaskGroup).usesProcessOptions},
	{"CSI plugins and volumes", (*TaskGroup).usesCSI},
	{"numa or secrets in resources", (*TaskGroup).usesNUMAOrSecrets},
}

func (a FeatureLevel) String() string { return features[a-1].name }

// CurrentFeatureLevel returns the value of AttrFeatureLevel for an agent of this version.
func CurrentFeatureLevel() string { return strconv.Itoa(len(features)) }

// RequiredFeatures returns the features that the group needs.
func (g *TaskGroup) RequiredFeatures() (required []FeatureLevel) {
	for i, a := range features {
		if a.required(g) {
			required = append(required, FeatureLevel(i+1))
		}
	}
	return required
}

// Supports reports whether the node's agent supports a feature.
func (n *Node) Supports(a FeatureLevel) bool {
	level, err := strconv.Atoi(n.Attributes[AttrFeatureLevel])
	return err == nil && level >= int(a)
}

// hasSpecialEnvName reports whether the task sets an environment variable with special characters in its name. Older
// agents would rename such a variable.
func (t *Task) hasSpecialEnvName() bool {
	if t == nil {
		return false
	}
	for name := range t.Env {
		if name != PlainEnvName(name) {
			return true
		}
	}
	return false
}

// configuresModel reports whether the task serves a model and sets any config key other than the basic ones below.
func (t *Task) configuresModel() bool {
	keys := t.servingConfig()
	for _, own := range []string{"model", "port", "threads", "max_body_bytes"} {
		delete(keys, own)
	}
	return len(keys) > 0
}

// limitsBodySize reports whether the task serves a model and its config limits the request size.
func (t *Task) limitsBodySize() bool { return t.servingConfig()["max_body_bytes"] != nil }

// servingConfig returns the config of a task that serves a model, or nil.
func (t *Task) servingConfig() (keys map[string]json.RawMessage) {
	if t.Model == nil || json.Unmarshal(t.Config, &keys) != nil {
		return nil
	}
	return keys
}
