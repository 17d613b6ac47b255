// Package asset backs up what the replicated state refers to but does not contain: models, keys, certificates,
// checkpoints, MLflow's artifacts and databases.
//
// A [Keeper] runs in each server. It copies what servers can reach, and reports what the backup lacks. Commands copy
// the rest, with [Postgres.Save] and [RunPostgres]. The file DESIGN.md explains the decisions.
package asset

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"strings"
	"sync"
	"time"

	cloud "gocloud.dev/blob"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/raftstore/recovery"
)

const (
	// pollInterval is how often the state is checked for new models and keys.
	pollInterval = 100 * time.Millisecond
	// retryInterval replaces pollInterval after an error.
	retryInterval = time.Second
	// refreshInterval is how often a server looks for what other processes have added to the backup. Listings cost
	// money, so the interval grows to maxRefreshInterval while they show no change; see refreshPause.
	refreshInterval    = 3 * time.Second
	maxRefreshInterval = 30 * time.Second
	// auditInterval is how often a server looks for copies that have disappeared from the backup.
	auditInterval = 10 * time.Minute
	// maxNames is how many items one message names.
	maxNames = 10
)

// Config configures a Keeper. Backup, State and Logger are required.
type Config struct {
	Backup *recovery.Backup
	State  func() *state.State
	Logger *slog.Logger
	Panics *panics.Guard // may be nil

	// Blobs is the server's model store, or nil if it has none.
	Blobs *blob.Store
	// Checkpoints holds the objects of checkpoints. Ship copies them, unless it is nil.
	Checkpoints *blob.Objects
	// MayDelete reports whether the state is current and owns Checkpoints. If it is nil, the state always does.
	MayDelete func(context.Context) bool
	// MLflow is this site's store of MLflow's artifacts, or nil if they are not copied.
	MLflow *cloud.Bucket
	// Sync makes a push wait for the copy of its model.
	Sync bool
	// Export returns the decrypted parts of a root key. Ship requires it.
	Export func(context.Context, *cluster.RootKey) ([]byte, error)
	// TLS returns the server's current files. It is nil if the server does not use TLS.
	TLS func() (*TLS, error)
	// Databases names the databases that the backup should contain.
	Databases []string
}

// A Keeper copies a server's assets to the backup and back. It implements [recovery.Asset], and is safe for concurrent
// use.
type Keeper struct {
	cfg       Config
	artifacts artifactList

	mu       sync.Mutex
	copied   map[string]map[string]bool // names of the known objects, by directory
	dumps    map[string]time.Time       // time of the newest dump, by database
	drills   Drills
	postgres postgresReports
	read     bool                          // the backup has been read once
	readErr  error                         // from the last attempt to read it
	tlsStale bool                          // the files have changed since they were copied
	busy     map[blob.Digest]chan struct{} // transfers in progress; each channel is closed at the end

	mlflowCopied   mlflowReport // of the server that ships
	mlflowRestored mlflowReport // of this server, if it is a standby
}

// New returns a Keeper. It does no background work until Run or Ship is called.
func New(cfg Config) *Keeper {
	return &Keeper{cfg: cfg, copied: map[string]map[string]bool{}, busy: map[blob.Digest]chan struct{}{}}
}

// State returns the state whose assets the keeper copies.
func (k *Keeper) State() *state.State { return k.cfg.State() }

// Run tracks the contents of the backup, and restores the models that the server's store lacks, until ctx is done.
// Call it on every server, active or standby.
func (k *Keeper) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	var audited, changed, due time.Time
	var contents string
	wg.Go(func() {
		k.repeat(ctx, "read the contents of the backup", refreshInterval, func(ctx context.Context) error {
			now := time.Now()
			if now.Before(due) {
				return nil
			}
			audit := now.Sub(audited) > auditInterval
			err := k.refresh(ctx, audit)
			if audit && err == nil {
				audited = now
			}
			if current := k.contents(); current != contents || err != nil {
				contents = current
				changed = now
			}
			due = now.Add(refreshPause(now.Sub(changed)))
			k.mu.Lock()
			defer k.mu.Unlock()
			k.readErr = err
			return err
		})
	})
	if k.cfg.Blobs != nil {
		present := map[blob.Digest]bool{}
		k.repeat(ctx, "restore models from the backup", retryInterval, func(ctx context.Context) error {
			return k.restoreModels(ctx, present)
		})
	}
	wg.Wait()
	return nil
}

// refreshPause returns the time until the next refresh of a backup whose contents have been the same for a while.
func refreshPause(unchanged time.Duration) time.Duration {
	return min(max(unchanged/10, refreshInterval), maxRefreshInterval)
}

// contents returns a text that changes when objects, dumps or drills are added to the backup.
func (k *Keeper) contents() string {
	k.mu.Lock()
	defer k.mu.Unlock()
	objects := 0
	for _, names := range k.copied {
		objects += len(names)
	}
	return fmt.Sprint(objects, k.dumps, k.drills.Last)
}

// Ship copies models, checkpoints, MLflow's artifacts, root keys and TLS files to the backup until ctx is done.
func (k *Keeper) Ship(ctx context.Context) error {
	var wg sync.WaitGroup // a large model must not delay a key
	wg.Go(func() { k.repeat(ctx, "copy root keys to the backup", pollInterval, k.shipRootKeys) })
	wg.Go(func() { k.mirrorMLflow(ctx, true) })
	if k.cfg.Blobs != nil {
		wg.Go(func() { k.repeat(ctx, "copy models to the backup", pollInterval, k.shipModels) })
	}
	if k.cfg.Checkpoints != nil {
		wg.Go(func() { k.restoreCheckpoints(ctx) })
		pruner := &checkpointPruner{keeper: k}
		wg.Go(func() {
			k.repeat(ctx, "copy checkpoints to the backup", retryInterval, func(ctx context.Context) error {
				return errors.Join(k.shipCheckpoints(ctx), pruner.prune(ctx, time.Now()))
			})
		})
	}
	if k.cfg.TLS != nil {
		var last TLS
		wg.Go(func() {
			k.repeat(ctx, "copy the TLS files to the backup", refreshInterval, func(ctx context.Context) error {
				return k.shipTLS(ctx, &last)
			})
		})
	}
	wg.Wait()
	k.setTLSStale(false) // the next server to ship copies its own files
	return nil
}

// repeat calls step until ctx is done. It logs the first error of a series, and then one per minute.
func (k *Keeper) repeat(ctx context.Context, what string, interval time.Duration, step func(context.Context) error) {
	var logged time.Time
	for {
		pause := interval
		switch err := k.cfg.Panics.Try("backup", what, func() error { return step(ctx) }); {
		case ctx.Err() != nil:
			return
		case err == nil:
			logged = time.Time{}
		default:
			pause = max(interval, retryInterval)
			if time.Since(logged) > time.Minute {
				logged = time.Now()
				k.cfg.Logger.Warn("a part of the backup failed; retrying", "step", what, "error", err)
			}
		}
		if !sleep.For(ctx, pause) {
			return
		}
	}
}

// refresh reads what the backup contains. Unless audit is set, it skips the long listing of models if none is missing.
func (k *Keeper) refresh(ctx context.Context, audit bool) error {
	for _, dir := range []string{secretsDir, rootKeysDir, checkpointIndex} {
		lost, err := k.list(ctx, dir)
		if err != nil {
			return err
		}
		audit = audit || lost // the bucket may have been emptied
	}
	if audit || len(k.uncopiedArtifacts()) > 0 {
		if _, err := k.list(ctx, modelIndex); err != nil {
			return err
		}
	}
	dumps, err := NewestDumps(ctx, k.cfg.Backup)
	if err != nil {
		return err
	}
	postgres, err := readReports(ctx, k.cfg.Backup)
	if err != nil {
		return err
	}
	var mlflow mlflowReport
	if k.cfg.MLflow != nil {
		if err := k.cfg.Backup.GetJSON(ctx, mlflowReportKey, &mlflow); err != nil && !isNotFound(err) {
			return err
		}
	}
	drills, err := ReadDrills(ctx, k.cfg.Backup)
	k.mu.Lock()
	defer k.mu.Unlock()
	k.dumps = dumps
	k.postgres = postgres
	k.mlflowCopied = mlflow
	k.read = true
	if err == nil {
		k.drills = drills
	}
	return err
}

// list updates the known objects in a directory, and reports whether one has disappeared.
func (k *Keeper) list(ctx context.Context, dir string) (lost bool, err error) {
	k.mu.Lock()
	before := maps.Clone(k.copied[dir])
	k.mu.Unlock()
	found, err := nameSet(ctx, k.cfg.Backup, dir)
	if err != nil {
		return false, err
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	for name := range k.copied[dir] {
		if !before[name] { // copied during the listing
			found[name] = true
		}
		lost = lost || !found[name]
	}
	k.copied[dir] = found
	return lost, nil
}

// has reports whether the backup is known to contain an object.
func (k *Keeper) has(dir, name string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.copied[dir][name]
}

// note records that the backup contains an object.
func (k *Keeper) note(dir, name string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.copied[dir] == nil {
		k.copied[dir] = map[string]bool{}
	}
	k.copied[dir][name] = true
}

// Missing describes what would be missing if the region were lost now. It sends no requests, so copies that other
// processes made count only after up to 30 seconds.
func (k *Keeper) Missing() (missing []string) {
	k.mu.Lock()
	read := k.read
	dumps := k.dumps
	tlsStale := k.tlsStale
	k.mu.Unlock()
	if !read {
		return []string{"unknown: this server has not yet read which models, keys and databases the backup contains"}
	}
	add := func(what string, names []string) {
		if len(names) > 0 {
			missing = append(missing, what+": "+summary(names))
		}
	}
	add("models", versionsOf(k.uncopiedArtifacts()))
	var keys []string
	for _, key := range k.uncopiedRootKeys() {
		keys = append(keys, key.KeyID)
	}
	add("root keys", keys)
	if k.cfg.TLS != nil && (tlsStale || !k.has(secretsDir, tlsName)) {
		missing = append(missing, "the current TLS files of the servers")
	}
	add("checkpoints", k.uncopiedCheckpoints())
	return append(missing, missingDatabases(k.cfg.Databases, dumps)...)
}

// Problems describes what needs an operator's attention.
func (k *Keeper) Problems() []string {
	_, problems := k.MLflowStatus()
	if k.cfg.Blobs == nil && len(k.allArtifacts()) > 0 {
		problems = append(problems, "this server has no store for the region's models: set --blobs")
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if last := k.drills.Last; last != nil && len(last.Failed) > 0 {
		problems = append(problems, "the last drill failed: see its output, and run `rxvision recovery drill` again")
	}
	_, postgres := k.postgres.describe(time.Now())
	return append(problems, postgres...)
}

// summary joins the first few names.
func summary(names []string) string {
	if len(names) <= maxNames {
		return strings.Join(names, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(names[:maxNames], ", "), len(names)-maxNames)
}
