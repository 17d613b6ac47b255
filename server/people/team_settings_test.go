package people

import (
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func (l *lab) changeTeam(name string, r apitype.TeamRequest) apitype.Team {
	team, err := l.AddTeam(l.Context(), name, r)
	rxtest.Must(l, err)
	return team
}

func (l *lab) wantWarning(team apitype.Team, want string) {
	l.Helper()
	if !strings.Contains(strings.Join(team.Warnings, "\n"), want) {
		l.Errorf("got the warnings %q, want one with %q", team.Warnings, want)
	}
}

func TestCloseAnOlderTeam(t *testing.T) {
	l := newLab(t)
	l.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "red"}}})
	network := &cluster.NetworkResource{Mode: cluster.NetworkHost, ReservedPorts: []cluster.Port{{Label: "p", Value: 81}}}
	web := &cluster.Job{ID: "web", Namespace: "red", Type: cluster.JobTypeService, TaskGroups: []*cluster.TaskGroup{
		{Name: "g", Count: 1, Networks: []*cluster.NetworkResource{network}},
	}}
	l.must(&state.RegisterJob{Job: web, EvalID: "e"})

	team := l.changeTeam("red", apitype.TeamRequest{GPUs: new(int64(1))})
	l.equal("closed by a new quota", team.ClosedNetwork, false)
	l.wantWarning(Teams(l.snap())[1], "`rxvision team add red --closed-network`")

	team = l.changeTeam("red", apitype.TeamRequest{ClosedNetwork: new(true)})
	l.wantWarning(team, "`rxvision team add red --static-ports 81`")
	l.equal("warnings in the list", len(Teams(l.snap())[1].Warnings), 0)

	team = l.changeTeam("red", apitype.TeamRequest{StaticPorts: new("80-81")})
	l.equal("team", team, apitype.Team{Name: "red", GPUs: new(int64(1)), ClosedNetwork: true, StaticPorts: "80-81"})
	l.must(&state.RegisterJob{Job: web}) // as a revert does
}

func TestGrants(t *testing.T) {
	l := newLab(t)
	l.equal("new team", l.changeTeam("new", apitype.TeamRequest{}), apitype.Team{Name: "new", ClosedNetwork: true})
	l.wantWarning(l.changeTeam("new", apitype.TeamRequest{HostNetwork: new(true)}), "all teams can reach it")
	closedAgain := l.changeTeam("new", apitype.TeamRequest{ClosedNetwork: new(true)})
	l.equal("grant after closing again", closedAgain.HostNetwork, true)
	l.equal("withdrawn grant", l.changeTeam("new", apitype.TeamRequest{HostNetwork: new(false)}).HostNetwork, false)

	open := apitype.Team{Name: "new", HostNetwork: true}
	l.equal("opened team", l.changeTeam("new", apitype.TeamRequest{ClosedNetwork: new(false)}), open)
	l.equal("opened team, later", l.changeTeam("new", apitype.TeamRequest{}), open)

	before := l.index
	_, err := l.AddTeam(t.Context(), "red", apitype.TeamRequest{GPUs: new(int64(9)), StaticPorts: new("http")})
	l.equal("code for a bad port", cluster.CodeOf(err), cluster.CodeInvalid)
	l.equal("log index", l.index, before)
}

func TestTeamUnderDevWithoutRoot(t *testing.T) {
	l := newLab(t)
	l.SingleUser = true
	l.equal("team", l.changeTeam("new", apitype.TeamRequest{}), apitype.Team{Name: "new", HostNetwork: true})
}
