package api

import (
	"context"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
)

// Recovery is this server's part in keeping a backup of the region. Results are sent to the client as JSON.
type Recovery interface {
	Status(ctx context.Context) any
	// Promote makes this server's site the active one.
	Promote(ctx context.Context, req apitype.PromoteRequest) (any, error)
	// Proves reports whether a secret shows that the caller holds the backup's key.
	Proves(secret string) bool
}

var errNoBackup = cluster.Errorf(cluster.CodeInvalid,
	"this server keeps no backup, so everything would be lost with its site: "+
		"run `rxvision server init --backup URL`, or start it with --backup or --standby")

func (s *Server) holdsBackupKey(r *request) bool {
	return r.access.BackupKey && s.cfg.Recovery != nil && s.cfg.Recovery.Proves(acl.Secret(r.Header))
}

func (s *Server) recoveryStatus(r *request) (any, error) {
	if s.cfg.Recovery != nil {
		return s.cfg.Recovery.Status(r.Context()), nil
	}
	problems := []string{errNoBackup.Error()}
	if s.cfg.ServerProblems != nil {
		problems = append(problems, s.cfg.ServerProblems()...)
	}
	return nil, cluster.Errorf(cluster.CodeInvalid, "%s", strings.Join(problems, "; "))
}

func (s *Server) promoteSite(r *request) (any, error) {
	var req apitype.PromoteRequest
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if s.cfg.Recovery == nil {
		return nil, errNoBackup
	}
	return s.cfg.Recovery.Promote(r.Context(), req)
}
