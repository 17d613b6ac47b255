package state

import (
	"bytes"
	"encoding/hex"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state/internal/engine"
)

type storedRecord struct {
	table *Table
	bytes []byte
}

// storedState returns a populated state and its records in snapshot encoding.
func storedState(t testing.TB) (*State, []storedRecord) {
	s := NewState()
	index := uint64(0)
	newWorld(20).fill(t, s, &index, 150, 10, nil) // more allocations per node than fit in a tree leaf
	var list []storedRecord
	err := s.Snapshot().Records(func(table *Table, _ string, record any) error {
		list = append(list, storedRecord{table, cluster.AppendStored(nil, record)})
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return s, list
}

func restore(t testing.TB, list []storedRecord) *State {
	t.Helper()
	r := NewRestore()
	for _, x := range list {
		if err := r.Add(x.table, x.bytes); err != nil {
			t.Fatal(err)
		}
	}
	s, err := r.Done()
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// indexed returns the keys in every index, by table, index and value.
func indexed(s *State) map[string][]string {
	out := map[string][]string{}
	v := s.Snapshot().txn
	for _, t := range Tables {
		for i, x := range t.schema.Indexes {
			r := v.rows[t.number]
			r.Groups(i, "", func(value string, group engine.Group) bool {
				group.Each(func(record any) bool {
					name := t.Name + "/" + x.Name + "/" + value
					out[name] = append(out[name], t.key(record))
					return true
				})
				return true
			})
		}
	}
	return out
}

// Restoring records in any order produces the same, usable state.
func TestRestoreInAnyOrder(t *testing.T) {
	s, list := storedState(t)
	shuffled := slices.Clone(list)
	seeded(t).Shuffle(len(shuffled), func(i, j int) { shuffled[i], shuffled[j] = shuffled[j], shuffled[i] })
	twice := slices.Clone(list)
	for _, x := range list {
		if x.table.Name == TableAllocs {
			twice = append(twice, x) // replaces the first copy
		}
	}
	for name, records := range map[string][]storedRecord{"in order": list, "shuffled": shuffled, "some twice": twice} {
		got := restore(t, records)
		if got.Snapshot().Hash() != s.Snapshot().Hash() {
			t.Errorf("%s: the restored state differs", name)
		}
		if !reflect.DeepEqual(indexed(got), indexed(s)) {
			t.Errorf("%s: the indexes differ", name)
		}
		index := s.Snapshot().Index(nil)
		snap := got.Snapshot()
		var gone []*cluster.Allocation
		for i, a := range snap.Allocs(nil, "") {
			if i%3 == 0 {
				gone = append(gone, &cluster.Allocation{ID: a.ID, NodeID: a.NodeID, ClientStatus: cluster.AllocClientComplete})
			}
		}
		must(t, got, index+1, &UpdateAllocs{Stamp: Stamp{RequestID: "done", Time: 1}, Allocs: gone})
		if err := got.Snapshot().Check(); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if err := snap.Check(); err != nil {
			t.Errorf("%s: a view changed: %v", name, err)
		}
	}
}

func must(t testing.TB, s *State, index uint64, c Command) {
	t.Helper()
	if res, err := s.Apply(index, EncodeCommand(c)); err != nil || res.Err != nil {
		t.Fatal(err, res.Err)
	}
}

// TestStoredForm round-trips random records through the snapshot encoding.
func TestStoredForm(t *testing.T) {
	r := seeded(t)
	reader := NewReader()
	for _, table := range Tables {
		for i := range 100 {
			v := table.New()
			random(r, reflect.ValueOf(v).Elem(), i%7)
			if table.key(v) == "" {
				continue
			}
			want := cluster.Marshal(v)
			if a, ok := v.(*cluster.Allocation); ok && i%2 == 0 {
				a.Pack()
			}
			stored := cluster.AppendStored([]byte("x"), v)[1:]
			row, err := reader.Read(table, stored)
			if err != nil {
				t.Fatalf("%s: %v\n%x", table.Name, err, stored)
			}
			if row.Key != table.key(v) || table.Name != TableSummaries && string(cluster.Marshal(row.record)) != string(want) {
				t.Fatalf("%s:\n%+v\nis read as\n%+v", table.Name, v, row.record)
			}
			row, err = reader.Read(table, want)
			if err != nil || table.Name != TableSummaries && string(cluster.Marshal(row.record)) != string(want) {
				t.Fatalf("%s: cannot read the older snapshot encoding: %v", table.Name, err)
			}
		}
	}
}

// TestPackedFormIsStable decodes a golden packed allocation. The -update flag never overwrites the file, because it
// must stay readable forever.
func TestPackedFormIsStable(t *testing.T) {
	path := filepath.Join("testdata", "packed.hex")
	if *update {
		if _, err := os.Stat(path); err != nil {
			w := newWorld(3)
			a := w.alloc(w.job(1), &cluster.Evaluation{ID: w.uuid()}, w.uuid(), 1)
			a.TaskStates = w.states()
			want := hex.EncodeToString(cluster.Marshal(a))
			a.Pack()
			if err := os.WriteFile(path, []byte(hex.EncodeToString(cluster.AppendStored(nil, a))+"\n"+want+"\n"),
				0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	lines := strings.Fields(string(text))
	stored, err1 := hex.DecodeString(lines[0])
	whole, err2 := hex.DecodeString(lines[1])
	if err1 != nil || err2 != nil {
		t.Fatal(err1, err2)
	}
	row, err := NewReader().Read(tableByName[TableAllocs], stored)
	if err != nil {
		t.Fatal(err)
	}
	want := new(cluster.Allocation)
	if err := cluster.Unmarshal(whole, want); err != nil {
		t.Fatal(err)
	}
	if got := row.record.(*cluster.Allocation).Unpacked(); !reflect.DeepEqual(got, want) {
		t.Errorf("a stored allocation is read as\n%+v\nwant\n%+v", got, want)
	}
	// Older servers must be able to read what this version packs, unless the record uses a new field.
	var repacked cluster.Allocation
	if err := cluster.Unmarshal(whole, &repacked); err != nil {
		t.Fatal(err)
	}
	if repacked.Pack(); !bytes.Equal(cluster.AppendStored(nil, &repacked), stored) {
		t.Error("the packed form has changed: append new fields and tag them with omitempty")
	}
}

// TestSpecEqualSeesEveryField changes each field of a shallow job copy in turn.
func TestSpecEqualSeesEveryField(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 1))
	own := []string{
		"Status", "StatusDescription", "Stable", "Version", "SubmitTime", "CreateIndex", "ModifyIndex",
		"JobModifyIndex", "VersionTag", "Output", "Submitter",
	}
	a := newWorld(1).job(1)
	for i := range reflect.TypeOf(*a).NumField() {
		name := reflect.TypeOf(*a).Field(i).Name
		b := *a
		f := reflect.ValueOf(&b).Elem().Field(i)
		for reflect.DeepEqual(f.Interface(), reflect.ValueOf(*a).Field(i).Interface()) ||
			f.Kind() == reflect.Slice && f.Len() == 0 {
			random(r, f, 3)
		}
		if got := cluster.SpecEqual(a, &b); got != slices.Contains(own, name) {
			t.Errorf("jobs that differ in %s: SpecEqual = %v", name, got)
		}
	}
}
