// Package peopleapi serves the routes for teams, people and API keys.
package peopleapi

import (
	"context"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/access"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/people"
)

// Handlers holds what the routes need.
type Handlers struct {
	Directory *people.Directory
	ACLs      bool // access control is enabled
	// HeldElsewhere reports whether MLflow or the log store may hold data under a namespace's name.
	HeldElsewhere func(ctx context.Context, namespace string) bool
}

var management = access.Need(access.Region, acl.Management)

// Routes lists the package's routes. Teams are useful without access control too, for their quotas.
var Routes = []endpoint.Route[*Handlers]{
	endpoint.Get("/v1/teams", current((*Handlers).listTeams), management),
	endpoint.Put("/v1/teams/:name", current((*Handlers).addTeam), management),
	endpoint.Delete("/v1/teams/:name", current((*Handlers).removeTeam), management),
	endpoint.Get("/v1/people", withACLs((*Handlers).listPeople), management),
	endpoint.Put("/v1/people/:name", withACLs((*Handlers).addPerson), management),
	endpoint.Delete("/v1/people/:name", withACLs((*Handlers).removePerson), management),
	endpoint.Get("/v1/keys", withACLs((*Handlers).listKeys), access.Need(access.Own)),
	endpoint.Put("/v1/keys", withACLs((*Handlers).createKey), access.Need(access.Anywhere, acl.ModelInfer)),
	endpoint.Delete("/v1/keys/:accessor", withACLs((*Handlers).revokeKey), access.Need(access.Own)),
}

// current makes a handler catch up with the leader first.
func current(handle endpoint.Handler[*Handlers]) endpoint.Handler[*Handlers] {
	return func(h *Handlers, r *endpoint.Request) (any, error) {
		if err := r.CatchUp(); err != nil {
			return nil, err
		}
		return handle(h, r)
	}
}

// withACLs is like current, but refuses requests if access control is off.
func withACLs(handle endpoint.Handler[*Handlers]) endpoint.Handler[*Handlers] {
	return func(h *Handlers, r *endpoint.Request) (any, error) {
		if !h.ACLs {
			return nil, endpoint.BadRequest(
				"this region has no access control, so it has no people or keys: create one with `rxvision server init`")
		}
		return current(handle)(h, r)
	}
}

func (h *Handlers) snapshot() *state.Snapshot { return h.Directory.Store.State().Snapshot() }

func (h *Handlers) listTeams(*endpoint.Request) (any, error) { return people.Teams(h.snapshot()), nil }

func (h *Handlers) addTeam(r *endpoint.Request) (any, error) {
	var req apitype.TeamRequest
	if err := r.DecodeStrictly(&req); err != nil {
		return nil, err
	}
	return h.Directory.AddTeam(r.Context(), r.Params["name"], req)
}

func (h *Handlers) removeTeam(r *endpoint.Request) (any, error) {
	name := r.Params["name"]
	return nil, h.Directory.RemoveTeam(r.Context(), name, h.HeldElsewhere(r.Context(), name))
}

func (h *Handlers) listPeople(*endpoint.Request) (any, error) {
	return people.People(h.snapshot()), nil
}

func (h *Handlers) addPerson(r *endpoint.Request) (any, error) {
	var req apitype.PersonRequest
	if err := r.DecodeStrictly(&req); err != nil {
		return nil, err
	}
	return h.Directory.AddPerson(r.Context(), r.Params["name"], req)
}

func (h *Handlers) removePerson(r *endpoint.Request) (any, error) {
	return h.Directory.RemovePerson(r.Context(), people.Removal{
		Person: r.Params["name"], Team: r.Query.Get("team"), KeysTo: r.Query.Get("keys_to"),
		Caller: r.Caller.Token.AccessorID,
	})
}

func (h *Handlers) listKeys(r *endpoint.Request) (any, error) {
	return people.Keys(h.snapshot(), r.Caller.Token), nil
}

func (h *Handlers) createKey(r *endpoint.Request) (any, error) {
	var req apitype.KeyRequest
	if err := r.DecodeStrictly(&req); err != nil {
		return nil, err
	}
	return h.Directory.CreateKey(r.Context(), r.Caller.Token, req)
}

func (h *Handlers) revokeKey(r *endpoint.Request) (any, error) {
	return nil, h.Directory.RevokeKey(r.Context(), r.Caller.Token, r.Params["accessor"])
}
