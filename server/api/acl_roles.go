package api

import (
	"cmp"
	"slices"

	"github.com/google/uuid"
	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// role is the API representation of an ACL role.
type role struct {
	ID, Name, Description    string
	Policies                 []nomad.ACLRolePolicyLink
	Hash                     string
	CreateIndex, ModifyIndex uint64
}

func showRole(v *cluster.ACLRole) any {
	out := &role{
		ID: v.ID, Name: v.Name, Description: v.Description,
		Hash:        digest(append([]string{v.Name, v.Description}, v.Policies...)...),
		CreateIndex: v.CreateIndex, ModifyIndex: v.ModifyIndex,
	}
	for _, name := range v.Policies {
		out.Policies = append(out.Policies, nomad.ACLRolePolicyLink{Name: name})
	}
	return out
}

// maySeeRole reports whether the caller is a manager or holds the role. The role may be nil.
func (r *request) maySeeRole(v *cluster.ACLRole) bool {
	if r.caller.ACL.IsManagement() {
		return true
	}
	token := r.caller.Token
	if token == nil || v == nil {
		return false
	}
	return slices.Contains(token.Roles, v.ID)
}

func (s *Server) listRoles(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		list := filter(snap.ACLRoles(ws, r.opts.Prefix), r.maySeeRole)
		return query.List[*cluster.ACLRole]{
			Items:  list,
			Index:  snap.Index(ws, state.TableACLRoles),
			Order:  query.ByName(func(v *cluster.ACLRole) string { return v.ID }),
			Render: showRole,
		}.Page(r.opts)
	})
}

func (s *Server) readRole(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		var v *cluster.ACLRole
		if name, ok := r.params["name"]; ok {
			v = snap.ACLRoleByName(ws, name)
		} else {
			v = snap.ACLRole(ws, r.params["id"])
		}
		switch {
		case !r.maySeeRole(v):
			return query.Result{Index: snap.Index(ws, state.TableACLRoles), Err: errNeedsManagement}
		case v == nil:
			return missing(snap, ws, state.TableACLRoles, "ACL role not found")
		}
		return query.Result{Body: showRole(v), Index: v.ModifyIndex}
	})
}

func (s *Server) putRole(r *request) (any, error) {
	var req nomad.ACLRole
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if id, ok := r.params["id"]; ok && id != req.ID {
		return nil, badRequest("ACL role ID does not match request path")
	}
	v := &cluster.ACLRole{ID: cmp.Or(req.ID, uuid.NewString()), Name: req.Name, Description: req.Description}
	r.object = v.ID
	for _, link := range req.Policies {
		if link != nil {
			v.Policies = append(v.Policies, link.Name)
		}
	}
	return commitAndShow(s, r, &state.UpsertACLRole{Role: v, Update: req.ID != ""},
		func(snap *state.Snapshot) *cluster.ACLRole { return snap.ACLRole(nil, v.ID) }, showRole)
}

// commitAndShow applies a command and responds with the record that it wrote.
func commitAndShow[T any](
	s *Server, r *request, cmd state.Command, find func(*state.Snapshot) *T, show func(*T) any,
) (any, error) {
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	if err != nil {
		return nil, err
	}
	record := find(s.cfg.Store.State().Snapshot())
	if record == nil {
		return nil, cluster.Errorf(cluster.CodeConflict, "the write succeeded, but another request deleted the result")
	}
	return &response{body: show(record), index: res.Index}, nil
}

func (s *Server) deleteRole(r *request) (any, error) {
	return s.commit(r, &state.DeleteACLRole{ID: r.params["id"]})
}

// roleIDs resolves the roles of a token request, which names each by ID or by name.
func (s *Server) roleIDs(r *request, links []*nomad.ACLTokenRoleLink) (ids []string, err error) {
	if len(links) == 0 {
		return nil, nil
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	snap := s.cfg.Store.State().Snapshot()
	for _, link := range links {
		if link == nil {
			continue
		}
		v := snap.ACLRole(nil, link.ID)
		if link.ID == "" {
			v = snap.ACLRoleByName(nil, link.Name)
		}
		if v == nil {
			return nil, badRequest("cannot find role %s", errtext.Clip(cmp.Or(link.ID, link.Name)))
		}
		if !slices.Contains(ids, v.ID) {
			ids = append(ids, v.ID)
		}
	}
	return ids, nil
}

// roleLinks returns a token's roles with their current names. It omits deleted roles.
func roleLinks(snap *state.Snapshot, t *cluster.ACLToken) (links []nomad.ACLTokenRoleLink) {
	for _, id := range t.Roles {
		if v := snap.ACLRole(nil, id); v != nil {
			links = append(links, nomad.ACLTokenRoleLink{ID: id, Name: v.Name})
		}
	}
	return links
}
