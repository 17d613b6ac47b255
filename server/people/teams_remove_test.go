package people

import (
	"fmt"
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func (l *lab) addGreen() error {
	return errorOf(l.AddTeam(l.Context(), "green", apitype.TeamRequest{GPUs: new(int64(1))}))
}

func TestRemoveTeamNamesWhatIsLeft(t *testing.T) {
	l := newLab(t)
	l.must(&state.RegisterJob{Job: &cluster.Job{
		Namespace: "red", ID: "web", Type: cluster.JobTypeService, Priority: 50,
		TaskGroups: []*cluster.TaskGroup{{Name: "g", Count: 1, Tasks: []*cluster.Task{{Name: "t"}}}},
	}})
	guests := &cluster.ACLPolicy{Name: "guests", Rules: `namespace "red" { policy = "read" }`}
	l.must(&state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{guests}})

	before := l.index
	for _, want := range []string{
		"unfinished jobs: web", "job stop --namespace red NAME", "models: red-m", "policies: guests",
	} {
		l.refused(l.RemoveTeam(t.Context(), "red", false), want)
	}
	l.equal("log index", l.index, before)
}

func TestLaterTeamInheritsNoMembers(t *testing.T) {
	for step := range 4 {
		t.Run(fmt.Sprint("after a failure in step ", step), func(t *testing.T) {
			l := newLab(t)
			rxtest.Must(t, l.addGreen())
			l.add("ann", apitype.PersonRequest{Team: "green"})
			l.add("eve", apitype.PersonRequest{Team: "green"})

			l.refused(l.otherServer(step, loseLeader).RemoveTeam(t.Context(), "green", false), "no leader")
			rxtest.Must(t, l.RemoveTeam(t.Context(), "green", false))
			l.equal("the namespace exists", l.snap().Namespace(nil, "green") != nil, false)
			l.equal("the quota exists", l.snap().Quota(nil, "green") != nil, false)

			rxtest.Must(t, l.addGreen())
			l.equal("Ann's roles", rolesOf(l.snap(), l.token("ann")), map[string]string{"red": "member"})
			l.equal("Eve has a token", l.token("eve") != nil, false)
		})
	}
}

func TestRetiredNameIsRefused(t *testing.T) {
	l := newLab(t)
	rxtest.Must(t, l.addGreen())
	rxtest.Must(t, l.RemoveTeam(t.Context(), "green", true))
	l.refused(l.addGreen(), "data of an earlier team green")
}
