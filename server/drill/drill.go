// Package drill rehearses a recovery. It restores a backup in a temporary directory, and checks that a region could run
// from it.
package drill

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/raftstore/recovery/asset"
)

const (
	// poll is how often a drill looks for a copy that is still on its way.
	poll = 50 * time.Millisecond
	// liveTimeout limits the request to the live region.
	liveTimeout = time.Minute
)

// Config describes a drill. Errors name the corresponding flags of `rxvision recovery drill`.
type Config struct {
	Backup *recovery.Backup
	URL    string // of the backup's bucket
	Dir    string // an empty private directory; the caller removes it
	// Live returns a client of the live region, against which the loss is measured. If it fails, the drill estimates the
	// loss from the age of the backup.
	Live func() (*client.Client, error)

	Skip      []string // names from OptionalChecks
	Databases []string // databases that must have a dump
	Models    int      // number of model versions to load

	Wait       time.Duration // how long to wait for a copy that may still be on its way
	MaxLoss    time.Duration // largest loss that passes
	MaxDumpAge time.Duration // greatest age of a database's newest dump that passes

	ORTLibrary  string // path of the ONNX Runtime library
	Unisolated  bool   // load models even if they cannot be isolated from the recovery key
	PostgresBin string // directory of PostgreSQL's programs
}

// drill holds what one check leaves for the next.
type drill struct {
	Config
	replica *recovery.Replica // nil until the state is restored
	snap    *state.Snapshot
	opened  bool // the bucket holds a backup, and the key fits
	result  asset.DrillResult
}

// A check returns what it verified, or an error.
type check struct {
	name       string
	run        func(*drill, context.Context) (string, error)
	needsState bool
}

// checks lists the checks in order. The first two cannot be skipped.
var checks = []check{
	{"state", (*drill).checkState, false},
	{"loss", (*drill).checkLoss, true},
	{"keys", (*drill).checkKeys, true},
	{"certificates", (*drill).checkCertificates, false},
	{"models", (*drill).checkModels, true},
	{"checkpoints", (*drill).checkCheckpoints, true},
	{"artifacts", (*drill).checkArtifacts, false},
	{"databases", (*drill).checkDatabases, false},
	{"postgres", (*drill).checkPostgres, false},
}

// OptionalChecks returns the names of the checks that can be skipped.
func OptionalChecks() (names []string) {
	for _, check := range checks[2:] {
		names = append(names, check.name)
	}
	return names
}

func (c Config) validate() error {
	var errs []error
	for _, name := range c.Skip {
		if !slices.Contains(OptionalChecks(), name) {
			errs = append(errs, fmt.Errorf("--skip %q: use one of %s", name, strings.Join(OptionalChecks(), ", ")))
		}
	}
	for _, name := range c.Databases {
		errs = append(errs, asset.CheckDatabaseName(name))
	}
	if c.Models < 1 {
		errs = append(errs, fmt.Errorf("--models %d: want at least 1, or use --skip models", c.Models))
	}
	return errors.Join(errs...)
}

// Run runs the checks, writes a line for each to out, and records the result in the backup. It returns an error if a
// check fails.
func Run(ctx context.Context, c Config, out io.Writer) (err error) {
	if err := c.validate(); err != nil {
		return err
	}

	d := &drill{Config: c}
	r := &d.result
	r.Time = time.Now()
	for _, check := range checks {
		if slices.Contains(d.Skip, check.name) {
			r.Skipped = append(r.Skipped, check.name)
			fmt.Fprintf(out, "skipped %s\n", check.name)
			continue
		}
		outcome := "ok"
		text, err := d.runCheck(ctx, check)
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if err != nil {
			outcome = "FAILED"
			text = strings.ReplaceAll(err.Error(), "\n", "; ")
			r.Failed = append(r.Failed, check.name)
		}
		fmt.Fprintf(out, "%-7s %-12s  %s\n", outcome, check.name, cluster.Printable(text))
	}

	r.Duration = time.Since(r.Time)
	if len(r.Failed) > 0 {
		err = fmt.Errorf("the drill failed after %s: %s", roundMillis(r.Duration), strings.Join(r.Failed, ", "))
	}
	if !d.opened { // nobody could read a result that is written with the wrong key
		return err
	}
	if recordErr := asset.RecordDrill(ctx, d.Backup, r); recordErr != nil {
		err = errors.Join(err, fmt.Errorf("record the result of the drill: %w", recordErr))
	}
	if err == nil {
		fmt.Fprintf(out, "The drill passed. Loss: %s. Duration: %s.\n", roundMillis(r.Loss), roundMillis(r.Duration))
	}
	return err
}

func roundMillis(d time.Duration) time.Duration { return d.Round(time.Millisecond) }

// runCheck runs a check. If an object is missing, it tries again until --wait is over, because assets follow the state.
func (d *drill) runCheck(ctx context.Context, c check) (string, error) {
	if c.needsState && d.snap == nil {
		return "", errors.New("not checked, because the state could not be restored")
	}
	deadline := time.Now().Add(d.Wait)
	for {
		text, err := c.run(d, ctx)
		if !errors.Is(err, blob.ErrNotFound) || time.Now().After(deadline) {
			return text, err
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return "", ctx.Err()
		}
	}
}
