package fleet

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/server/people"
)

// maxRules is the maximum total size of a token's policies sent to a gateway, in bytes.
const maxRules = MaxMessage / 2

// ResolveToken implements pb.FleetServer. Policies are looked up on every call, so a gateway sees changes with its
// next request. A node learns only whether the token may read the node's metrics, which Found then reports.
func (s *Server) ResolveToken(ctx context.Context, req *pb.ResolveTokenRequest) (*pb.ResolveTokenReply, error) {
	c, err := s.identify(ctx, "ResolveToken")
	if err != nil {
		return nil, err
	}
	if c.Role != pki.RoleNode {
		return s.resolveToken(ctx, req)
	}
	if s.cfg.ACLDisabled {
		return &pb.ResolveTokenReply{Found: true}, nil
	}

	token, err := s.resolveToken(ctx, req)
	if err != nil {
		return nil, err
	}
	var policies []*acl.Policy
	for _, rules := range token.Rules {
		p, err := acl.Parse(rules)
		if err != nil {
			return nil, status.Error(codes.Internal, "this server cannot parse a policy of the token")
		}
		policies = append(policies, p)
	}
	return &pb.ResolveTokenReply{Found: token.Management || acl.Compile(policies...).Allow(acl.OperatorRead, "", "")}, nil
}

func (s *Server) resolveToken(ctx context.Context, req *pb.ResolveTokenRequest) (*pb.ResolveTokenReply, error) {
	snap := s.cfg.Store.State().Snapshot()
	if req.SecretHash == "" {
		if snap.Index(nil) == 0 { // an empty state must not replace the rights that a gateway knows
			if err := s.catchUp.wait(ctx); err != nil {
				return nil, toStatus(err)
			}
			snap = s.cfg.Store.State().Snapshot()
		}
		return tokenReply(snap, &cluster.ACLToken{Policies: []string{cluster.ACLAnonymousPolicy}})
	}
	token := snap.ACLTokenBySecret(nil, req.SecretHash)
	if token == nil {
		if err := s.catchUp.wait(ctx); err != nil { // the token may have just been created on another server
			return nil, toStatus(err)
		}
		snap = s.cfg.Store.State().Snapshot()
		token = snap.ACLTokenBySecret(nil, req.SecretHash)
	}
	if token == nil || token.Expired(time.Now().UnixNano()) {
		return &pb.ResolveTokenReply{}, nil
	}
	return tokenReply(snap, token)
}

// namedCharge is a command that older servers cannot apply. While there are any, gateways must report no names.
var namedCharge = &state.RecordCosts{Charges: []cluster.Charge{{Account: cluster.CostAccount{Person: "somebody"}}}}

// tokenReply returns the permissions granted by token. Missing policies are skipped.
func tokenReply(snap *state.Snapshot, token *cluster.ACLToken) (*pb.ResolveTokenReply, error) {
	reply := &pb.ResolveTokenReply{
		Found: true, Management: token.Type == cluster.ACLTokenManagement, Expires: token.ExpirationTime,
		Accessor: token.AccessorID,
	}
	if snap.Supports(namedCharge) == nil {
		reply.Person = token.Holder()
	}
	if key := token.Key; key != nil {
		creator := snap.ACLToken(nil, key.Creator)
		reply.Person = creator.Holder()
		reply.Key = token.Name
		reply.PerMinute = key.PerMinute
		if creator.Type != cluster.ACLTokenManagement { // more keys must not raise a tenant's limits
			reply.LimitedAs = creator.AccessorID
		}
		reply.Rules = []string{people.KeyRules(snap, token)}
		return reply, nil
	}

	size := 0
	for _, name := range snap.TokenPolicies(token) {
		p := snap.ACLPolicy(nil, name)
		if p == nil {
			continue
		}
		if size += len(p.Rules); size > maxRules {
			return nil, status.Errorf(codes.ResourceExhausted, "the policies of token %s exceed %d bytes",
				token.AccessorID, maxRules)
		}
		reply.Rules = append(reply.Rules, p.Rules)
	}
	return reply, nil
}
