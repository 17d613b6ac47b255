// Package setupsync keeps the servers of a site equally configured, and reports those that are not.
//
// `rxvision server init` writes the settings and keys that all servers need to a setup file. Only root can decrypt
// that file. Servers pass its newest version to each other through the leader, and copy it to the backup. Root applies
// a version that a server has received; see package firstboot.
//
// With the same messages, each server reports whether it reaches the store and the backup.
package setupsync

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/internal/atomicfile"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// ReceivedFile is the file in a server's data directory that holds a setup from another server.
	ReceivedFile = "setup.received"
	// PendingSuffix is appended to Config.File for a file that exists while the server may have to restart for it.
	PendingSuffix = ".pending"
	// BackupObject is the key of the setup in the backup's bucket.
	BackupObject = "setup/region"
	// VersionBytes is the length of the text at the start of a setup. A newer setup has a greater text.
	VersionBytes = 32
	// MaxBytes limits the size of a setup.
	MaxBytes = 1 << 20

	reportInterval = time.Second
	reportLife     = 10 * time.Second
	// probeInterval is the time between two checks of the storage that succeed, and the time limit of each.
	probeInterval = 10 * time.Second
	// handOutInterval lets the leader notice a restart before it hands a setup to the next server.
	handOutInterval = 10 * time.Second
	// applyTimeout is how long a host may take to apply a setup.
	applyTimeout = 30 * time.Second
	// turnTimeout is how long a server may wait for a setup before that is a problem.
	turnTimeout = 2 * time.Minute
	// claimTimeout is how long a server may take to see the claim of a new store.
	claimTimeout = 5 * time.Second
)

// ErrStarting makes a Syncer repeat Config.CheckBackup soon, without reporting a problem.
var ErrStarting = errors.New("the backup is starting")

// Version returns the version of a setup, or "" if it is empty.
func Version(setup []byte) string { return string(setup[:min(len(setup), VersionBytes)]) }

// Config configures a Syncer.
type Config struct {
	ID, Name string // of this server
	File     string // the setup that this host has applied; "" if the host is configured in another way
	Received string // path of ReceivedFile

	// Ask calls Answer on the leader.
	Ask func(context.Context, []byte) ([]byte, error)
	// Voters returns whether each voter is healthy, by ID. It is called on the leader, and returns nil if it cannot tell.
	Voters func(context.Context) map[string]bool
	// CheckStore reports whether a state has claimed the store of models.
	CheckStore func(context.Context) (claimed bool, err error)
	// CheckBackup returns an error if the backup is unusable. It may copy the setup, which may be empty, to the backup.
	// It is nil if the server keeps no backup.
	CheckBackup func(ctx context.Context, setup []byte) error
}

// A report describes one server. The leader replies with one that describes all.
type report struct {
	ID       string
	Backup   bool
	Claimed  bool
	Problems []string
	Version  string // of the newest setup that the sender has; "" for none
	Accepts  bool   // the server's host applies setups
	Applying bool   // the server has a setup for which it may still restart
	Setup    []byte // nil unless the receiver lacks it

	at time.Time
}

// A Syncer is one server's part in the exchange. It is safe for concurrent use.
type Syncer struct {
	cfg Config

	mu      sync.Mutex
	storage report // the result of the last probe
	site    report // the leader's last reply

	// The leader uses these fields.
	reports   map[string]report
	newest    []byte
	handedOut time.Time
	applying  map[string]bool // Applying of each server's last report; unlike the report, it never expires

	// These fields belong to Run.
	unreceived, unapplied, unclaimed condition
}

// A condition measures how long something has been true.
type condition struct{ since time.Time }

func (c *condition) lasts(holds bool, limit time.Duration) bool {
	if !holds || c.since.IsZero() {
		c.since = time.Now()
	}
	return time.Since(c.since) > limit
}

// New returns a Syncer.
func New(cfg Config) *Syncer {
	return &Syncer{cfg: cfg, reports: map[string]report{}, applying: map[string]bool{}, storage: report{at: time.Now()}}
}

// Problems describes the servers of the site that need an operator.
func (s *Syncer) Problems() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.site.Problems)
}

// Run reports to the leader until ctx is done.
func (s *Syncer) Run(ctx context.Context) error {
	go s.keepProbing(ctx) // not awaited: a file system can hang
	for ok := true; ok; ok = sleep.For(ctx, reportInterval) {
		_ = s.exchange(ctx) // other parts report a missing leader and a failing disk
	}
	return nil
}

func (s *Syncer) keepProbing(ctx context.Context) {
	var last report
	for ok := true; ok; ok = sleep.For(ctx, reportInterval) {
		setup, _ := os.ReadFile(s.cfg.File) // it may be missing
		settled := last.Claimed && last.Problems == nil && last.Version == Version(setup)
		if settled && time.Since(last.at) < probeInterval {
			continue
		}

		last = s.probe(ctx, setup)
		s.mu.Lock()
		s.storage = last
		s.mu.Unlock()
	}
}

func (s *Syncer) probe(ctx context.Context, setup []byte) report {
	ctx, cancel := context.WithTimeout(ctx, probeInterval)
	defer cancel()
	claimed, err := s.cfg.CheckStore(ctx)
	r := report{Version: Version(setup), Claimed: claimed}
	if err != nil {
		r.Problems = append(r.Problems, fmt.Sprintf("%s cannot use the store of models: %v", s.cfg.Name, err))
	}

	if s.cfg.CheckBackup != nil {
		if err := s.cfg.CheckBackup(ctx, setup); errors.Is(err, ErrStarting) {
			r.Version = ""
		} else if err != nil {
			r.Problems = append(r.Problems, fmt.Sprintf("%s cannot use the backup: %v", s.cfg.Name, err))
		}
	}
	r.at = time.Now()
	return r
}

// describe returns this server's report.
func (s *Syncer) describe() report {
	s.mu.Lock()
	storage, site := s.storage, s.site
	s.mu.Unlock()
	applied, _ := os.ReadFile(s.cfg.File)      // it may be missing
	received, _ := os.ReadFile(s.cfg.Received) // likewise
	r := report{
		ID: s.cfg.ID, Backup: s.cfg.CheckBackup != nil, Claimed: storage.Claimed, Problems: slices.Clone(storage.Problems),
		Version: max(Version(applied), Version(received)), Accepts: s.cfg.File != "",
	}
	if r.Accepts {
		_, err := os.Stat(s.cfg.File + PendingSuffix) // after the setup, which the host writes second
		r.Applying = err == nil || r.Version > Version(applied)
	}
	if Version(applied) > site.Version {
		r.Setup = applied
	}

	problem := func(text string) { r.Problems = append(r.Problems, s.cfg.Name+" "+text) }
	fix := "give it the settings of the other servers"
	if r.Accepts {
		fix = "run `rxvision server init` on a server that has one, and then on this one"
	}
	if site.Backup && !r.Backup {
		problem("has no backup, which therefore stops while it leads: " + fix)
	}
	if s.unreceived.lasts(r.Accepts && r.Version < site.Version, turnTimeout) {
		problem("is waiting for the region's settings, because it cannot restart safely: repair the other servers")
	}
	if s.unapplied.lasts(r.Applying, applyTimeout) {
		problem("has not applied the region's settings: run `rxvision server init` on it")
	}
	if s.unclaimed.lasts(site.Claimed && !r.Claimed && storage.Problems == nil, claimTimeout) {
		problem("does not see the store of models that the other servers use: check --blobs, and that it is mounted")
	}
	if time.Since(storage.at) > 3*probeInterval {
		problem("gets no response from the store of models or from the backup: check their mounts")
	}
	return r
}

// exchange sends one report, and stores a setup in the reply.
func (s *Syncer) exchange(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, reportLife)
	defer cancel()
	own := s.describe()
	query, err := json.Marshal(own)
	if err != nil {
		return err
	}

	var site report
	reply, err := s.cfg.Ask(ctx, query)
	if err == nil {
		err = json.Unmarshal(reply, &site)
	}
	if err != nil {
		site = report{Problems: own.Problems}
	}
	s.mu.Lock()
	s.site = site
	s.mu.Unlock()

	if site.Setup == nil {
		return err
	}
	return atomicfile.Write(s.cfg.Received, site.Setup)
}

// Answer handles a server's report on the leader.
func (s *Syncer) Answer(ctx context.Context, query []byte) ([]byte, error) {
	r := report{at: time.Now()}
	if json.Unmarshal(query, &r) != nil || len(r.Setup) > MaxBytes {
		return nil, errors.New("invalid report on a server's setup")
	}
	voters := s.cfg.Voters(ctx)

	s.mu.Lock()
	defer s.mu.Unlock()
	if Version(r.Setup) > Version(s.newest) {
		s.newest = r.Setup
	}
	s.reports[r.ID] = r
	s.applying[r.ID] = r.Applying
	maps.DeleteFunc(s.reports, func(_ string, old report) bool { return time.Since(old.at) > reportLife })

	site := report{Version: Version(s.newest)}
	for _, server := range s.reports {
		site.Backup = site.Backup || server.Backup
		site.Claimed = site.Claimed || server.Claimed
		site.Problems = append(site.Problems, server.Problems...)
	}
	slices.Sort(site.Problems)
	if lacks := r.Accepts && r.Version < site.Version; lacks && s.mayRestart(r.ID, voters) {
		s.applying[r.ID] = true
		s.handedOut = time.Now()
		site.Setup = s.newest
	}
	return json.Marshal(site)
}

// mayRestart reports whether the previous server is back, and the region can spare the given one. A region with fewer
// than three voters never can, so there it is enough that all are healthy. The caller must hold mu.
func (s *Syncer) mayRestart(id string, voters map[string]bool) bool {
	if len(voters) == 0 || time.Since(s.handedOut) <= handOutInterval {
		return false
	}

	others, ready := 0, 0
	for other, healthy := range voters {
		if other == id {
			continue
		}
		if s.applying[other] {
			return false
		}
		others++
		if _, reports := s.reports[other]; reports && healthy {
			ready++
		}
	}
	return ready == others || ready > len(voters)/2
}
