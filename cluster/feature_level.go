package cluster

import (
	"slices"
	"strconv"
)

// AttrFeatureLevel is the node attribute in which an agent reports its feature level. An agent supports all features up
// to and including that level.
const AttrFeatureLevel = "rx.abilities"

// FeatureLevel identifies a job feature that older agents would silently ignore. A group that needs the feature is
// never placed on a node with such an agent.
type FeatureLevel int

// MinFeatureLevel is the level of release 0.2.0. Servers reject agents below it, so no job has to ask for it.
const MinFeatureLevel FeatureLevel = 25

// features lists the features above MinFeatureLevel in order. When you add a feature to the agent, append it with the
// next level. Never renumber an entry, because running agents report these numbers.
var features = []struct {
	level    FeatureLevel
	name     string // shown to operators when a node is filtered out
	required func(*TaskGroup) bool
}{
	{26, MetaCheckpoint, func(g *TaskGroup) bool { return g.Checkpoints != nil }},
	{27, "rx_model_protocol http", func(g *TaskGroup) bool {
		return g.anyTask(func(t *Task) bool { return t.Server != nil && t.Server.Protocol == ProtocolHTTP })
	}},
	{28, "rx_code, rx_data, rx_resume, rx_stuck_after or rx_max_gpu_idle", func(g *TaskGroup) bool {
		return g.Workspace != nil || g.Watchdog != nil
	}},
	{29, "batch in config", func(g *TaskGroup) bool { return g.anyTask((*Task).RunsBatch) }},
	{30, MetaWorker, func(g *TaskGroup) bool { return g.anyTask((*Task).StartsWorkers) }},
	{31, "rx_scratch or rx_resume_args", (*TaskGroup).TunesRestore},
	{32, "a path in " + MetaData, (*TaskGroup).SelectsData},
	{33, "evaluations of this release", func(g *TaskGroup) bool {
		return g.anyTask(func(t *Task) bool { return t.StartsWorkers() && t.Meta[ListsInputsKey] != "" })
	}},
	{34, "rx_links or a nested folder in rx_data", (*TaskGroup).PlacesFolders},
	{35, "rx_python_* or this kind of file in rx_python", (*TaskGroup).TunesPython},
	{36, "rx_model_program or rx_python_lock", (*TaskGroup).usesPrograms},
	{FeatureAssignedNetwork, "a private network that the job does not name", func(*TaskGroup) bool { return false }},
}

// FeatureAssignedNetwork is required where Namespace.AsPlaced changes a group, which the group alone does not show.
const FeatureAssignedNetwork FeatureLevel = 37

// ListsInputsKey is in the meta block of a task whose workers must know the flag --batch-list.
const ListsInputsKey = "worker_lists_inputs"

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
