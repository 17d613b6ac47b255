package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/raftstore"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/raftstore/recovery/asset"
	"github.com/rxvision/rxvision/scheduler"
	"github.com/rxvision/rxvision/scheduler/promquery"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/checkpoints"
	"github.com/rxvision/rxvision/server/cost"
	"github.com/rxvision/rxvision/server/evaluations"
	"github.com/rxvision/rxvision/server/fleet"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/identity"
	"github.com/rxvision/rxvision/server/mlflow"
	"github.com/rxvision/rxvision/server/notify"
	"github.com/rxvision/rxvision/server/ownership"
	"github.com/rxvision/rxvision/server/planner"
	"github.com/rxvision/rxvision/server/registry"
	"github.com/rxvision/rxvision/server/setupsync"
)

// leaveTimeout limits how long a server tries to leave its region during shutdown.
const leaveTimeout = 30 * time.Second

// active holds the parts of a server that is a full member of its region.
type active struct {
	*instance
	store    *raftstore.Store
	blobs    *blob.Store   // nil if there is no artifact store
	archives *blob.Objects // nil if there are no scheduled archives
	// checkpointData holds the objects of checkpoints. It is nil if there is no artifact store.
	checkpointData *blob.Objects
	receipts       *blob.Objects // of uploaded model files; nil if there is no artifact store
	claims         *blob.Objects // of the state that owns the artifact store; nil if there is none
	historyData    *blob.Objects // of finished jobs; nil if there is no artifact store

	// assemble sets the following fields.
	owner       *ownership.Guard // nil if there is no artifact store
	links       *blob.Links      // nil unless that store is in S3
	keyring     *identity.Keyring
	keeper      *asset.Keeper // nil if the server keeps no backup
	saves       *checkpoints.Service
	evaluations *evaluations.Service
	planner     *planner.Planner
	outputs     *planner.Registrar
	nodes       *fleet.Server
	sched       *scheduler.Scheduler
	syncer      *setupsync.Syncer
	meter       *cost.Meter
	mlflow      *mlflow.Bridge
	prometheus  *promquery.Client
	history     *history.Service   // nil if there is no artifact store
	models      *registry.Registry // nil if there is no artifact store

	preloadRuns func(context.Context) error
}

// serveActive runs a server on an open store, and closes the store. It creates the parts first and the listeners last,
// so that no request reaches a partly initialized server. Shutdown happens in reverse order.
func (s *instance) serveActive(ctx context.Context, store *raftstore.Store) (err error) {
	defer func() { err = errors.Join(err, store.Close()) }()
	a := &active{instance: s, store: store}

	if a.blobs, err = s.openBlobs(ctx); err != nil {
		return err
	}
	if a.blobs != nil {
		defer func() { err = errors.Join(err, a.blobs.Close()) }()
		if a.checkpointData, err = a.blobs.Sub(ctx, "checkpoints"); err != nil {
			return fmt.Errorf("--blobs: open the checkpoint store: %w", err)
		}
		defer func() { err = errors.Join(err, a.checkpointData.Close()) }()
		if a.receipts, err = a.blobs.Sub(ctx, "uploads"); err != nil {
			return fmt.Errorf("--blobs: open the list of uploads: %w", err)
		}
		defer func() { err = errors.Join(err, a.receipts.Close()) }()
		if a.claims, err = a.blobs.Sub(ctx, "owner"); err != nil {
			return fmt.Errorf("--blobs: open the record of the store's owner: %w", err)
		}
		defer func() { err = errors.Join(err, a.claims.Close()) }()
		if a.historyData, err = a.blobs.Sub(ctx, "history"); err != nil {
			return fmt.Errorf("--blobs: open the history of jobs: %w", err)
		}
		defer func() { err = errors.Join(err, a.historyData.Close()) }()
	}
	if a.archives, err = s.openArchiveBucket(ctx); err != nil {
		return err
	}
	if a.archives != nil {
		defer func() { err = errors.Join(err, a.archives.Close()) }()
	}

	if err := a.assemble(); err != nil {
		return err
	}
	if err := a.serve(ctx); err != nil {
		return err
	}

	if leaveOn := s.conf.LeaveOn; leaveOn != nil && leaveOn(context.Cause(ctx)) {
		return a.leave()
	}
	return nil
}

// assemble creates the parts and connects them. It starts none of them.
func (a *active) assemble() (err error) {
	c := a.conf
	if a.blobs != nil {
		a.owner = a.newOwner()
		a.links = a.blobs.Links(a.receipts, a.log.With("part", "blobs"))
		a.blobs.BeforeWrite = a.owner.CheckWrite
		for _, objects := range []*blob.Objects{a.checkpointData, a.receipts, a.historyData} {
			objects.BeforeWrite = a.owner.CheckWrite
		}
	}
	a.keeper, a.keyring = a.newKeeper(a.store, a.blobs, a.checkpointData, a.mayDelete)
	if a.keeper != nil {
		a.metrics.MustRegister(a.keeper)
	}

	a.saves = a.newCheckpoints()
	a.evaluations = &evaluations.Service{
		Store: a.store, Trees: a.saves, Logger: a.log.With("part", "evaluation"), Panics: a.panics,
	}

	// The fleet server serves artifacts from the registry, and the registry uses the fleet server to check models.
	// Create the fleet server first, with a placeholder for the registry.
	artifacts := &lateBlobs{noBlobs{}}
	a.nodes = a.newFleet(artifacts)
	if a.blobs != nil {
		a.models = a.newRegistry()
		artifacts.Blobs = a.models
		a.history = a.newHistory()
	}

	a.mlflow = a.newBridge()
	a.metrics.MustRegister(a.mlflow)
	a.nodes.OfferMLflow(a.mlflow.Enabled())
	a.diag.SetMetrics(a.readMetrics)
	if a.prometheus, err = a.newPrometheus(); err != nil {
		return err
	}
	if a.sched, err = a.newScheduler(); err != nil {
		return err
	}
	a.meter = cost.New(cost.Config{
		Store: a.store, Utilization: a.nodes.Utilization, Tokens: a.nodes.TokensUsed, Interval: c.CostInterval,
		Logger: a.log.With("part", "cost"), Registerer: a.metrics, Panics: a.panics,
	})
	a.syncer = a.newSyncer()
	a.store.SetQueryHandler(leaderQueryHandler(a.sched, a.shipper, a.syncer, a.store.ID()))
	return nil
}

// serve opens the listeners and runs all parts, until ctx is done, a part fails or the server leaves through the API.
func (a *active) serve(ctx context.Context) error {
	c := a.conf
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	server := a.newAPI(a.apiConfig(stop))
	a.planner = server.JobPlanner()
	a.preloadRuns = server.PreloadRuns
	a.evaluations.Start = a.planner.Evaluate
	a.outputs = &planner.Registrar{
		Store: a.store, Trees: a.saves, Registry: a.models, IsLeader: a.store.IsLeader, Rights: server.RightsOf,
		Logger: a.log.With("part", "planner"), Panics: a.panics,
	}
	handler := a.guard(server)
	rpcServer := a.newRPCServer()

	rpc, err := net.Listen("tcp", c.RPC.Listen)
	if err != nil {
		return fmt.Errorf("listen for agents and gateways: %w", err)
	}
	web, err := a.listenHTTP()
	if err != nil {
		rpc.Close()
		return err
	}
	proxy, err := a.listenMLflow()
	if err != nil {
		rpc.Close()
		web.Close()
		return err
	}

	g, ctx := errgroup.WithContext(ctx)
	ctx = c.Consul.Announce(ctx, g, a.consulProcess(web, rpc), c.Region, c.Version, a.log)
	a.startParts(ctx, g)
	g.Go(func() error { return rpcServer.Serve(rpc) })
	g.Go(func() error { return api.Serve(ctx, a.certs.https(web), handler, c.Limits) })
	g.Go(func() error { return api.Serve(ctx, a.nodes.Tunnels(), tunnelHandler(server, handler), c.Limits) })
	if proxy != nil {
		g.Go(func() error { return api.Serve(ctx, a.certs.https(proxy), a.mlflowHandler(server), c.Limits) })
		g.Go(func() error { return a.mlflow.Run(ctx) })
	} else {
		g.Go(func() error { return a.followMLflowAddon(ctx, server) })
	}
	g.Go(func() error {
		<-ctx.Done()
		rpcServer.Stop() // agents and gateways keep running and reconnect
		return nil
	})

	a.log.Info("server is up",
		"name", c.Name, "http", c.HTTP.Listen, "rpc", c.RPC.Listen, "raft", c.Raft.Listen, "version", c.Version)
	if c.Listening != nil {
		c.Listening(web.Addr(), rpc.Addr())
	}
	return g.Wait()
}

// startParts runs the background work of all parts in g, until ctx is done.
func (a *active) startParts(ctx context.Context, g *errgroup.Group) {
	// The parts that start goroutines guard those themselves.
	loop := func(name string, run func(context.Context) error) {
		g.Go(func() error { return a.panics.Loop(ctx, name, run) })
	}

	a.peers.Follow(ctx, g, a.store.Rediscover)
	a.keepCertificates(ctx, g)
	g.Go(func() error { return a.nodes.Run(ctx) })
	g.Go(func() error { return a.sched.Run(ctx) })
	loop("locks", func(ctx context.Context) error {
		return scheduler.ExpireLocks(ctx, a.store, a.log.With("part", "scheduler"))
	})
	loop("setup", a.syncer.Run)
	loop("costs", a.meter.Run)
	loop("checkpoints", func(ctx context.Context) error { return a.saves.Run(ctx, a.mayDelete) })
	loop("evaluations", a.evaluations.Run)
	notifier := &notify.Notifier{
		Store: a.store, Decrypt: a.keyring.Decrypt, Logger: a.log.With("part", "webhooks"), Panics: a.panics,
	}
	loop("webhooks", notifier.Run)
	loop("keyring", a.keyring.Run)
	loop("events", func(ctx context.Context) error { return api.KeepEvents(ctx, a.store) })
	if a.blobs != nil {
		loop("outputs", a.outputs.Run)
		loop("curves", a.preloadRuns)
		loop("ownership", a.owner.Run)
		g.Go(func() error { return a.history.Run(ctx) })
		loop("models", func(ctx context.Context) error { return sweep(ctx, a.store, a.models, a.log) })
	}
	if a.archives != nil {
		g.Go(func() error { return a.runArchiver(ctx) })
	}
	if a.shipper != nil {
		g.Go(func() error { return a.shipper.Run(ctx, shippedStore{a.store}, a.keeper) })
		g.Go(func() error { return a.keeper.Run(ctx) })
	}
	if a.promoted {
		g.Go(func() error { return adoptKeyring(ctx, a.keyring, a.log) })
		g.Go(func() error {
			a.keeper.DropLostCheckpoints(ctx, a.store.Apply)
			return nil
		})
	}
}

// leave removes the server from its region, after it has stopped serving.
func (a *active) leave() error {
	ctx, cancel := context.WithTimeout(context.Background(), leaveTimeout)
	defer cancel()
	if err := a.store.Leave(ctx); err != nil {
		return fmt.Errorf("leave the region: %w; this server is still a member: "+
			"remove it with nomad server force-leave %s, or restart it", err, a.conf.Name)
	}
	a.log.Info("this server has left the region")
	return nil
}

func (a *active) newFleet(artifacts fleet.Blobs) *fleet.Server {
	conf := fleet.Config{
		Name:        a.conf.Name,
		Store:       a.store,
		Peers:       peerNet{a.store},
		ReadIndex:   a.store.ReadIndex,
		Blobs:       artifacts,
		Links:       a.links,
		Checkpoints: a.saves.Serve,
		Signer:      a.keyring,
		TTL:         a.conf.HeartbeatTTL,
		LostAfter:   a.conf.LostAfter,
		Diagnose:    a.diag.ServeJSON,
		Logger:      a.log.With("part", "fleet"),
		Panics:      a.panics,
		Registerer:  a.metrics,
	}
	if a.certs != nil {
		conf.RequireIdentity = true
		conf.ACLDisabled = !a.conf.ACL
		conf.Issuer = a.certs.issuer
	}
	if a.shipper != nil {
		conf.Fenced = a.shipper.Fenced
	}
	return fleet.NewServer(conf)
}

func (a *active) newCheckpoints() *checkpoints.Service {
	conf := checkpoints.Config{
		Store: verifiedStore{a.store, a.owner}, Objects: a.checkpointData, Links: a.links,
		Logger: a.log.With("part", "checkpoints"), Registerer: a.metrics, Panics: a.panics,
	}
	if a.keeper != nil {
		conf.Backup = a.keeper.CheckpointObject
	}
	return checkpoints.New(conf)
}

// confirmLead returns nil if this server's state is current, and no other site may have been promoted.
func (a *active) confirmLead(ctx context.Context) error {
	if a.shipper != nil && a.shipper.Fenced() {
		return errors.New("this site is fenced")
	}
	return a.store.ReadIndex(ctx, true)
}

func (a *active) newRegistry() *registry.Registry {
	conf := registry.Config{
		Store: verifiedStore{a.store, a.owner}, Blobs: a.blobs, Checker: a.nodes, MayDelete: a.mayDelete,
		MaxModel: a.conf.MaxModelBytes, MaxPushes: a.conf.Limits.Uploads,
		Logger: a.log.With("part", "registry"), KeepDeleted: a.conf.KeepDeletedModels, Receipts: a.receipts,
	}
	if a.keeper != nil {
		conf.Backup = a.keeper
		conf.RestorePoints = append(conf.RestorePoints, a.backup.Oldest)
	}
	if a.archives != nil {
		conf.RestorePoints = append(conf.RestorePoints, func(ctx context.Context) (time.Time, error) {
			return recovery.OldestArchive(ctx, a.archives, a.conf.Region)
		})
	}
	return registry.New(conf)
}

func (a *active) newScheduler() (*scheduler.Scheduler, error) {
	conf := scheduler.Config{
		Store: a.store, Retention: a.conf.Retention, Metrics: a.nodes, Prometheus: a.prometheus,
		Logger: a.log.With("part", "scheduler"), Registerer: a.metrics, Panics: a.panics,
	}
	return scheduler.New(conf)
}

// apiConfig connects the API to the other parts. The API calls stop after the server has left its region.
func (a *active) apiConfig(stop func()) api.Config {
	plans := dryRuns{new(scheduler.DryRuns), a.store}
	caller := nodeCaller{a.nodes}
	resetFile := filepath.Join(a.conf.DataDir, local.BootstrapResetFile)
	conf := api.Config{
		ID:          a.store.ID(),
		Store:       a.store,
		Discovery:   a.store,
		Archives:    archives{a.store},
		Servers:     servers{a.store, stop},
		Nodes:       caller,
		Volumes:     caller,
		Agents:      caller,
		Controllers: a.nodes,
		Gateways:    a.nodes.Gateways,
		Planner:     plans,
		Autoscaler:  plans,
		Collector:   a.sched,
		Checkpoints: a.saves,
		Evaluations: a.evaluations,
		Trees:       a.saves,
		Workers:     a.sched,
		Demand:      demandOf,
		Console:     a.consoleConfig(),
		MLflow:      a.mlflow,
		Keyring:     a.keyring,
		ACL:         api.ACL{BootstrapReset: bootstrapReset(resetFile, a.log)},
		Registry:    a.metrics,
	}
	conf.ServerProblems = a.syncer.Problems
	conf.CheckFiles = func(ctx context.Context) []error {
		snap := a.store.State().Snapshot()
		return []error{
			asset.CheckModelFiles(ctx, snap, a.blobs, a.backup),
			asset.CheckCheckpointFiles(ctx, snap, a.checkpointData, a.backup),
		}
	}
	conf.Unreachable = func(alloc string) bool {
		gateways, _ := a.nodes.Mean(alloc, pb.MetricUnreachable, 15*time.Second)
		return gateways > 0
	}
	if !a.conf.Dev {
		conf.CA = a.certs.readCA
	}
	if a.blobs != nil {
		conf.SharedStore = a.blobs.Shared()
		conf.BlobOwner = a.owner
		conf.Models = a.models
		conf.History = a.history
		conf.Collector = recordingCollector{a}
	}
	if a.shipper != nil {
		conf.Recovery = recoveryAPI{a.shipper, a.backup.Keys(), a.keeper, a.conf, a.syncer}
	}
	return conf
}

// newRPCServer returns the gRPC server for agents and gateways.
func (a *active) newRPCServer() *grpc.Server {
	s := grpc.NewServer(append(a.certs.rpc(),
		grpc.MaxRecvMsgSize(fleet.MaxMessage),
		grpc.MaxSendMsgSize(pb.MaxRoutes),
		grpc.ChainUnaryInterceptor(a.nodes.GuardCall),
		grpc.ChainStreamInterceptor(a.nodes.GuardStream),
		grpc.ForceServerCodecV2(pb.Codec),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}),
	)...)
	pb.RegisterFleetServer(s, a.nodes)
	return s
}
