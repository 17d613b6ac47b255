package raftstore

import (
	"archive/tar"
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"flag"
	"io"
	"io/fs"
	"iter"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/hashicorp/go-msgpack/v2/codec"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/raftstore/disktest"
	"github.com/rxvision/rxvision/raftstore/snapshot"
)

// Each release adds a fixture that later versions must be able to open. The fixture is in testdata/releases/NAME and
// consists of a data directory (data.tar.gz), an archive (archive.snap) and expect.json. The fixture of a released
// version never changes.
//
// Write a new fixture before a release, and whenever the encoding of records changes. To do so, set fixtureNow to the
// next version and run `go test ./raftstore -run Fixture -update`.
const (
	releases   = "testdata/releases"
	fixtureNow = "0.4.0"
)

var update = flag.Bool("update", false, "write the fixture for the current version")

// expectation is the content of expect.json. It describes both the data directory and the archive.
type expectation struct {
	Index  uint64
	Hash   string         // hash of the state, as encoded by the version that wrote the fixture
	Counts map[string]int // records by table
}

func expectationOf(t *testing.T, st *state.State, index uint64) expectation {
	t.Helper()
	snap := st.Snapshot()
	sum := snap.Hash()
	e := expectation{Index: index, Hash: hex.EncodeToString(sum[:]), Counts: map[string]int{}}
	err := snap.Records(func(table *state.Table, _ string, _ any) error { e.Counts[table.Name]++; return nil })
	if err != nil {
		t.Fatal(err)
	}
	return e
}

// mustFreeze opens a directory read-only, so that raft cannot change its state.
func mustFreeze(t *testing.T, dir string) *ReadOnly {
	t.Helper()
	cfg := testConfig(t, dir)
	cfg.Logger = slog.New(slog.DiscardHandler)
	r, err := OpenReadOnly(cfg, &Unwritable{Dir: dir, Cause: errors.New("a test")})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := r.Close(); err != nil {
			t.Error(err)
		}
	})
	return r
}

func TestFixtures(t *testing.T) {
	if *update {
		writeFixture(t, filepath.Join(releases, fixtureNow))
	}
	names, err := filepath.Glob(filepath.Join(releases, "*"))
	if err != nil || len(names) == 0 {
		t.Fatalf("no fixtures: %v", err)
	}
	for _, name := range names {
		t.Run(filepath.Base(name), func(t *testing.T) {
			var want expectation
			if err := json.Unmarshal(disktest.Read(t, filepath.Join(name, "expect.json")), &want); err != nil {
				t.Fatal(err)
			}
			archive := disktest.Read(t, filepath.Join(name, "archive.snap"))
			info, st, err := snapshot.ReadArchive(bytes.NewReader(archive), 0)
			if err != nil {
				t.Fatal(err)
			}
			mustMatch(t, "archive", expectationOf(t, st, info.Index), want, filepath.Base(name))
			mustKeepFields(t, archive, st.Snapshot())

			dir := t.TempDir()
			unpack(t, filepath.Join(name, "data.tar.gz"), dir)
			frozen := mustFreeze(t, dir)
			mustMatch(t, "folder", expectationOf(t, frozen.State(), frozen.fsm.appliedIndex()), want, filepath.Base(name))
			mustEqual(t, "compare the directory with the archive", dumpState(t, frozen.State()), dumpState(t, st))
			if err := frozen.Close(); err != nil {
				t.Error(err)
			}

			// Now start a server on the directory. This rewrites the server's own record and the stored results.
			s := mustOpen(t, dir)
			got := dump(t, s)
			old := dumpState(t, st)
			for _, dump := range []map[string]string{got, old} {
				for k := range dump {
					switch table, _, _ := strings.Cut(k, "/"); table {
					case state.TableIndex, state.TableResults, state.TableServers:
						delete(dump, k)
					}
				}
			}
			mustEqual(t, "opened", got, old)
			mustApply(t, s, register("after"))
		})
	}
}

func mustMatch(t *testing.T, what string, got, want expectation, version string) {
	t.Helper()
	if version != fixtureNow {
		got.Hash = want.Hash // later versions write more fields
	}
	for table, n := range want.Counts {
		if got.Counts[table] != n {
			t.Errorf("%s: %d records in table %s, want %d", what, got.Counts[table], table, n)
		}
	}
	if got.Index != want.Index || got.Hash != want.Hash {
		t.Errorf("%s: index %d, hash %s; want %d, %s", what, got.Index, got.Hash, want.Index, want.Hash)
	}
}

// recordsIn yields the type byte and the bytes of each record in an archive.
func recordsIn(t *testing.T, archive []byte) iter.Seq2[byte, []byte] {
	t.Helper()
	zip, err := gzip.NewReader(bytes.NewReader(archive))
	if err != nil {
		t.Fatal(err)
	}
	members := tar.NewReader(zip)
	for {
		head, err := members.Next()
		if err != nil {
			t.Fatal(err)
		}
		if head.Name == "state.bin" {
			break
		}
	}
	r := bufio.NewReader(members)
	decoder := codec.NewDecoder(r, &codec.MsgpackHandle{})
	next := func() (value codec.Raw, err error) {
		err = decoder.Decode(&value)
		return value, err
	}
	if _, err := next(); err != nil { // skip the header
		t.Fatal(err)
	}
	return func(yield func(byte, []byte) bool) {
		for {
			kind, err := r.ReadByte()
			if errors.Is(err, io.EOF) {
				return
			}
			if err != nil {
				t.Fatal(err)
			}
			record, err := next()
			if err != nil {
				t.Fatal(err)
			}
			if !yield(kind, record) {
				return
			}
		}
	}
}

// mustKeepFields decodes and re-encodes each record. Fields may be added, but not removed or changed.
func mustKeepFields(t *testing.T, archive []byte, restored *state.Snapshot) {
	t.Helper()
	for kind, old := range recordsIn(t, archive) {
		table := state.TableOf(kind)
		record := table.New()
		if err := cluster.Unmarshal(old, record); err != nil {
			t.Fatal(err)
		}
		before := map[string]any{}
		after := map[string]any{}
		err := errors.Join(cluster.Unmarshal(old, &before), cluster.Unmarshal(cluster.Marshal(record), &after))
		if err != nil {
			t.Fatal(err)
		}
		if a, ok := record.(*cluster.Allocation); ok {
			// Only a restore decodes packed fields, so check the restored state.
			delete(before, "PackedStates")
			if task := restored.Alloc(nil, a.ID).TaskStates["x"]; task == nil || task.State != cluster.TaskStateRunning {
				t.Errorf("allocation %s: task state %+v, want running", a.ID, task)
			}
		}
		mustContain(t, table.Name, after, before)
	}
}

// mustContain compares maps field by field, allowing extra fields in got.
func mustContain(t *testing.T, where string, got, want map[string]any) {
	t.Helper()
	for k, v := range want {
		if inner, ok := v.(map[string]any); ok {
			if other, ok := got[k].(map[string]any); ok {
				mustContain(t, where+"."+k, other, inner)
				continue
			}
		}
		if !reflect.DeepEqual(got[k], v) {
			t.Errorf("%s.%s changed from %v to %v", where, k, v, got[k])
		}
	}
}

func writeFixture(t *testing.T, name string) {
	t.Helper()
	if _, err := os.Stat(name); err == nil {
		t.Fatalf("%s exists: raise fixtureNow, or delete the directory if that version is not released yet", name)
	}
	dir := t.TempDir()
	s := mustOpen(t, dir, func(c *Config) {
		c.Version = fixtureNow
		c.segment = 64 << 10 // keep the fixture small: it includes preallocated space
	})
	fillFixture(t, s, "in-the-snapshot")
	if err := s.Snapshot(); err != nil {
		t.Fatal(err)
	}
	fillFixture(t, s, "in-the-log")
	mustClose(t, s)
	frozen := mustFreeze(t, dir)
	if err := os.MkdirAll(name, 0o750); err != nil {
		t.Fatal(err)
	}
	expect, err := json.MarshalIndent(expectationOf(t, frozen.State(), frozen.fsm.appliedIndex()), "", "  ")
	if err != nil {
		t.Fatal(err)
	}
	disktest.Write(t, filepath.Join(name, "expect.json"), string(expect)+"\n")
	a, err := frozen.SaveArchive(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	defer a.Close()
	b, err := io.ReadAll(a)
	if err != nil {
		t.Fatal(err)
	}
	disktest.Write(t, filepath.Join(name, "archive.snap"), string(b))
	if err := frozen.Close(); err != nil {
		t.Fatal(err)
	}
	pack(t, dir, filepath.Join(name, "data.tar.gz"))
}

// fillFixture writes a node, a model, running jobs and tenant settings.
func fillFixture(t *testing.T, s *Store, name string) {
	t.Helper()
	fill(t, s, 3)
	for _, a := range s.State().Snapshot().Allocs(nil, "") {
		mustApply(t, s, &state.UpdateAllocs{NodeID: a.NodeID, Allocs: []*cluster.Allocation{{
			ID: a.ID, NodeID: a.NodeID, Epoch: a.Epoch, ClientStatus: cluster.AllocClientRunning,
			TaskStates: map[string]*cluster.TaskState{"x": {State: cluster.TaskStateRunning}},
		}}})
	}
	mustApply(t, s, register(name))
	mustApply(t, s, &state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: name}}})
	mustApply(t, s, &state.UpsertNodePools{Pools: []*cluster.NodePool{{Name: name}}})
	policy := &cluster.ACLPolicy{Name: name, Rules: `node { policy = "read" }`}
	mustApply(t, s, &state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{policy}})
}

func pack(t *testing.T, dir, path string) {
	t.Helper()
	var out bytes.Buffer
	zip := gzip.NewWriter(&out)
	members := tar.NewWriter(zip)
	err := members.AddFS(os.DirFS(dir))
	if err = errors.Join(err, members.Close(), zip.Close()); err != nil {
		t.Fatal(err)
	}
	disktest.Write(t, path, out.String())
}

func unpack(t *testing.T, path, dir string) {
	t.Helper()
	zip, err := gzip.NewReader(bytes.NewReader(disktest.Read(t, path)))
	if err != nil {
		t.Fatal(err)
	}
	members := tar.NewReader(zip)
	for {
		head, err := members.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		if err != nil {
			t.Fatal(err)
		}
		to := filepath.Join(dir, head.Name)
		if head.FileInfo().Mode().Type() == fs.ModeDir {
			err = os.MkdirAll(to, 0o700)
		} else {
			var b []byte
			if b, err = io.ReadAll(members); err == nil {
				err = errors.Join(os.MkdirAll(filepath.Dir(to), 0o700), os.WriteFile(to, b, 0o600))
			}
		}
		if err != nil {
			t.Fatal(err)
		}
	}
}
