package people

import (
	"testing"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

func TestTeamLimits(t *testing.T) {
	l := newLab(t)
	l.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "old"}}})
	limits := apitype.TeamLimits{
		MaxGPUs: new(int64(3)), CPU: new(int64(4000)), MemoryMiB: new(int64(512)),
		DefaultTime: new(time.Minute), MaxTime: new(time.Hour), MaxIdle: new(time.Second),
	}
	l.equal("quota of a capped team", l.changeTeam("old", apitype.TeamRequest{TeamLimits: limits}).GPUs, limits.MaxGPUs)
	l.equal("maximum priority", l.snap().Namespace(nil, "old").MaxPriority(), 50)

	for name, r := range map[string]apitype.TeamRequest{
		"unknown flag":              {Unset: []string{"disk"}},
		"cap without a quota":       {Unset: []string{"gpus"}},
		"default above the maximum": {TeamLimits: apitype.TeamLimits{DefaultTime: new(2 * time.Hour)}},
		"no CPU":                    {TeamLimits: apitype.TeamLimits{CPU: new(int64(0))}},
	} {
		l.equal(name, cluster.CodeOf(errorOf(l.AddTeam(t.Context(), "old", r))), cluster.CodeInvalid)
	}
	l.equal("kept limits", l.changeTeam("old", apitype.TeamRequest{}).TeamLimits, limits)

	all := []string{"gpus", "max-gpus", "cpu", "memory", "default-time", "max-time", "max-idle"}
	l.equal("unset", l.changeTeam("old", apitype.TeamRequest{Unset: all}), apitype.Team{Name: "old", ClosedNetwork: true})
}

func TestQuotaAboveTheCap(t *testing.T) {
	l := newLab(t)
	l.changeTeam("capped", apitype.TeamRequest{TeamLimits: apitype.TeamLimits{MaxGPUs: new(int64(2))}})
	l.equal("warnings", l.changeTeam("capped", apitype.TeamRequest{GPUs: new(int64(3))}).Warnings,
		[]string{"the GPU quota is 3, but the team can hold only 2: raise --max-gpus"})
}
