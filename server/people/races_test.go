package people

import (
	"context"
	"errors"
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// An interruptedStore calls interrupt once, after it has applied a number of commands. An error fails the next one.
type interruptedStore struct {
	Store
	after     int
	interrupt func() error
}

func (s *interruptedStore) Apply(ctx context.Context, cmd state.Command) (state.Result, error) {
	s.after--
	if s.after == -1 {
		if err := s.interrupt(); err != nil {
			return state.Result{}, err
		}
	}
	return s.Store.Apply(ctx, cmd)
}

// otherServer returns a second server's directory, with an interruptedStore.
func (l *lab) otherServer(after int, interrupt func() error) *Directory {
	return &Directory{Store: &interruptedStore{l, after, interrupt}}
}

func loseLeader() error { return errors.New("no leader") }

func TestNewTokenCanBeRepeated(t *testing.T) {
	l := newLab(t)
	l.key("ann", "k", "red-m")
	request := apitype.PersonRequest{Team: "red", NewToken: true}
	_, _ = l.otherServer(1, loseLeader).AddPerson(t.Context(), "ann", request) // the response is lost

	secret := l.add("ann", request)
	l.equal("hash of the only token", l.token("ann").SecretHash, acl.HashSecret(secret))
	l.equal("keys", l.keys(), []string{"ann/k"})
}

func TestRemovalIsNotUndone(t *testing.T) {
	for name, change := range map[string]func(*Directory) error{
		"by a new role": func(d *Directory) error {
			return errorOf(d.AddPerson(t.Context(), "ann", apitype.PersonRequest{Team: "blue", Role: "viewer"}))
		},
		"by a new token": func(d *Directory) error {
			return errorOf(d.AddPerson(t.Context(), "ann", apitype.PersonRequest{Team: "blue", NewToken: true}))
		},
		"by another removal": func(d *Directory) error {
			return errorOf(d.RemovePerson(t.Context(), Removal{Person: "ann", Team: "blue"}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			l := newLab(t)
			l.add("ann", apitype.PersonRequest{Team: "blue"})
			err := change(l.otherServer(0, func() error {
				return errorOf(l.RemovePerson(t.Context(), Removal{Person: "ann", Team: "red"}))
			}))
			l.equal("code of the error", cluster.CodeOf(err), cluster.CodeConflict)
			l.equal("role in red", rolesOf(l.snap(), l.token("ann"))["red"], "")
		})
	}
}

func TestRemovalDuringAnUpgrade(t *testing.T) {
	l := newLab(t)
	l.must(&state.RegisterServer{Server: &cluster.Server{ID: "old", RaftAddr: "old:1", Rules: state.CurrentRules - 1}})
	rxtest.Must(t, errorOf(l.RemovePerson(t.Context(), Removal{Person: "ann"})))
	l.equal("the token exists", l.token("ann") != nil, false)
}
