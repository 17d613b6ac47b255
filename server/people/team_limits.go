package people

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// limitKeys maps the flags of a team's limits to its meta keys. The other limits are in its quota.
var limitKeys = map[string]string{
	"max-gpus":     cluster.MetaMaxGPUs,
	"default-time": cluster.MetaDefaultRunTime,
	"max-time":     cluster.MetaMaxRunTime,
	"max-idle":     cluster.MetaMaxGPUIdle,
}

// checkLimits returns an error for limits that no team can have.
func checkLimits(r apitype.TeamRequest) error {
	values := map[string]*int64{
		"gpus": r.GPUs, "max-gpus": r.MaxGPUs, "cpu": r.CPU, "memory": r.MemoryMiB,
		"default-time": (*int64)(r.DefaultTime), "max-time": (*int64)(r.MaxTime), "max-idle": (*int64)(r.MaxIdle),
	}
	flags := slices.Sorted(maps.Keys(values))
	for _, flag := range r.Unset {
		if !slices.Contains(flags, flag) {
			return invalid("--unset %.40q: use one of %s", flag, strings.Join(flags, ", "))
		}
	}

	for _, flag := range flags {
		value := values[flag]
		if value == nil {
			continue
		}
		switch countsGPUs := strings.HasSuffix(flag, "gpus"); {
		case slices.Contains(r.Unset, flag):
			return invalid("--%s and --unset %[1]s contradict each other: use one", flag)
		case countsGPUs && *value < 0:
			return invalid("a team cannot have %d GPUs: use 0 or more", *value)
		case !countsGPUs && *value <= 0:
			return invalid("--%s must be more than 0: to remove the limit, use --unset %[1]s", flag)
		}
	}
	return nil
}

// setLimits changes the limits that a team's namespace holds.
func setLimits(n *cluster.Namespace, r apitype.TeamRequest) error {
	for _, flag := range r.Unset {
		delete(n.Meta, limitKeys[flag])
	}
	if r.MaxGPUs != nil {
		n.Meta[cluster.MetaMaxGPUs] = strconv.FormatInt(*r.MaxGPUs, 10)
	}
	for key, limit := range map[string]*time.Duration{
		cluster.MetaDefaultRunTime: r.DefaultTime, cluster.MetaMaxRunTime: r.MaxTime, cluster.MetaMaxGPUIdle: r.MaxIdle,
	} {
		if limit != nil {
			n.Meta[key] = limit.String()
		}
	}

	if most, capped := n.MaxGPUs(); capped && slices.Contains(r.Unset, "gpus") {
		return invalid("team %s has --max-gpus %d, which needs a GPU quota: use --unset gpus,max-gpus", n.Name, most)
	}
	if most := n.MaxRunTime(); most > 0 && n.DefaultRunTime() > most {
		return invalid("--default-time %s exceeds --max-time %s: change one of them", n.DefaultRunTime(), most)
	}
	return nil
}

// limitsOf returns the limits that a team's namespace holds.
func limitsOf(n *cluster.Namespace) apitype.TeamLimits {
	ifSet := func(limit time.Duration) *time.Duration {
		if limit == 0 {
			return nil
		}
		return &limit
	}
	limits := apitype.TeamLimits{
		DefaultTime: ifSet(n.DefaultRunTime()), MaxTime: ifSet(n.MaxRunTime()), MaxIdle: ifSet(n.MaxGPUIdle()),
	}
	if most, capped := n.MaxGPUs(); capped {
		limits.MaxGPUs = &most
	}
	return limits
}

func unsetsQuota(r apitype.TeamRequest) bool {
	return slices.ContainsFunc(r.Unset, func(flag string) bool { return limitKeys[flag] == "" })
}

// setQuota changes the limits that a team's quota holds.
func setQuota(limit *cluster.QuotaLimit, r apitype.TeamRequest) {
	if r.GPUs != nil || slices.Contains(r.Unset, "gpus") {
		limit.Devices = slices.DeleteFunc(limit.Devices, limitsGPUs)
	}
	if r.GPUs != nil {
		limit.Devices = append(limit.Devices, &cluster.QuotaDevice{Name: gpuDevice, Count: *r.GPUs})
	}

	limit.CPU = cmp.Or(r.CPU, limit.CPU)
	if slices.Contains(r.Unset, "cpu") {
		limit.CPU = nil
	}
	limit.MemoryMB = cmp.Or(r.MemoryMiB, limit.MemoryMB)
	if slices.Contains(r.Unset, "memory") {
		limit.MemoryMB = nil
	}
}

// capWarning warns if a team's cap keeps it from using its quota.
func capWarning(team apitype.Team) []string {
	hasBoth := team.GPUs != nil && team.MaxGPUs != nil
	if !hasBoth || *team.GPUs <= *team.MaxGPUs {
		return nil
	}
	return []string{fmt.Sprintf("the GPU quota is %d, but the team can hold only %d: raise --max-gpus",
		*team.GPUs, *team.MaxGPUs)}
}

// overbookingWarning warns if the teams' quotas exceed the healthy GPUs, unless no node has joined yet.
func overbookingWarning(snap *state.Snapshot) []string {
	var promised, healthy int64
	for _, team := range Teams(snap) {
		if quota, _ := snap.GPULimits(team.Name); quota != nil {
			promised += *quota
		}
	}
	nodes := snap.Nodes(nil, "")
	for _, n := range nodes {
		healthy += healthyGPUs(n)
	}

	if promised <= healthy || len(nodes) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("the teams' GPU quotas add up to %d, but the number of healthy GPUs is %d, "+
		"so the guarantees shrink in proportion: lower a quota, or add GPUs", promised, healthy)}
}

func healthyGPUs(n *cluster.Node) (count int64) {
	if !n.Ready() || n.NodeResources == nil {
		return 0
	}
	for _, d := range n.NodeResources.Devices {
		for _, instance := range d.Instances {
			if cluster.IsGPU(d.Type) && instance.Available() {
				count++
			}
		}
	}
	return count
}
