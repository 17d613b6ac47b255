package api

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/time/rate"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/telemetry/diag"
	"github.com/rxvision/rxvision/server/api/checkpointapi"
	"github.com/rxvision/rxvision/server/api/consoleapi"
	"github.com/rxvision/rxvision/server/api/internal/auth"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/api/internal/login"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/api/modelapi"
	"github.com/rxvision/rxvision/server/api/peopleapi"
	"github.com/rxvision/rxvision/server/api/plannerapi"
	"github.com/rxvision/rxvision/server/api/runapi"
	"github.com/rxvision/rxvision/server/audit"
	"github.com/rxvision/rxvision/server/evaluations"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/identity"
	"github.com/rxvision/rxvision/server/logsearch"
	"github.com/rxvision/rxvision/server/mlflow"
	"github.com/rxvision/rxvision/server/planner"
	"github.com/rxvision/rxvision/server/registry"
)

// Store is the part of the replicated store that the API uses.
type Store interface {
	// Apply commits a command. It returns an error if the commit fails or the state machine rejects the command.
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	// State returns the current state. A restore replaces it.
	State() *state.State
	// ReadIndex waits until State holds everything committed before the call. If verify is set, the leader first
	// confirms its leadership with a quorum. Otherwise it relies on having heard from a quorum recently. The most
	// common error is that there is no leader.
	ReadIndex(ctx context.Context, verify bool) error
	// IsLeader reports whether this server is the leader and has applied all earlier entries.
	IsLeader() bool
	// Leader returns the leader's ID and Raft address, or empty strings if there is no leader.
	Leader() (id, address string)
	// NoLeader returns an error that explains why there is no leader, as far as this server knows.
	NoLeader() error
	// LastContact returns the time since the last contact with the leader. It is 0 on the leader, and negative if there
	// has been no contact.
	LastContact() time.Duration
	// Stats returns replication statistics by name.
	Stats() map[string]string
}

// Planner predicts what the scheduler would do with a job, without changing the state. All methods return the
// context's error soon after it is canceled.
type Planner interface {
	// DryRun plans a job as if it had been registered in snap. The job must be a complete specification. The planner
	// copies the job and fills in the fields that registration would set.
	DryRun(ctx context.Context, snap *state.Snapshot, job *cluster.Job) (*DryRun, error)
	// WhatIf is like DryRun, but returns the details: placements, preemption victims, and why any allocations would
	// wait.
	WhatIf(ctx context.Context, snap *state.Snapshot, job *cluster.Job) (*cluster.Explanation, error)
	// Explain returns the status of a job in snap, including what the job is waiting for. The queue position comes from
	// the leader.
	Explain(ctx context.Context, snap *state.Snapshot, job cluster.JobKey) (*cluster.Explanation, error)
	// Queue returns the use of the GPUs in snap, and the waiting jobs of all namespaces.
	Queue(ctx context.Context, snap *state.Snapshot) (*cluster.Queue, error)
}

// Autoscaler reports the status of scaling policies.
type Autoscaler interface {
	// ScalingStatus returns the leader's latest result for a policy, or nil if the policy has not been evaluated yet.
	ScalingStatus(ctx context.Context, id string) (*cluster.ScalingStatus, error)
}

// JobParser evaluates job files in HCL.
type JobParser interface {
	// ParseJob evaluates a job file and returns the job as JSON, with defaults filled in if canonicalize is set. The
	// variables argument is the content of a variable file. Evaluation stops when ctx is done or a resource limit is
	// exceeded. If a limit is exceeded, the error has CodeInvalid and names the limit.
	ParseJob(ctx context.Context, source, variables string, canonicalize bool) (json.RawMessage, error)
}

// DryRun is the result of Planner.DryRun.
type DryRun struct {
	Annotations *cluster.PlanAnnotations
	Failed      map[string]*cluster.AllocMetric // placement failures by group
	Evals       []*cluster.Evaluation           // evaluations that would be created
}

// Archives saves and restores the state in the format of `nomad operator snapshot`.
type Archives interface {
	// Save writes this server's state without waiting for the leader.
	Save(ctx context.Context) (*Archive, error)
	// Restore replaces the entire state. It enforces size limits and verifies the archive before changing anything.
	Restore(ctx context.Context, r io.Reader) error
}

// Archive is a complete snapshot archive. The caller must close it.
type Archive struct {
	io.ReadCloser
	Length int64
	Digest string // value of the Digest header: sha-256=<base64>
}

// Models is the part of the model registry that the API uses.
type Models interface {
	modelapi.Registry
	// RegisterJob applies cmd together with the job's ensembles: either the job and all of its ensembles are recorded,
	// or nothing is.
	RegisterJob(ctx context.Context, cmd *state.RegisterJob, ensembles []*registry.Ensemble) (state.Result, error)
}

// Config configures a Server. Store, Logger and Registry are required. If another dependency is nil, the routes that
// need it respond with 501.
type Config struct {
	// SingleUser is set by `rxvision dev`, whose server also answers for its node.
	SingleUser bool

	Store   Store
	Nodes   Nodes
	Volumes Volumes
	Planner Planner
	// Controllers is needed for the CSI volumes of plugins that have a controller.
	Controllers Controllers
	// Autoscaler is optional. Without it, scaling policies have no status.
	Autoscaler  Autoscaler
	Archives    Archives
	Models      Models
	Checkpoints checkpointapi.Files
	Evaluations *evaluations.Service // nil unless the server is active
	Trees       planner.Trees        // likewise
	JobParser   JobParser
	Servers     Servers
	// Collector runs garbage collection at an operator's request.
	Collector Collector
	Keyring   *identity.Keyring
	Discovery Discovery
	Workers   Workers
	Agents    Agents
	Process   *diag.Process
	Gateways  func() []string // names of those that are connected to this server
	Recovery  Recovery
	// ServerProblems describes the servers that cannot use the store or the backup. It may be nil.
	ServerProblems func() []string
	// CheckFiles checks that the files of models and checkpoints exist, with one result for each kind. It may be nil.
	CheckFiles func(context.Context) []error
	BlobOwner  BlobOwner        // nil if the server has no blob store
	History    *history.Service // nil if the server has no blob store
	Demand     DemandFunc
	Logs       *logsearch.Store
	MLflow     *mlflow.Bridge
	Features   FeatureRegistry
	Console    consoleapi.Config
	// Unreachable reports whether a gateway has just failed to connect to an allocation. It may be nil.
	Unreachable func(alloc string) bool
	// CA returns the PEM text of the region's CA, and of the browser CA if there is one. It is nil without TLS.
	CA          func() (ca, browserCA string, err error)
	SharedStore bool // further servers can use the store of models

	ID         string // this server's ID, as reported by Servers
	Name       string
	Address    string // advertised address of the HTTP API
	Region     string
	Datacenter string
	Version    string // rxvision version
	// Drivers lists the task drivers that jobs may use.
	Drivers []string
	// ConsulTaskIdentity adds the identity consul_default to tasks with a consul block.
	ConsulTaskIdentity bool
	// TLS reports whether gateways reach the models over TLS, as they do outside development mode.
	TLS bool

	ACL ACL
	// EnableDebug serves profiles and host details even if ACLs are disabled.
	EnableDebug bool
	// Audit records all calls that match none of AuditFilters. It is optional.
	Audit        *audit.Log
	AuditFilters []AuditFilter

	Logger *slog.Logger
	// Registry receives the API's metrics. The route /v1/metrics exports the metrics in the registry.
	Registry *prometheus.Registry
	// Limits caps concurrent work, both in total and per client or namespace.
	Limits Limits
	// LeaderWait is how long requests wait for a leader; 0 means DefaultLeaderWait.
	LeaderWait time.Duration
}

// DefaultLeaderWait is the default for Config.LeaderWait. It matches Nomad.
const DefaultLeaderWait = 5 * time.Second

// Server serves the HTTP API. It is an http.Handler.
type Server struct {
	cfg     Config
	log     *slog.Logger
	routes  router
	auth    *auth.Authenticator
	reader  *query.Reader
	metrics *metrics
	// These limiters enforce Limits. The last one, s.queued, counts all plan and parse requests, whether waiting or
	// running.
	blocked, nodeCalls, uploads, downloads, plans, parses, queued *limit.Limiter

	logSearches, logFollows, mlflowCalls, historyReads *limit.Limiter

	pendingSockets *limit.Limiter // see maxPendingSockets
	logins         *limit.Limiter // see maxLogins
	loginRate      *rate.Limiter
	providers      login.Providers
	logPairs       logPairs
	zeroIndexes    *rate.Limiter // see emptyIndex
	events         eventCache

	peopleAPI     *peopleapi.Handlers
	plannerAPI    *plannerapi.Handlers
	modelAPI      *modelapi.Handlers
	checkpointAPI *checkpointapi.Handlers
	runAPI        *runapi.Handlers
	consoleAPI    *consoleapi.Handlers
}

// New returns a Server. It starts no goroutines.
func New(cfg Config) *Server {
	if cfg.LeaderWait == 0 {
		cfg.LeaderWait = DefaultLeaderWait
	}
	cfg.ACL.MinTokenTTL = cmp.Or(cfg.ACL.MinTokenTTL, defaultMinTokenTTL)
	cfg.ACL.MaxTokenTTL = cmp.Or(cfg.ACL.MaxTokenTTL, defaultMaxTokenTTL)
	cfg.Limits = cfg.Limits.withDefaults()
	l := cfg.Limits
	s := &Server{
		cfg: cfg, log: cfg.Logger,
		auth:      auth.New(cfg.Store),
		reader:    query.NewReader(cfg.Store, cfg.LeaderWait),
		blocked:   l.limiter("blocking queries", l.BlockingQueries),
		nodeCalls: l.limiter("calls to this node", l.NodeCalls),
		uploads:   l.limiter("model uploads", l.Uploads),
		downloads: l.limiter("downloads", l.Downloads),
		plans:     l.limiter("job plans", l.Plans),
		parses:    l.limiter("job file evaluations", l.Parses),
		queued:    l.limiter("job plans and job file evaluations", maxQueued),
		metrics:   newMetrics(cfg.Registry),

		logSearches: l.limiter("log searches", l.LogSearches),
		logFollows:  l.limiter("log follows", l.LogFollows),
		mlflowCalls: l.limiter("calls to MLflow", cfg.MLflow.MaxCalls()),

		logins:         l.limiter("logins", maxLogins),
		loginRate:      rate.NewLimiter(loginsPerSecond, loginBurst),
		pendingSockets: l.limiter("unauthenticated WebSockets", maxPendingSockets),
		zeroIndexes:    rate.NewLimiter(rate.Every(time.Second), 10),
	}
	s.historyReads = l.limiter("requests for the history of jobs", maxHistoryReads)
	s.createHandlers()
	s.routes = newRouter(routes, cfg.AuditFilters)
	if cfg.Audit != nil {
		cfg.Registry.MustRegister(cfg.Audit)
	}
	return s
}

// Connection limits. There is no overall request timeout, because blocking queries and streams are long-lived. Body
// reads and response writes set their own deadlines.
const (
	headerTimeout = 10 * time.Second
	idleTimeout   = 2 * time.Minute
	maxHeader     = 64 << 10
	maxStreams    = 100 // per HTTP/2 connection
	// shutdownGrace is how long Serve waits for requests to finish during shutdown.
	shutdownGrace = 5 * time.Second
)

// NewHTTPServer returns an http.Server configured for this API. Slow headers and idle connections time out, but
// blocking queries, uploads and streams do not.
func NewHTTPServer(addr string, handler http.Handler) *http.Server {
	return &http.Server{
		Addr: addr, Handler: handler,
		ReadHeaderTimeout: headerTimeout, IdleTimeout: idleTimeout, MaxHeaderBytes: maxHeader,
		HTTP2: &http.HTTP2Config{MaxConcurrentStreams: maxStreams, SendPingTimeout: idleTimeout},

		DisableGeneralOptionsHandler: true, // "OPTIONS *" must not bypass the audit log
	}
}

// Serve serves handler on l until ctx is done, and then returns nil. On shutdown, streams are aborted and waiting
// requests get status 503. Connections over the limits are closed as soon as they are accepted.
func Serve(ctx context.Context, l net.Listener, handler http.Handler, limits Limits) error {
	limits = limits.withDefaults()
	srv := NewHTTPServer(l.Addr().String(), limitStreams(handler, limits))
	srv.ConnState = limit.NewConnections(limits.Connections, limits.ClientShare).ConnState
	srv.BaseContext = func(net.Listener) context.Context { return ctx }
	serveErr := make(chan error, 1)
	go func() { serveErr <- srv.Serve(l) }()
	select {
	case err := <-serveErr:
		return err
	case <-ctx.Done():
	}
	grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownGrace)
	defer cancel()
	if err := srv.Shutdown(grace); err != nil {
		if err := srv.Close(); err != nil {
			return err
		}
	}
	if err := <-serveErr; !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}
