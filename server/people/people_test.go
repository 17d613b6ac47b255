package people

import (
	"context"
	"fmt"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// A lab has the teams red and blue, each with the model TEAM-m. Ann and Bob are members of red.
type lab struct {
	*testing.T
	Directory
	state *state.State
	index uint64
}

func (l *lab) State() *state.State   { return l.state }
func (l *lab) snap() *state.Snapshot { return l.state.Snapshot() }

func (l *lab) Apply(_ context.Context, cmd state.Command) (state.Result, error) {
	l.index++
	state.StampOf(cmd).Time = time.Now().UnixNano()
	result, err := l.state.Apply(l.index, l.snap().EncodeCommand(cmd))
	if result.Err != nil {
		return result, result.Err
	}
	return result, err
}

func newLab(t *testing.T) *lab {
	l := &lab{T: t, state: state.NewState()}
	l.Store = l
	l.Region = "global"
	l.must(&state.RegisterServer{Server: &cluster.Server{ID: "s", RaftAddr: "s:1", Rules: state.CurrentRules}})
	for _, team := range []string{"red", "blue"} {
		_, err := l.AddTeam(t.Context(), team, apitype.TeamRequest{GPUs: new(int64(2))})
		rxtest.Must(t, err)
		l.push(team, team+"-m")
	}
	l.add("ann", apitype.PersonRequest{Team: "red"})
	l.add("bob", apitype.PersonRequest{Team: "red"})
	return l
}

func (l *lab) must(cmd state.Command) { rxtest.Must(l, l.apply(l.Context(), cmd)) }

func (l *lab) push(namespace, model string) {
	version := &cluster.ModelVersion{Model: model, Digest: "sha256:" + strings.Repeat("0", 64)}
	l.must(&state.CreateModelVersion{Namespace: namespace, Version: version})
}

func (l *lab) add(name string, r apitype.PersonRequest) (secret string) {
	added, err := l.AddPerson(l.Context(), name, r)
	rxtest.Must(l, err)
	return added.Secret
}

func (l *lab) token(name string) *cluster.ACLToken {
	token, err := ownToken(l.snap(), name)
	rxtest.Must(l, err)
	return token
}

func (l *lab) key(owner, name string, models ...string) *cluster.ACLToken {
	key, err := l.CreateKey(l.Context(), l.token(owner), apitype.KeyRequest{Name: name, Models: models})
	rxtest.Must(l, err)
	return l.snap().ACLTokenBySecret(nil, acl.HashSecret(key.Secret))
}

// keys returns all keys as OWNER/NAME.
func (l *lab) keys() (names []string) {
	for _, key := range Keys(l.snap(), &cluster.ACLToken{Type: cluster.ACLTokenManagement}) {
		names = append(names, key.Owner+"/"+key.Name)
	}
	return names
}

func (l *lab) equal(what string, got, want any) {
	l.Helper()
	if !reflect.DeepEqual(got, want) {
		l.Errorf("%s: got %+v, want %+v", what, got, want)
	}
}

func TestRoles(t *testing.T) {
	l := newLab(t)
	l.equal("secret for a second team", l.add("ann", apitype.PersonRequest{Team: "blue", Role: "viewer"}), "")
	l.add("ann", apitype.PersonRequest{Team: "blue"}) // keeps the role
	ann, bob := rightsOf(l.snap(), l.token("ann")), rightsOf(l.snap(), l.token("bob"))
	for c, viewerMay := range map[acl.Capability]bool{
		acl.ReadJob: true, acl.ReadLogs: true, acl.ReadFS: true, acl.ModelRead: true, acl.SubmitJob: false,
		acl.AllocExec: false, acl.VariablesRead: false, acl.VariablesWrite: false, acl.ModelInfer: false,
	} {
		l.equal("member with "+string(c), ann.Allow(c, "red", "red-m"), true)
		l.equal("viewer with "+string(c), ann.Allow(c, "blue", "blue-m"), viewerMay)
		l.equal("outsider with "+string(c), bob.Allow(c, "blue", "blue-m"), false)
	}
}

func TestAddTeamKeepsEdits(t *testing.T) {
	l := newLab(t)
	quota := cluster.Clone(l.snap().Quota(nil, "red"))
	quota.Limits[0].CPU = new(int64(7))
	l.must(&state.UpsertQuotas{Quotas: []*cluster.Quota{quota}})
	l.must(&state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{{Name: "team-red-viewer", Rules: "# edited"}}})
	for _, gpus := range []*int64{new(int64(0)), nil} {
		_, err := l.AddTeam(t.Context(), "red", apitype.TeamRequest{GPUs: gpus})
		rxtest.Must(t, err)
	}
	l.equal("GPUs", *Teams(l.snap())[1].GPUs, int64(0))
	l.equal("CPU", *l.snap().Quota(nil, "red").Limits[0].CPU, int64(7))
	l.equal("rules", l.snap().ACLPolicy(nil, "team-red-viewer").Rules, "# edited")
}

func errorOf[T any](_ T, err error) error { return err }

func TestRefusalsChangeNothing(t *testing.T) {
	l := newLab(t)
	ctx := t.Context()
	l.push("default", "green-m")
	l.must(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "gray-area"}}})
	l.add("eve", apitype.PersonRequest{Team: "blue"})
	ann, key := l.token("ann"), l.key("ann", "k", "red-m")
	create := func(caller *cluster.ACLToken, name, model string) error {
		return errorOf(l.CreateKey(ctx, caller, apitype.KeyRequest{Name: name, Models: []string{model}}))
	}
	changed := func() uint64 {
		return max(l.snap().Index(nil, state.TableACLTokens), l.snap().Index(nil, state.TableNamespaces))
	}

	before := changed()
	for want, err := range map[string]error{
		"overlaps with red-*":       errorOf(l.AddTeam(ctx, "red-two", apitype.TeamRequest{})),
		"overlaps with gray-area-*": errorOf(l.AddTeam(ctx, "gray", apitype.TeamRequest{})),
		"green-m belongs to":        errorOf(l.AddTeam(ctx, "green", apitype.TeamRequest{})),
		"invalid team name":         errorOf(l.AddTeam(ctx, "*", apitype.TeamRequest{})),
		"reserved":                  errorOf(l.AddTeam(ctx, "rxvision-autoscaler", apitype.TeamRequest{})),
		"already a namespace red":   errorOf(l.AddTeam(ctx, "Red", apitype.TeamRequest{})),
		"already a person ann":      errorOf(l.AddPerson(ctx, "Ann", apitype.PersonRequest{Team: "red"})),
		"no team":                   errorOf(l.AddPerson(ctx, "x", apitype.PersonRequest{Team: "default"})),
		"unknown role":              errorOf(l.AddPerson(ctx, "x", apitype.PersonRequest{Team: "red", Role: "admin"})),
		`for model "blue-m"`:        create(ann, "x", "blue-m"),
		`for model "blue-none"`:     create(ann, "x", "blue-none"),
		"model name":                create(ann, "x", "red-*"),
		"not registered":            create(ann, "x", "red-none"),
		"already has a key":         create(ann, "k", "red-m"),
		"that of a key":             create(key, "x", "red-m"),
		"or a task":                 create(nil, "x", "red-m"),
		"no such key":               l.RevokeKey(ctx, l.token("bob"), key.AccessorID),
		"eve may not call":          errorOf(l.RemovePerson(ctx, Removal{Person: "ann", KeysTo: "eve"})),
		"not in team":               errorOf(l.RemovePerson(ctx, Removal{Person: "ann", Team: "blue"})),
		"you are logged in":         errorOf(l.RemovePerson(ctx, Removal{Person: "ann", Caller: ann.AccessorID})),
	} {
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got error %v, want %q", err, want)
		}
	}
	l.equal("index", changed(), before)
}

func TestKeyFollowsItsCreator(t *testing.T) {
	l := newLab(t)
	key := l.key("ann", "k", "red-m")
	widened := &cluster.ACLPolicy{Name: key.Policies[0], Rules: `model "*" { policy = "write" }`}
	l.must(&state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{widened}})
	l.equal("rules", KeyRules(l.snap(), key), `model "red-m" { capabilities = ["infer"] }`+"\n")
	l.equal("keys that bob sees", len(Keys(l.snap(), l.token("bob"))), 0)

	l.add("ann", apitype.PersonRequest{Team: "red", Role: "viewer"})
	l.equal("rules of a viewer's key", KeyRules(l.snap(), key), "")

	old := l.token("ann")
	l.add("ann", apitype.PersonRequest{Team: "red", NewToken: true})
	l.equal("the old token exists", l.snap().ACLToken(nil, old.AccessorID) != nil, false)
	l.equal("keys after a new token", l.keys(), []string{"ann/k"})

	l.must(&state.DeleteACLTokens{AccessorIDs: []string{l.token("ann").AccessorID}})
	l.equal("keys after the deletion", len(l.keys()), 0)
	l.equal("the key's policy exists", l.snap().ACLPolicy(nil, key.Policies[0]) != nil, false)
}

func TestKeyLimits(t *testing.T) {
	l := newLab(t)
	guest := cluster.Clone(l.token("ann"))
	guest.Name = "guest"
	guest.ExpirationTime = time.Now().Add(time.Hour).UnixNano()
	issue(guest)
	l.must(&state.UpsertACLTokens{Tokens: []*cluster.ACLToken{guest}})

	request := apitype.KeyRequest{Name: "long", Models: []string{"red-m"}, Lifetime: 2 * time.Hour}
	l.equal("a longer lifetime", cluster.CodeOf(errorOf(l.CreateKey(t.Context(), guest, request))), cluster.CodeInvalid)
	for i := range cluster.MaxKeys {
		l.equal("default expiry", l.key("guest", fmt.Sprint("k", i), "red-m").ExpirationTime, guest.ExpirationTime)
	}
	request.Lifetime = 0
	l.equal("one key too many", cluster.CodeOf(errorOf(l.CreateKey(t.Context(), guest, request))), cluster.CodeTooLarge)
}

func TestRemovePerson(t *testing.T) {
	onlyBlue := map[string]string{"blue": "member"}
	for name, test := range map[string]struct {
		removal Removal
		keys    []string
		roles   map[string]string
	}{
		"entirely":     {Removal{Person: "ann"}, nil, map[string]string{}},
		"from a team":  {Removal{Person: "ann", Team: "red"}, []string{"ann/b"}, onlyBlue},
		"with an heir": {Removal{Person: "ann", Team: "red", KeysTo: "bob"}, []string{"ann/b", "bob/r"}, onlyBlue},
	} {
		t.Run(name, func(t *testing.T) {
			l := newLab(t)
			l.add("ann", apitype.PersonRequest{Team: "blue"})
			l.key("ann", "r", "red-m")
			l.key("ann", "b", "blue-m")
			rxtest.Must(t, errorOf(l.RemovePerson(t.Context(), test.removal)))
			l.equal("keys", l.keys(), test.keys)
			l.equal("roles", rolesOf(l.snap(), tokensByHolder(l.snap())["ann"]...), test.roles)
		})
	}
}

func TestOwnerCannotBlockAHandover(t *testing.T) {
	l := newLab(t)
	l.key("bob", "same", "red-m")
	keys := []*cluster.ACLToken{l.key("ann", "same", "red-m"), l.key("ann", "gone", "red-m")}
	rxtest.Must(t, l.RevokeKey(t.Context(), l.token("ann"), keys[1].AccessorID))
	l.must(&state.UpsertACLTokens{Tokens: handOver(keys, l.token("bob"))})
	l.equal("keys", l.keys(), []string{"bob/same", "bob/same"})
}

// create stores a client token as the ACL API would.
func (l *lab) create(token *cluster.ACLToken) {
	token.Type = cluster.ACLTokenClient
	issue(token)
	l.must(&state.UpsertACLTokens{Tokens: []*cluster.ACLToken{token}})
}

func (l *lab) refused(err error, want string) {
	l.Helper()
	if !strings.Contains(fmt.Sprint(err), want) {
		l.Errorf("got error %v, want %q", err, want)
	}
}

func TestUnrelatedTokenGainsNoRights(t *testing.T) {
	l := newLab(t)
	l.create(&cluster.ACLToken{Name: "eve", Policies: []string{"monitoring"}})
	l.refused(errorOf(l.AddPerson(t.Context(), "eve", apitype.PersonRequest{Team: "red"})), "is in no team")
}

// Neither a demotion nor a removal may report success while a role keeps granting the rights.
func TestMemberThroughACLRole(t *testing.T) {
	l := newLab(t)
	role := &cluster.ACLRole{ID: uuid.NewString(), Name: "staff", Policies: []string{"team-red-member"}}
	l.must(&state.UpsertACLRole{Role: role})
	l.create(&cluster.ACLToken{Name: "eve", Roles: []string{role.ID}, Policies: []string{"team-blue-member"}})

	const want = "through an ACL role"
	l.refused(errorOf(l.AddPerson(t.Context(), "eve", apitype.PersonRequest{Team: "red", Role: "viewer"})), want)
	l.refused(errorOf(l.RemovePerson(t.Context(), Removal{Person: "eve", Team: "red"})), want)
}

func TestLeavingTheLastTeam(t *testing.T) {
	l := newLab(t)
	l.key("ann", "k", "red-m")
	for _, heir := range []string{"ann", "nobody"} {
		l.refused(errorOf(l.RemovePerson(t.Context(), Removal{Person: "ann", Team: "red", KeysTo: heir})), "cannot take over")
	}
	for _, name := range []string{"ann", "bob"} {
		l.must(&state.RegisterJob{Job: &cluster.Job{
			Namespace: "red", ID: name, Submitter: name, Type: cluster.JobTypeService, Priority: 50,
			TaskGroups: []*cluster.TaskGroup{{Name: "g", Count: 1, Tasks: []*cluster.Task{{Name: "t"}}}},
		}})
	}

	removed, err := l.RemovePerson(t.Context(), Removal{Person: "ann", Team: "red"})
	rxtest.Must(t, err)
	l.equal("the token exists", l.token("ann") != nil, false)
	l.equal("keys", len(l.keys()), 0)
	l.equal("jobs", removed.Jobs, []cluster.JobKey{{Namespace: "red", ID: "ann"}})
}

func TestOwnKeyRevokesNoOther(t *testing.T) {
	l := newLab(t)
	l.key("bob", "k", "red-m")
	key := l.key("ann", "k", "red-m")
	l.refused(l.RevokeKey(t.Context(), l.token("bob"), key.AccessorID), "no such key")
	l.refused(l.RevokeKey(t.Context(), nil, key.AccessorID), "no such key")
}

func TestKeyLifetimeIsBounded(t *testing.T) {
	l := newLab(t)
	for _, lifetime := range []time.Duration{time.Minute - 1, maxKeyLifetime + 1} {
		request := apitype.KeyRequest{Name: "k", Models: []string{"red-m"}, Lifetime: lifetime}
		l.refused(errorOf(l.CreateKey(t.Context(), l.token("ann"), request)), "cannot last")
	}
}

func TestNewBootstrapRetiresOnlyTheOldToken(t *testing.T) {
	l := newLab(t)
	bootstrap := func() *cluster.ACLToken {
		token := &cluster.ACLToken{Name: FirstTokenName, Type: cluster.ACLTokenManagement}
		issue(token)
		l.must(&state.UpsertACLTokens{Tokens: []*cluster.ACLToken{token}})
		return token
	}
	bootstrap()
	l.key(FirstTokenName, "k", "red-m")
	successor := bootstrap()
	rxtest.Must(t, l.RetireFirstTokens(t.Context(), successor))

	l.equal("remaining token", l.token(FirstTokenName).AccessorID, successor.AccessorID)
	l.equal("people", People(l.snap()), []apitype.Person{
		{Name: FirstTokenName, Roles: map[string]string{}, Management: true, Keys: 1},
		{Name: "ann", Roles: map[string]string{"red": "member"}},
		{Name: "bob", Roles: map[string]string{"red": "member"}},
	})
}
