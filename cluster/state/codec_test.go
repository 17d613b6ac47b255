package state

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/codec"
	"github.com/rxvision/rxvision/cluster/state/internal/engine"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// random fills v with random data. It covers nil, empty and non-empty containers, numbers near encoding boundaries,
// and strings of every length class.
func random(r *rand.Rand, v reflect.Value, depth int) {
	some := r.IntN(4) > 0 && depth > 0
	switch v.Kind() {
	case reflect.Bool:
		v.SetBool(r.IntN(2) == 0)
	case reflect.Int, reflect.Int64:
		v.SetInt(int64(number(r)))
	case reflect.Uint, reflect.Uint64:
		v.SetUint(number(r))
	case reflect.Uint16:
		v.SetUint(number(r) & math.MaxUint16)
	case reflect.String:
		v.SetString(text(r))
	case reflect.Struct:
		for i := range v.NumField() {
			if v.Field(i).CanSet() {
				random(r, v.Field(i), depth)
			}
		}
	case reflect.Pointer:
		if some {
			v.Set(reflect.New(v.Type().Elem()))
			random(r, v.Elem(), depth-1)
		}
	case reflect.Uint8:
		v.SetUint(number(r) & math.MaxUint8)
	case reflect.Slice:
		if some {
			v.Set(reflect.MakeSlice(v.Type(), size(r), 30))
			for i := range v.Len() {
				random(r, v.Index(i), depth-1)
			}
		}
	case reflect.Map:
		if some {
			v.Set(reflect.MakeMap(v.Type()))
			for range size(r) {
				e := reflect.New(v.Type().Elem()).Elem()
				random(r, e, depth-1)
				v.SetMapIndex(reflect.ValueOf(text(r)).Convert(v.Type().Key()), e)
			}
		}
	default:
		panic(v.Type())
	}
}

func number(r *rand.Rand) uint64 {
	n := uint64(1)<<r.IntN(64) + uint64(r.IntN(3)) - 1
	if r.IntN(3) == 0 {
		n = -n
	}
	return n
}

func size(r *rand.Rand) int {
	if r.IntN(30) == 0 {
		return 15 + r.IntN(3)
	}
	return r.IntN(4)
}

func text(r *rand.Rand) string {
	n := []int{0, 1, 5, 31, 32, 36, 255, 256}[r.IntN(8)]
	if r.IntN(200) == 0 {
		n = 1 << 16
	}
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(r.IntN(256))
	}
	return string(b)
}

// kinds returns a constructor for every record and command type.
func kinds(t testing.TB) (list []func() any) {
	for _, table := range Tables {
		list = append(list, table.New)
	}
	for kind := range 256 {
		if c := newCommand(Kind(kind)); c != nil {
			list = append(list, func() any { return newCommand(Kind(kind)) })
		}
	}
	if len(list) < 30 {
		t.Fatalf("got %d record and command types, want at least 30", len(list))
	}
	return list
}

// TestGeneratedCodec compares the generated codec with the reflection-based one.
func TestGeneratedCodec(t *testing.T) {
	r := rand.New(rand.NewPCG(rxtest.Seed(t), 1))
	for _, empty := range kinds(t) {
		for i := range 30 {
			v := empty()
			random(r, reflect.ValueOf(v).Elem(), i%7)
			want := codec.MarshalReflect(v)
			if codec.Copy(v) == nil {
				t.Fatalf("%T has no generated code: run `go generate ./cluster`", v)
			}
			got := cluster.Marshal(v)
			if !bytes.Equal(got, want) {
				t.Fatalf("%T\n%+v\n is stored as\n%x\nwant\n%x", v, v, got, want)
			}
			for _, shared := range []*codec.Interner{nil, codec.NewInterner(4)} {
				back := empty()
				if err := codec.Unmarshal(want, back, shared, false); err != nil {
					t.Fatalf("%T: %v", v, err)
				}
				if again := codec.MarshalReflect(back); !bytes.Equal(again, want) {
					t.Fatalf("%T %+v\n is read as\n%+v", v, v, back)
				}
				ref := empty()
				if err := codec.UnmarshalReflect(want, ref); err != nil {
					t.Fatal(err)
				}
				// go-msgpack can mix up map values that contain pointers, so use its decoded value as a reference only
				// if that value encodes back to the original bytes.
				if bytes.Equal(codec.MarshalReflect(ref), want) && !reflect.DeepEqual(back, ref) {
					t.Fatalf("%T is read as\n%+v\nby reflection as\n%+v", v, back, ref)
				}
			}
		}
	}
}

// TestCloneIsDeep checks that mutating a clone leaves the original unchanged.
func TestCloneIsDeep(t *testing.T) {
	r := rand.New(rand.NewPCG(rxtest.Seed(t), 1))
	for _, empty := range kinds(t) {
		for range 15 {
			v := empty()
			random(r, reflect.ValueOf(v).Elem(), 5)
			want := cluster.Marshal(v)
			c := codec.Copy(v)
			if reflect.TypeOf(c) != reflect.TypeOf(v) || !reflect.DeepEqual(c, v) {
				t.Fatalf("%T is copied as %+v", v, c)
			}
			mutate(reflect.ValueOf(c).Elem())
			if !bytes.Equal(cluster.Marshal(v), want) {
				t.Fatalf("mutating a clone of %T changed the original", v)
			}
		}
	}
}

// mutate modifies everything reachable from v.
func mutate(v reflect.Value) {
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			if v.Field(i).CanSet() {
				mutate(v.Field(i))
			}
		}
	case reflect.Pointer:
		if !v.IsNil() {
			mutate(v.Elem())
		}
	case reflect.Slice:
		for i := range v.Len() {
			mutate(v.Index(i))
		}
	case reflect.Map:
		for _, k := range v.MapKeys() {
			if e := v.MapIndex(k); e.Kind() == reflect.Pointer || e.Kind() == reflect.Slice || e.Kind() == reflect.Map {
				mutate(e)
			}
			v.SetMapIndex(k, reflect.Zero(v.Type().Elem()))
		}
	case reflect.Uint8, reflect.Uint16, reflect.Uint64, reflect.Uint:
		v.SetUint(v.Uint() + 1)
	case reflect.Int, reflect.Int64:
		v.SetInt(v.Int() + 1)
	case reflect.String:
		v.SetString(v.String() + "!")
	case reflect.Bool:
		v.SetBool(!v.Bool())
	}
}

// TestPackedAllocations checks that packed allocations unpack, marshal and clone correctly.
func TestPackedAllocations(t *testing.T) {
	r := rand.New(rand.NewPCG(rxtest.Seed(t), 1))
	for i := range 300 {
		a := new(cluster.Allocation)
		random(r, reflect.ValueOf(a).Elem(), i%7)
		if i%3 == 0 {
			a.TaskStates = newWorld(3).states()
			a.Metrics = &cluster.AllocMetric{
				ScoreMetaData: []*cluster.NodeScore{
					{NodeID: "4c1ff4f2-3a1c-4b4f-8f0b-0a7c1c8d9e10"}, nil, {NodeID: "4C1ff4f2-3a1c-4b4f-8f0b-0a7c1c8d9e10"},
				},
			}
		}
		want := cluster.Marshal(a)
		unpacked := cluster.Clone(a)
		a.Pack()
		if a.TaskStates != nil || a.Metrics != nil {
			t.Fatal("some fields were not packed")
		}
		if got := a.Unpacked(); !reflect.DeepEqual(got, unpacked) {
			t.Fatalf("%+v\n after packing and unpacking is\n%+v", unpacked, got)
		}
		if !bytes.Equal(cluster.Marshal(a), want) || !bytes.Equal(cluster.Marshal(cluster.Clone(a)), want) {
			t.Fatal("packing changed the marshaled form")
		}
		a.Pack()
		if !reflect.DeepEqual(a.Unpacked(), unpacked) || unpacked.Unpacked() != unpacked {
			t.Fatal("packing or unpacking is not idempotent")
		}
	}
}

// TestShortEntries checks that the short and long encodings of random commands are equivalent.
func TestShortEntries(t *testing.T) {
	r := rand.New(rand.NewPCG(rxtest.Seed(t), 1))
	for i := range rxtest.ByTier(40, 200, 200) {
		for _, c := range []Command{new(ApplyPlans), new(UpdateAllocs)} {
			random(r, reflect.ValueOf(c).Elem(), i%8)
			none := func(a *cluster.Allocation) bool { return a == nil }
			switch c := c.(type) {
			case *ApplyPlans:
				c.Plans = slices.DeleteFunc(c.Plans, func(p *cluster.Plan) bool { return p == nil })
				for _, p := range c.Plans {
					p.Place = slices.DeleteFunc(p.Place, none)
					// The rules do not expect nil elements in these commands.
					p.Stop = nil
					p.Evals = nil
				}
			case *UpdateAllocs:
				c.Allocs = slices.DeleteFunc(c.Allocs, none)
				for _, a := range c.Allocs {
					a.TaskStates = trimTaskStates(a.TaskStates)
				}
			}
			c.stamp().Rules = CurrentRules
			long := codec.Marshal([]byte{byte(c.kind())}, c)
			short := EncodeCommand(c)
			if len(short) > len(long) {
				t.Errorf("%T takes %d bytes in the short form, %d in the long one", c, len(short), len(long))
			}
			back, err := decodeCommand(short, codec.NewInterner(4))
			if err != nil {
				t.Fatal(err)
			}
			if again := EncodeCommand(back); !bytes.Equal(again, short) {
				t.Fatalf("%T %+v is read as %+v", c, c, back)
			}
			if again := codec.Marshal([]byte{byte(c.kind())}, back); !bytes.Equal(again, long) {
				t.Fatalf("%T: the short and long forms decode differently:\n%x\n%x", c, again, long)
			}
			for n := range min(len(short), 200) { // truncated entries
				if _, err := DecodeCommand(short[:len(short)-1-n]); err == nil {
					t.Fatalf("%T truncated by %d bytes decoded without error", c, n+1)
				}
			}
			if _, err := DecodeCommand(long); err != nil {
				t.Fatalf("decoding the long form: %v", err)
			}
		}
	}
}

// TestFrozenRecords checks that terminal evaluations and deployments are stored encoded and read back unchanged.
func TestFrozenRecords(t *testing.T) {
	r := rand.New(rand.NewPCG(rxtest.Seed(t), 1))
	rows := map[*Table]*engine.Rows{}
	for i := range 600 {
		table := tableByName[TableEvals]
		record := any(new(cluster.Evaluation))
		if i%2 == 0 {
			table = tableByName[TableDeployments]
			record = any(new(cluster.Deployment))
		}
		random(r, reflect.ValueOf(record).Elem(), i%7)
		terminal := i%3 > 0
		switch v := record.(type) {
		case *cluster.Evaluation:
			v.ID = fmt.Sprint(i)
			v.Status = map[bool]string{true: cluster.EvalStatusComplete, false: cluster.EvalStatusBlocked}[terminal]
		case *cluster.Deployment:
			v.ID = fmt.Sprint(i)
			v.Status = map[bool]string{true: cluster.DeploymentFailed, false: cluster.DeploymentRunning}[terminal]
		}
		if rows[table] == nil {
			rows[table] = engine.NewRows(table.schema).Writable(1)
		}
		in := rows[table]
		in.Put(fmt.Sprint(i), record)
		var kept any
		in.ScanStored(engine.Query{Index: engine.Primary, Value: fmt.Sprint(i)}, func(stored any) bool {
			kept = stored
			return false
		})
		if _, frozen := kept.(*engine.Frozen); frozen != terminal {
			t.Fatalf("%T: terminal = %v, but frozen = %v", record, terminal, frozen)
		}
		got := in.Get(fmt.Sprint(i))
		if !bytes.Equal(cluster.Marshal(got), cluster.Marshal(record)) ||
			!bytes.Equal(cluster.Marshal(kept), cluster.Marshal(record)) {
			t.Fatalf("%+v\n is read as\n%+v", record, got)
		}
		stored := cluster.AppendStored(nil, kept)
		if !bytes.Equal(stored, cluster.AppendStored(nil, record)) {
			t.Fatal("freezing changed the stored form")
		}
		row, err := NewReader().Read(table, stored)
		if err != nil || !bytes.Equal(cluster.Marshal(row.record), cluster.Marshal(record)) {
			t.Fatalf("%+v\n is stored and read as\n%+v, %v", record, row.record, err)
		}
	}
}

// TestEndedAndOpenEvals checks that a job's evaluations are split into terminal and open ones.
func TestEndedAndOpenEvals(t *testing.T) {
	h := newHarness(t)
	eval := func(id, job, status string) *cluster.Evaluation {
		return &cluster.Evaluation{ID: id, Namespace: "default", JobID: job, Status: status}
	}
	h.must(&UpdateEvals{Evals: []*cluster.Evaluation{
		eval("a", "web", cluster.EvalStatusComplete), eval("b", "web", cluster.EvalStatusBlocked),
		eval("c", "web", cluster.EvalStatusFailed),
		eval("d", "other", cluster.EvalStatusComplete),
	}})
	at := func(id string) Ended { return Ended{id, h.Snapshot().Eval(nil, id).ModifyTime} }
	for job, want := range map[string]struct {
		ended []Ended
		open  int
	}{
		"web": {[]Ended{at("a"), at("c")}, 1}, "other": {[]Ended{at("d")}, 0}, "nobody": {nil, 0},
	} {
		k := cluster.JobKey{Namespace: "default", ID: job}
		if ended := h.Snapshot().EndedEvals(k); !slices.Equal(ended, want.ended) {
			t.Errorf("%s: EndedEvals = %v, want %+v", job, ended, want)
		}
		if open := h.Snapshot().OpenEvalsByJob(k); len(open) != want.open {
			t.Errorf("%s: %d are open, want %d", job, len(open), want.open)
		}
	}
	if ended := h.Snapshot().EndedDeployments(cluster.JobKey{Namespace: "default", ID: "web"}); len(ended) > 0 {
		t.Errorf("EndedDeployments = %v, want none", ended)
	}
}

// TestUnknownFieldsAreSkipped reads records with a field that this version does not know.
func TestUnknownFieldsAreSkipped(t *testing.T) {
	deep := any("end")
	for range codec.MaxSkipDepth - 2 {
		deep = []any{deep}
	}
	for _, x := range []any{
		nil, true, 1, -1, 1 << 40, -1 << 40, 1.5, float32(1.5), "text", text(rand.New(rand.NewPCG(1, 1))), []byte("bin"),
		[]any{1, "a"},
		map[string]any{"a": []any{map[string]any{}}},
		deep,
	} {
		b := codec.MarshalReflect(map[string]any{"ID": "x", "Nonsense": x, "Status": "ready"})
		n := new(cluster.Node)
		if err := cluster.Unmarshal(b, n); err != nil || n.ID != "x" || n.Status != "ready" {
			t.Errorf("with unknown field %v: %+v, %v", x, n, err)
		}
	}
	over := any("end")
	for range codec.MaxSkipDepth + 2 {
		over = []any{over}
	}
	b := codec.MarshalReflect(map[string]any{"Nonsense": over})
	if err := cluster.Unmarshal(b, new(cluster.Node)); err == nil {
		t.Error("a record nested beyond MaxSkipDepth decoded without error")
	}
}

// FuzzUnmarshal decodes arbitrary bytes as every type. Any value that decodes must round-trip.
func FuzzUnmarshal(f *testing.F) {
	r := rand.New(rand.NewPCG(1, 1))
	all := kinds(f)
	for i, empty := range all {
		v := empty()
		random(r, reflect.ValueOf(v).Elem(), 3)
		f.Add(byte(i), cluster.Marshal(v))
	}
	f.Fuzz(func(t *testing.T, kind byte, b []byte) {
		empty := all[int(kind)%len(all)]
		v := empty()
		if cluster.Unmarshal(b, v) != nil {
			return
		}
		stored := cluster.Marshal(v)
		if !bytes.Equal(stored, codec.MarshalReflect(v)) {
			t.Fatalf("%T: generated code and reflection store it differently", v)
		}
		again := empty()
		if err := cluster.Unmarshal(stored, again); err != nil || !bytes.Equal(cluster.Marshal(again), stored) {
			t.Fatalf("%T %+v is read back as %+v, %v", v, v, again, err)
		}
	})
}
