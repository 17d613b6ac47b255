package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/raftstore"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/server/api"
)

// awaitActive returns once this server may run Raft, and adjusts conf for that. A standby follows the backup until its
// site is promoted. If ctx is done first, awaitActive returns nil.
func (s *instance) awaitActive(ctx context.Context, conf *raftstore.Config) error {
	hasCluster, err := raftstore.HasCluster(conf.Dir)
	if err != nil {
		return err
	}
	role, err := s.member.Role(ctx, hasCluster)
	switch {
	case err != nil:
		return err
	case role == recovery.RoleActive:
		return nil
	case role == recovery.RoleJoin:
		conf.BootstrapExpect = 0
		return nil
	}

	// The old log may hold acknowledged writes that never reached the backup, so keep it.
	aside := conf.Dir + ".old-" + time.Now().UTC().Format("20060102T150405.000Z")
	if err := os.Rename(conf.Dir, aside); err == nil {
		s.log.Warn("moved the obsolete Raft data aside; delete it once you no longer need it", "directory", aside)
	} else if !errors.Is(err, os.ErrNotExist) {
		return err
	}

	activation, err := s.serveStandby(ctx)
	if activation != nil {
		conf.BootstrapExpect = 0
		conf.Seed = activation.Seed
		conf.RetryJoin = append(slices.Clone(conf.RetryJoin), activation.Join...)
	}
	return err
}

// serveStandby follows the backup and serves reads until this site is promoted or ctx is done.
func (s *instance) serveStandby(ctx context.Context) (*recovery.Activation, error) {
	standby := s.member.NewStandby()
	blobs, err := s.openBlobs(ctx)
	if err != nil {
		return nil, err
	}
	if blobs != nil {
		defer blobs.Close()
	}
	keeper, keyring := s.newKeeper(standby, blobs, nil, nil)
	reg := s.newMetrics()
	reg.MustRegister(append(standby.Metrics(), keeper)...)

	web, err := s.listenHTTP()
	if err != nil {
		return nil, err
	}
	handler := s.handler(api.Config{
		Store: standby, Recovery: recoveryAPI{standby, s.backup.Keys(), keeper, s.conf, nil}, Keyring: keyring,
		Registry: reg,
	})

	ctx, stop := context.WithCancel(ctx)
	defer stop()
	g, ctx := errgroup.WithContext(ctx)
	s.announceStandby(ctx, web)
	s.keepCertificates(ctx, g)
	g.Go(func() error { return keeper.Run(ctx) })
	g.Go(func() error { return keeper.FollowMLflow(ctx) })
	g.Go(func() error {
		// A promotion needs only the port. Do not make it wait for slow clients to disconnect.
		closed := make(chan struct{})
		failed := make(chan error, 1)
		listener := notifyingListener{s.certs.https(web), sync.OnceFunc(func() { close(closed) })}
		go func() { failed <- api.Serve(ctx, listener, handler, s.conf.Limits) }()
		if <-closed; ctx.Err() != nil {
			return nil
		}
		return <-failed
	})

	s.log.Info("standby is up", "name", s.conf.Name, "site", s.conf.Backup.site(), "http", s.conf.HTTP.Listen)
	activation := standby.Run(ctx)
	stop()
	return activation, g.Wait()
}

// notifyingListener calls a function after it is closed.
type notifyingListener struct {
	net.Listener
	closed func()
}

func (l notifyingListener) Close() error {
	defer l.closed()
	return l.Listener.Close()
}

// checkPromotion returns an error if this server could not decrypt the variables and secrets of a state.
func (p *process) checkPromotion(snap *state.Snapshot) error {
	err := p.checkKeys(snap)
	if err != nil && !p.backup.Keys().CanRecover() {
		return fmt.Errorf("%w. The site that was last active has that key: copy its keyring.key, "+
			"or restart with --recovery-key-file to use the copies in the backup", err)
	}
	return err
}

// runPromoteHook runs --promote-hook once. Its output goes to files in dir.
func (p *process) runPromoteHook(ctx context.Context, dir string, e recovery.Epoch) error {
	c := p.conf
	path, err := filepath.Abs(c.Backup.PromoteHook)
	if err != nil {
		return err
	}
	const logBytes = 1 << 20
	hook, err := proc.Start(proc.Spec{
		Path: path, Dir: dir, StatusFile: filepath.Join(dir, "hook.status"), DieWithParent: true, LeaveOrphans: true,
		Env: append(os.Environ(), "PROMOTED_REGION="+c.Region, "PROMOTED_SITE="+e.Site,
			"PROMOTED_EPOCH="+strconv.FormatUint(e.Number, 10),
			"PROMOTED_HTTP_ADDR="+c.HTTP.advertised(), "PROMOTED_RPC_ADDR="+c.RPC.advertised()),
		Stdout: proc.LogFiles{Dir: dir, Name: "hook.stdout", MaxFiles: 2, MaxBytes: logBytes},
		Stderr: proc.LogFiles{Dir: dir, Name: "hook.stderr", MaxFiles: 2, MaxBytes: logBytes},
	})
	if err != nil {
		return fmt.Errorf("start %s: %w", path, err)
	}

	ctx, cancel := context.WithTimeout(ctx, hookTimeout)
	defer cancel()
	status, err := hook.Wait(ctx)
	if err != nil {
		return errors.Join(fmt.Errorf("%s did not finish within %s: %w", path, hookTimeout, err), hook.Kill())
	}
	if !status.Success() {
		return fmt.Errorf("%s: %s; its output is in %s", path, status, filepath.Join(dir, "hook.std*"))
	}
	return nil
}
