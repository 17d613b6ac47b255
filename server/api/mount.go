package api

import (
	"cmp"
	"context"
	"log/slog"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/checkpointapi"
	"github.com/rxvision/rxvision/server/api/consoleapi"
	"github.com/rxvision/rxvision/server/api/internal/access"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/api/modelapi"
	"github.com/rxvision/rxvision/server/api/peopleapi"
	"github.com/rxvision/rxvision/server/api/plannerapi"
	"github.com/rxvision/rxvision/server/api/runapi"
	"github.com/rxvision/rxvision/server/people"
	"github.com/rxvision/rxvision/server/planner"
)

// mount returns the rows of another package for the route table. Each server has its own handlers.
func mount[H any](rows []endpoint.Route[H], handlers func(*Server) H) (mounted []route) {
	for _, row := range rows {
		handle := func(s *Server, r *request) (any, error) {
			out, err := row.Handle(handlers(s), &endpoint.Request{
				Request: r.Request, Server: boundRequest{s, r}, Writer: r.http, Route: row.Pattern,
				Params: r.params, Query: r.query, Namespace: r.namespace, Options: &r.opts, Caller: &r.caller,
			})
			if written, ok := out.(endpoint.Written); ok {
				out = &response{body: written.Body, index: written.Index}
			}
			return out, err
		}
		mounted = append(mounted, route{method: row.Method, pattern: row.Pattern, handle: handle, access: row.Access})
	}
	return mounted
}

func modelHandlers(s *Server) *modelapi.Handlers           { return s.modelAPI }
func checkpointHandlers(s *Server) *checkpointapi.Handlers { return s.checkpointAPI }
func plannerHandlers(s *Server) *plannerapi.Handlers       { return s.plannerAPI }
func runHandlers(s *Server) *runapi.Handlers               { return s.runAPI }
func peopleHandlers(s *Server) *peopleapi.Handlers         { return s.peopleAPI }
func consoleHandlers(s *Server) *consoleapi.Handlers       { return s.consoleAPI }

// Limits that models and checkpoints share.
const (
	// maxFolderUploads limits the concurrent requests that upload folders. Each holds one object in memory.
	maxFolderUploads = 48
	// maxArchives limits the archives that are written at a time.
	maxArchives = 8
)

// createHandlers connects the mounted packages to the server's dependencies and limiters.
func (s *Server) createHandlers() {
	cfg := &s.cfg
	folderUploads := cfg.Limits.limiter("uploads of folders", maxFolderUploads)
	archives := cfg.Limits.limiter("archives of checkpoints", maxArchives)

	s.plannerAPI = &plannerapi.Handlers{Plans: s.plans, Planner: &planner.Planner{
		Store: cfg.Store, Trees: cfg.Trees, Scheduler: cfg.Planner, Parse: s.parseGenerated,
		SingleUser: cfg.SingleUser, TLS: cfg.TLS,
	}}
	s.peopleAPI = &peopleapi.Handlers{
		Directory: &people.Directory{Store: cfg.Store, Keyring: cfg.Keyring, Region: cfg.Region, SingleUser: cfg.SingleUser},
		ACLs:      cfg.ACL.Enabled,
		HeldElsewhere: func(ctx context.Context, namespace string) bool {
			return cfg.Logs != nil || cfg.MLflow.MayHaveWorkspace(ctx, namespace)
		},
	}
	s.modelAPI = &modelapi.Handlers{
		Store: cfg.Store, Registry: cfg.Models, Evaluations: cfg.Evaluations, Keyring: cfg.Keyring, MLflow: cfg.MLflow,
		Uploads: s.uploads, Downloads: s.downloads, FolderUploads: folderUploads, Archives: archives,
		Planner: s.JobPlanner(),
	}
	s.checkpointAPI = &checkpointapi.Handlers{
		Store: cfg.Store, Files: cfg.Checkpoints,
		Downloads: s.downloads, FolderUploads: folderUploads, Archives: archives,
	}
	s.runAPI = s.newRunHandlers()
	s.consoleAPI = consoleapi.New(cfg.Console, cfg.Store, cfg.History, consoleapi.Limiters{
		Streams: s.blocked, RunReads: s.historyReads, New: cfg.Limits.limiter,
	})
}

// JobPlanner returns the planner behind the routes.
func (s *Server) JobPlanner() *planner.Planner { return s.plannerAPI.Planner }

// RightsOf returns the present permissions of the sender of an earlier request.
func (s *Server) RightsOf(submitter cluster.Submitter) (*acl.ACL, error) {
	if !s.cfg.ACL.Enabled {
		return acl.All, nil
	}
	id, err := s.auth.Recall(submitter)
	return id.ACL, err
}

// boundRequest implements endpoint.Server.
type boundRequest struct {
	s *Server
	r *request
}

// Decode checks the owner of a model again, because the name can change hands while a client holds back its body.
func (b boundRequest) Decode(v any) error {
	if err := b.r.decode(v); err != nil || b.r.access.Scope != access.Owner {
		return err
	}
	return b.Reauthorize()
}

func (b boundRequest) Allow(namespace, name string) error { return b.r.allow(namespace, name) }
func (b boundRequest) Redact(x *cluster.Explanation)      { redactExplanation(b.r, x) }
func (b boundRequest) Reauthorize() error                 { return b.s.authorize(b.r) }
func (b boundRequest) CatchUp() error                     { return b.s.catchUp(b.r) }
func (b boundRequest) Read(fn query.Func) (any, error)    { return b.s.read(b.r, fn) }
func (b boundRequest) ChargeToModel(m *cluster.Model)     { b.r.signedModel = m }
func (b boundRequest) Logger() *slog.Logger               { return b.s.logger(b.r) }

func (b boundRequest) PacedBody() *limit.PacedReader {
	return limit.NewPacedReader(b.r.http, b.r.Body, b.s.cfg.Limits.UploadRate)
}

func (b boundRequest) Visible() func(namespace string) bool {
	return b.r.namespaceFilter(func(namespace string) bool { return b.r.allow(namespace, "") == nil })
}

func (b boundRequest) Acquire(l *limit.Limiter) error {
	_, err := b.s.acquire(b.r, l, "")
	return err
}

func (b boundRequest) AcquireQueued(l *limit.Limiter) error {
	_, err := b.s.acquireQueued(b.r, l)
	return err
}

func (b boundRequest) WithSlot(l *limit.Limiter, work func() error) error {
	release, err := b.s.acquireQueued(b.r, l)
	if err != nil {
		return err
	}
	defer release()
	return work()
}

func (b boundRequest) Admit(j *cluster.Job) (warnings []string, err error) {
	b.r.object = j.ID
	j.Submitter = b.r.caller.Name
	if err := cmp.Or(b.r.checkSubmit(b.s.snapshot(), j), b.s.checkGrants(b.r, j)); err != nil {
		return nil, err
	}
	problems, err := b.s.pinInputs(b.r, j)
	if len(problems) > 0 {
		return nil, problems
	}
	snap := b.s.snapshot()
	return append(modelapi.QuantizedWarnings(snap, j), emptyPoolWarning(snap, j)...), err
}
