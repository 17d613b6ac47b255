// Package checkpoint decides when to store a task's checkpoint directory, and which state to restore. A [Writer] does
// both for one rank, and package tree moves the files. DESIGN.md explains the protocol.
package checkpoint

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

// DefaultSettle is the usual value of Config.Settle.
const DefaultSettle = time.Second

// Servers is the access of one allocation to its checkpoint set.
type Servers interface {
	Get(ctx context.Context, name string) ([]byte, error)
	Put(ctx context.Context, name string, data []byte) error
	// Report applies a report, if there is one, and returns the current set. It may return known if nothing changed.
	Report(
		ctx context.Context, known *cluster.CheckpointSet, report *cluster.CheckpointReport, manifest []byte,
	) (*cluster.CheckpointSet, error)
	tree.Inputs
}

// State holds the data that a Writer needs when the agent restarts.
type State struct {
	// Boot is the kernel's boot ID once the directory has been restored. After a reboot, files may have lost data.
	Boot      string       `json:",omitempty"`
	Started   int64        `json:",omitempty"` // files that last changed up to this Unix nanosecond were restored
	Initial   versions     `json:",omitzero"`  // of the restored directory
	Uploaded  versions     `json:",omitzero"`  // of the latest upload, or else Initial
	Announced Announcement `json:",omitzero"`  // the latest one, which may be from the restored state
	Bases     []string     `json:",omitempty"` // manifests whose data is known to be intact
	Open      bool         `json:",omitempty"` // the latest upload read files that were open for writing
	Lost      []string     `json:",omitempty"` // what earlier attempts have left out as overfull

	Timeline string `json:",omitempty"` // of the servers that got the uploads
	Restores int    `json:",omitempty"` // how often that has changed

	Exit     Exit `json:",omitzero"`
	Synced   bool `json:",omitempty"` // the files were flushed to the disk after the exit
	Rebooted bool `json:",omitempty"` // the node went down before the last saves were flushed or stored
	Stored   bool `json:",omitempty"` // the servers have the files as the exit left them
}

// Config configures a Writer.
type Config struct {
	Boot        string // from BootID
	Servers     Servers
	Rank, Ranks int
	MaxBytes    int64         // of data in the directory
	Settle      time.Duration // how long writes must have paused before a state is taken
	Scratch     []string      // patterns of the paths that are never stored
	State       State
	Save        func(State) // stores the state durably
	Warn        func(text string)
	Progress    func(text string)
	Moved       func(bytes int64) // counts the data that is read or restored; may be nil

	// The following fields make the directory a workspace; see cluster.Workspace.
	Code, Resume string            // references for Servers.Input, or ""
	Links        map[string]string // targets of the links to add, by path
	SeedFile     *os.File          // where the Writer notes which files are code; the task must not be able to write it
}

// Announcement names a checkpoint that the task has declared finished.
type Announcement struct {
	Path string // relative to the directory
	Step int64
	At   time.Time // of the file that announced it
}

// Outcome is the way in which a run of a task ended.
type Outcome string

// The values of Outcome.
const (
	Succeeded Outcome = "succeeded" // it exited with code 0, without being asked to
	Stopped   Outcome = "stopped"   // it was asked to stop, and exited by itself
	Failed    Outcome = "failed"    // it crashed or was killed, possibly during a save
)

// Exit describes the end of a run.
type Exit struct {
	Outcome Outcome
	At      time.Time
	Synced  bool `json:",omitempty"` // the files were flushed to the disk afterwards
}

// ErrRebooted means that a task has succeeded, but its last files may not have reached the disk.
var ErrRebooted = cluster.Errorf(cluster.CodeInvalid, "the node went down before they were stored")

// A Writer keeps one rank's directory and its checkpoint set in step. It is not safe for concurrent use.
type Writer struct {
	Config
	dir    *taskfs.Dir
	set    *cluster.CheckpointSet // as last read
	seed   seed
	filter atomic.Pointer[filter] // of the latest scan
	progress
}

// progress holds what a Writer has observed of the current run. A new agent starts without it.
type progress struct {
	listing  *listing
	origins  map[string]origin // of the restored files, by path
	manifest *tree.Manifest    // of the latest upload
	uploaded time.Time
	reread   time.Time // when the set was last read in full
	counted  time.Time // when the overfull folders were last looked at
	restless bool      // the latest upload did not wait for small files to settle
	dirty    time.Time // since when the directory has had saves that are not uploaded
	lagging  time.Time // since when other ranks have waited for this rank's share of a save
}

// origin describes a file as the restore left it.
type origin struct {
	version  string
	borrowed bool // it came from another rank's part
	chunks   []tree.Chunk
}

// BootID returns the ID of the kernel's current run.
func BootID() (string, error) {
	id, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	return string(id), err
}

// NewWriter returns the Writer of a checkpoint directory. It must have no more rights than the task.
func NewWriter(dir *taskfs.Dir, c Config) *Writer {
	w := &Writer{Config: c, dir: dir}
	if c.SeedFile != nil {
		text := io.NewSectionReader(c.SeedFile, 0, math.MaxInt64)
		_ = json.NewDecoder(text).Decode(&w.seed) // without it, the states include the code
	}
	return w
}

// Set returns the checkpoint set as of the last call, or nil.
func (w *Writer) Set() *cluster.CheckpointSet { return w.set }

func (w *Writer) report(ctx context.Context, r *cluster.CheckpointReport, manifest []byte) error {
	set, err := w.Servers.Report(ctx, w.set, r, manifest)
	if err == nil {
		w.set = set
	}
	return err
}

// readSet reads the whole set, because restored servers may have another one with the same ModifyIndex.
func (w *Writer) readSet(ctx context.Context) error {
	w.reread = time.Now()
	set, err := w.Servers.Report(ctx, nil, nil, nil)
	if err == nil {
		w.set = set
	}
	return err
}

// noteRestore makes the whole directory new again if the servers have been restored. Their backup may lack any upload,
// even one that their state lists.
func (w *Writer) noteRestore() {
	if w.set.Timeline == "" || w.set.Timeline == w.State.Timeline {
		return
	}
	if w.State.Timeline != "" {
		w.State.Restores++
		w.State.Bases = nil
	}
	w.State.Timeline = w.set.Timeline
	w.Save(w.State)
}

// A snapshot is a listing together with what the Writer has concluded about it.
type snapshot struct {
	*listing
	versions versions
	verdict
	announced Announcement // zero unless its path exists
}

// declared reports whether the task has announced a checkpoint after its last write.
func (s *snapshot) declared() bool {
	return !s.announced.At.IsZero() && s.announced.At.UnixNano() >= s.saved
}

// scanAll is like scan, but first opens what the task has closed to its own user. A state would otherwise lack it.
func (w *Writer) scanAll() (*listing, error) {
	if _, err := w.dir.Names(1); errors.Is(err, fs.ErrPermission) {
		_ = w.dir.OpenToOwner() // otherwise the scan reports it
	}

	const maxRounds = 8 // of closed directories inside each other
	for round := 1; ; round++ {
		t, err := w.scanWithinLimit()
		if err != nil || round == maxRounds {
			return t, err
		}
		opened := false
		for _, name := range t.unreadable {
			if w.dir.MakeReadable(name) == nil {
				opened = true
			}
		}
		if !opened {
			return t, nil
		}
	}
}

// snapshot reads the directory.
func (w *Writer) snapshot(announced Announcement) (*snapshot, error) {
	t, err := w.scanAll()
	if err != nil {
		return nil, err
	}
	w.listing = t
	if t.size > w.MaxBytes {
		return nil, cluster.Errorf(cluster.CodeInvalid,
			"it has %d MiB, but ephemeral_disk is %d MiB: raise its size", t.size>>20, w.MaxBytes>>20)
	}

	// A file that is left from an earlier run must not override the restored state's announcement.
	if announced.Path != "" && announced.At.UnixNano() > w.State.Started {
		w.State.Announced = announced
	}
	s := &snapshot{listing: t}
	if t.byPath[w.State.Announced.Path] != nil {
		s.announced = w.State.Announced
	}
	s.versions = t.versions(s.announced, w.State.Started)
	if n := w.State.Restores; n > 0 {
		s.versions.All += fmt.Sprint("/", n)
		s.versions.Saves += fmt.Sprint("/", n)
	}
	return s, nil
}

// Sync stores a state if the running task has changed the directory, and its writes have settled. It also confirms to
// the other ranks that the last upload is still current. After an error, the next call tries again.
func (w *Writer) Sync(ctx context.Context, announced Announcement) error {
	if w.State.Boot != w.Boot {
		return nil
	}
	if w.Ranks > 1 || w.set == nil { // a confirmation requires reading the set before the directory
		if err := w.report(ctx, nil, nil); err != nil {
			return err
		}
	}
	if time.Since(w.reread) >= rereadInterval*w.Settle {
		_ = w.readSet(ctx) // an outage matters only when there is something to store
	}
	w.noteRestore()

	s, err := w.snapshot(announced)
	if errors.Is(err, tree.ErrChanged) {
		return nil
	}
	if err != nil {
		return err
	}

	phase := w.observe(s).phase(w.Settle)
	debt := owesNothing
	if phase == upToDate || phase == logsDue { // the time that a save takes does not count against lagPatience
		debt = w.debt()
	}
	switch decide(phase, debt) {
	case store:
		return w.storeRunning(ctx, s)
	case confirm:
		return w.report(ctx, &cluster.CheckpointReport{Checked: w.set.Revision}, nil)
	}
	return nil
}

// observe compares a snapshot with the latest upload. It warns about a file that prevents all states.
func (w *Writer) observe(s *snapshot) observation {
	uploaded := w.State.Uploaded
	o := observation{
		newSaves:    s.versions.Saves != uploaded.Saves,
		newFiles:    s.versions.All != uploaded.All,
		paused:      w.quiet(s) || s.declared(),
		sinceUpload: time.Since(w.uploaded),
	}
	if !o.newSaves {
		w.dirty = time.Time{}
		return o
	}
	w.dirty = cmp.Or(w.dirty, time.Now())
	o.unsavedFor = time.Since(w.dirty)

	sameTensors := s.versions.Tensors == uploaded.Tensors
	o.onlyRestless = w.restless && sameTensors && s.slowWrite(w.uploaded, restlessAfter*w.Settle) == nil

	slow := s.slowWrite(time.Now().Add(-w.Settle), restlessAfter*w.Settle)
	o.slowWrite = slow != nil
	endless := slow != nil && time.Duration(slow.Changed-slow.busy) >= lagPatience*w.Settle
	if endless && !o.paused {
		w.Warn(fmt.Sprintf("No checkpoint is stored while %.200q keeps changing: keep such a file elsewhere, "+
			"or write rx_checkpoint.json after each save", slow.Path))
	}
	return o
}

// debt returns what the other ranks are waiting for.
func (w *Writer) debt() debt {
	own := w.set.Writers[w.Rank]
	awaitsState := func(other cluster.CheckpointWriter) bool {
		return other.Tree != nil && other.Tree.Revision > w.set.Combined
	}
	switch {
	case w.Ranks <= 1, !slices.ContainsFunc(w.set.Writers, awaitsState):
		return owesNothing
	case w.lags():
		return owesSave
	case own.Tree == nil:
		return owesPart
	case own.Checked < w.set.Revision:
		return owesConfirmation
	}
	return owesNothing
}

// quiet reports whether nothing but logs has changed for a while. The clock may have been set back.
func (w *Writer) quiet(s *snapshot) bool { return time.Since(time.Unix(0, s.saved)).Abs() >= w.Settle }

// lags reports whether the other ranks should still wait for this rank's share of a save.
func (w *Writer) lags() bool {
	if !slices.Contains(w.set.Lagging(), w.Rank) {
		w.lagging = time.Time{}
		return false
	}
	w.lagging = cmp.Or(w.lagging, time.Now())
	return time.Since(w.lagging) < lagPatience*w.Settle
}

// storeRunning uploads the directory of a running task, unless it holds a half-written checkpoint.
func (w *Writer) storeRunning(ctx context.Context, s *snapshot) error {
	s.verdict = s.judge(w.dir, w.State.Started, w.Rank)
	if s.unfinished != "" {
		if time.Since(time.Unix(0, s.saved)) >= lagPatience*w.Settle {
			w.Warn(fmt.Sprintf("No new checkpoint is stored, because %.200q is half written", s.unfinished))
		}
		return nil
	}
	if s.declared() {
		sleep.For(ctx, min(tree.ClockTick, time.Until(time.Unix(0, s.saved).Add(tree.ClockTick))))
	}

	var report cluster.CheckpointReport
	if s.versions.Tensors != w.State.Uploaded.Tensors || !w.lags() {
		report.Checked = w.set.Revision
	}
	w.restless = !w.quiet(s) && !s.declared()
	err := w.upload(ctx, s, false, report)
	if errors.Is(err, tree.ErrChanged) {
		if time.Since(w.dirty) >= lagPatience*w.Settle && !w.dirty.IsZero() {
			w.Warn(fmt.Sprintf("Discarded a checkpoint, because %v: save less often, or under new names", err))
		}
		return nil
	}
	return err
}

// Finish stores the directory as the task has left it. If that may be in the middle of a save, no run resumes from the
// result. After an error, call it again, unless the error has cluster.CodeInvalid or cluster.CodeForbidden. Only the
// exit of the first call counts.
func (w *Writer) Finish(ctx context.Context, announced Announcement, exit Exit) error {
	if w.State.Boot == "" || w.State.Stored {
		return nil
	}
	if w.State.Exit.Outcome == "" {
		w.State.Exit = exit
		w.State.Synced = exit.Synced
		w.Save(w.State)
	}
	err := w.finish(ctx, announced)
	switch {
	case err == nil:
		w.State.Stored = true
	case w.State.Boot == w.Boot && !w.State.Synced: // the wait may be long
		w.State.Synced = w.dir.SyncAll() == nil
	default:
		return err
	}
	w.Save(w.State)
	return err
}

func (w *Writer) finish(ctx context.Context, announced Announcement) error {
	if err := w.readSet(ctx); err != nil {
		return err
	}
	w.noteRestore()

	s, err := w.snapshot(announced)
	if err == nil && w.State.Open && w.State.Exit.Outcome != Failed {
		if err = w.touchOpenFiles(s); err == nil {
			s, err = w.snapshot(announced)
		}
	}
	if err != nil {
		return err
	}
	s.verdict = s.judge(w.dir, w.State.Started, w.Rank)

	exit := w.State.Exit
	newSaves := s.versions.Saves != w.State.Uploaded.Saves
	if newSaves && w.State.Boot != w.Boot && !w.State.Synced {
		w.State.Rebooted = true // saved with the upload, after which the saves are no longer new
	}
	doubt := ending{
		outcome:    exit.Outcome,
		newSaves:   newSaves && !w.onlyPrepared(s),
		rebooted:   w.State.Rebooted,
		unfinished: s.unfinished,
		paused:     s.declared() || exit.At.Sub(time.Unix(0, s.saved)) >= w.Settle,
	}.doubt()

	var incomplete error
	switch {
	case w.State.Rebooted:
		incomplete = ErrRebooted
	case s.skipped != nil:
		incomplete = cluster.Errorf(cluster.CodeInvalid, "%s", s.skippedText())
	default:
		incomplete = w.checkOverfull(s.listing)
	}
	report := cluster.CheckpointReport{Ended: true, Succeeded: exit.Outcome == Succeeded && incomplete == nil}
	needed := w.Ranks > 1 && w.set.Writers[w.Rank].Tree == nil // the others may yet save
	if needed || s.versions.All != w.State.Uploaded.All {
		err = w.upload(ctx, s, doubt != "", report)
	} else {
		err = w.report(ctx, &report, nil)
	}
	if err != nil {
		return err
	}

	if doubt != "" {
		w.Warn("The last files are stored for download only, because " + doubt)
	}
	if exit.Outcome == Succeeded {
		return incomplete
	}
	return nil
}

// touchOpenFiles marks the files as changed that were open for writing at the latest upload, because they may be. An
// agent that has not made that upload marks all files of the run.
func (w *Writer) touchOpenFiles(s *snapshot) error {
	closed := map[string]bool{}
	if w.manifest != nil {
		for _, f := range w.manifest.Files {
			closed[f.Path] = f.Version != ""
		}
	}
	time.Sleep(tree.ClockTick)
	for _, f := range s.files {
		if f.Mode.IsRegular() && f.Changed > w.State.Started && !closed[f.Path] {
			if err := w.dir.SetModTime(f.Path, time.Unix(0, f.Modified)); err != nil { // only the change time moves
				return err
			}
		}
	}
	w.State.Open = false
	return nil
}

// upload sends a snapshot, and adds it to a report.
func (w *Writer) upload(ctx context.Context, s *snapshot, failed bool, report cluster.CheckpointReport) error {
	if s.skipped != nil {
		w.Warn("Not stored: " + s.skippedText())
	}
	u := tree.NewUpload(w.Servers.Put)
	u.Progress = w.Moved
	if err := w.loadBases(ctx, u); err != nil {
		return err
	}
	files := &tree.Listing{Bytes: s.size}
	for _, f := range s.files {
		files.Files = append(files.Files, &f.Scanned)
	}
	m, encoded, err := u.Run(ctx, w.dir, files, w.describe)
	if err != nil {
		return err
	}

	part := u.Part(m, encoded)
	w.annotate(&part, s, failed)
	report.Add = &part
	report.Bases = u.Bases()
	err = w.report(ctx, &report, encoded)
	if cluster.CodeOf(err) == cluster.CodeConflict {
		w.State.Bases = nil // the next attempt uploads everything
	}
	if err != nil {
		return err
	}

	w.manifest = m
	w.uploaded = time.Now()
	w.dirty = time.Time{}
	w.State.Uploaded = s.versions
	w.State.Bases = []string{part.Manifest}
	w.State.Open = u.ReadOpenFiles()
	w.Save(w.State)
	return nil
}

// annotate adds what the Writer knows about a snapshot to its uploaded part.
func (w *Writer) annotate(part *cluster.CheckpointPart, s *snapshot, failed bool) {
	t := &cluster.CheckpointTree{
		Tensors: s.versions.Tensors, Failed: failed, Announced: s.announced.Path != "", Sharded: s.sharded,
		Overfull: s.overfull,
	}
	if s.versions.All != w.State.Initial.All {
		t.All = s.versions.All
	}
	if s.versions.Saves != w.State.Initial.Saves {
		t.Saves = s.versions.Saves
	}
	t.Entries, t.Omitted = s.entries(func(f *file) bool { return w.describe(&f.Scanned).Borrowed })

	part.Name = s.announced.Path
	part.Step = s.announced.Step
	part.Written = cluster.Time(s.saved)
	part.Tree = t
	if !t.Announced {
		part.Name = s.hint()
		part.Step = stepOf(part.Name)
	}
}

// describe is like Scanned.Entry, and adds where the file came from.
func (w *Writer) describe(f *tree.Scanned) tree.File {
	entry := f.Entry()
	entry.Stale = f.Changed <= w.State.Started
	if w.origins != nil && f.Mode.IsRegular() { // renaming a directory leaves the times of its files as they are
		o := w.origins[f.Path]
		entry.Stale = o.version == entry.Version
		entry.Borrowed = entry.Stale && o.borrowed
	}
	return entry
}

// loadBases lets an upload reuse the data of this rank's previous upload, or of what it has restored.
func (w *Writer) loadBases(ctx context.Context, u *tree.Upload) error {
	for _, o := range w.origins {
		if !o.borrowed {
			u.Remember(o.version, o.chunks)
		}
	}
	for _, part := range w.set.Parts() {
		if !slices.Contains(w.State.Bases, part.Manifest) {
			continue
		}
		m := w.manifest
		if m == nil {
			var err error
			m, err = tree.Source(w.Servers.Get).Manifest(ctx, part)
			if errors.Is(err, tree.ErrDamaged) {
				continue
			}
			if err != nil {
				return err
			}
			for i := range m.Files {
				m.Files[i].Version = "" // it may be from another node
			}
		}
		u.Reuse(part.Manifest, m)
	}
	return nil
}
