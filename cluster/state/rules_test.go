package state

import (
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

// In these tests, a server with rules version 0 represents an older release.

// Commands use the newest rules that all servers support. Entries with newer rules are rejected.
func TestCommonRulesVersion(t *testing.T) {
	h := newHarness(t)
	rules := func() uint64 {
		c, err := DecodeCommand(h.Snapshot().EncodeCommand(&RemoveServer{}))
		if err != nil {
			t.Fatal(err)
		}
		return c.stamp().Rules
	}
	server := func(id string, knows uint64) *RegisterServer {
		return &RegisterServer{Server: &cluster.Server{ID: id, RaftAddr: id + ":1", Rules: knows}}
	}
	for _, step := range []struct {
		cmd  Command
		want uint64
	}{
		{nil, 0},
		{server("new", CurrentRules), CurrentRules},
		{server("old", 0), 0},
		{server("newer", CurrentRules+1), 0},
		{server("old", CurrentRules), CurrentRules},
		{server("gone", 0), 0},
		{&RemoveServer{ID: "gone", Left: true}, CurrentRules},
	} {
		if step.cmd != nil {
			h.must(step.cmd)
		}
		if got := rules(); got != step.want {
			t.Errorf("after %T: got rules %d, want %d", step.cmd, got, step.want)
		}
	}
	_, err := DecodeCommand(encodeCommand(&SetFleetHold{}, CurrentRules+1))
	if err == nil || !strings.Contains(err.Error(), "newer") {
		t.Errorf("entry with newer rules: %v", err)
	}
}

// A command is rejected while any server is too old to apply it. If the command is encoded anyway, its entry records
// the required version, so the old server stops instead of diverging.
func TestOlderServerBlocksNewerCommands(t *testing.T) {
	h := newHarness(t)
	commands := map[Command]uint64{
		&RegisterJob{Job: testJob("a", 1)}: OldestRules,
		&DispatchJob{JobID: "a"}:           OldestRules,
		&PutFolder{}:                       fourthRules,
		&RegisterServer{}:                  0,
		&RemoveServer{}:                    0,
	}
	register := func(id string, rules uint64) {
		h.must(&RegisterServer{Server: &cluster.Server{ID: id, Name: "server-" + id, RaftAddr: id + ":1", Rules: rules}})
	}
	supportsAll := func() {
		t.Helper()
		for c := range commands {
			if err := h.Snapshot().Supports(c); err != nil {
				t.Errorf("%T: %v", c, err)
			}
		}
	}
	supportsAll()
	register("new", CurrentRules)
	supportsAll()
	register("old", 0)
	for c, need := range commands {
		err := h.Snapshot().Supports(c)
		if (err != nil) != (need > 0) {
			t.Errorf("%T needs version %d, but Supports returned %v", c, need, err)
		}
		if err != nil && (cluster.CodeOf(err) != cluster.CodeUnsupported ||
			!strings.Contains(err.Error(), "upgrade server-old first")) {
			t.Errorf("%T: wrong error: %v", c, err)
		}
		decoded, err := DecodeCommand(h.Snapshot().EncodeCommand(c))
		if err != nil {
			t.Fatal(err)
		}
		if got := decoded.stamp().Rules; got != need {
			t.Errorf("%T is encoded with version %d, want %d", c, got, need)
		}
	}
	h.must(&RemoveServer{ID: "old", Left: true})
	supportsAll()
}

func TestApplyStopsAtNewerRules(t *testing.T) {
	s := NewState()
	results, err := s.ApplyBatch([]Entry{
		{1, encodeCommand(&RegisterJob{Job: testJob("a", 1)}, CurrentRules)},
		{2, encodeCommand(&RegisterJob{Job: testJob("b", 1)}, CurrentRules+1)},
		{3, encodeCommand(&RegisterJob{Job: testJob("c", 1)}, CurrentRules)},
	})
	if index := s.Snapshot().Index(nil); err == nil || len(results) != 1 || index != 1 {
		t.Errorf("%d results, index %d, error %v; want to stop after the first entry", len(results), index, err)
	}
}

// TestNewFieldsNeedNewRules sets each field that was added to jobs or nodes after release 0.2.0. Older servers
// would drop the field, so the command must require newer rules.
func TestNewFieldsNeedNewRules(t *testing.T) {
	text, err := os.ReadFile("testdata/oldest_fields.txt")
	if err != nil {
		t.Fatal(err)
	}
	known := map[string][]string{}
	for line := range strings.Lines(string(text)) {
		words := strings.Fields(line)
		known[words[0]] = words[1:]
	}
	var walk func(c Command, v reflect.Value, path string)
	walk = func(c Command, v reflect.Value, path string) {
		if strings.HasPrefix(path, "Node.NodeResources.Networks") {
			return // a node's networks have no ports or job settings
		}
		defer v.SetZero()
		inner := setNonZero(v)
		if inner.Kind() != reflect.Struct || inner.Type().Name() == "" {
			return
		}
		for f, value := range inner.Fields() {
			if slices.Contains(known[inner.Type().Name()], f.Name) {
				walk(c, value, path+"."+f.Name)
				continue
			}
			if f.Name == "Draining" || f.Name == "TakenBy" || path+"."+f.Name == "Node.Interruption.Code" {
				continue // see TestOlderRulesDropNodeFields
			}
			if path+"."+f.Name == "Job.Submitter" {
				continue // see TestSubmitter
			}
			setNonZero(value)
			if minRules(c) <= OldestRules || !strings.Contains(f.Tag.Get("json"), "omitempty") {
				t.Errorf("%s.%s is new: tag it with omitempty and check it in minRules", path, f.Name)
			}
			value.SetZero()
		}
	}
	job := &RegisterJob{}
	node := &RegisterNode{}
	walk(job, reflect.ValueOf(&job.Job).Elem(), "Job")
	walk(node, reflect.ValueOf(&node.Node).Elem(), "Node")
}

// setNonZero stores a minimal value in v and returns its innermost element. Structs stay empty.
func setNonZero(v reflect.Value) reflect.Value {
	switch v.Kind() {
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		return setNonZero(v.Elem())
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		return setNonZero(v.Index(0))
	case reflect.Map:
		element := reflect.New(v.Type().Elem()).Elem()
		inner := setNonZero(element)
		v.Set(reflect.MakeMap(v.Type()))
		v.SetMapIndex(reflect.Zero(v.Type().Key()), element)
		return inner
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Struct:
	default:
		v.Set(reflect.ValueOf('x').Convert(v.Type()))
	}
	return v
}

// A job keeps its submitter until somebody changes it. Older servers drop the field, so older rules must too.
func TestSubmitter(t *testing.T) {
	by := func(name string, count int) Command {
		job := testJob("a", count)
		job.Submitter = name
		return &RegisterJob{Job: job}
	}
	key := testJob("a", 1).Key()
	s := NewState()
	for i, step := range []struct {
		cmd   Command
		rules uint64
		want  string
	}{
		{by("ann", 1), fourthRules, ""},
		{by("ann", 2), fifthRules, "ann"},
		{by("bob", 2), fifthRules, "ann"},
		{by("bob", 3), fifthRules, "bob"},
		{&DeregisterJob{Namespace: key.Namespace, JobID: key.ID}, fifthRules, "bob"},
	} {
		if _, err := s.Apply(uint64(i+1), encodeCommand(step.cmd, step.rules)); err != nil {
			t.Fatal(err)
		}
		if got := s.Snapshot().Job(nil, key).Submitter; got != step.want {
			t.Errorf("step %d: got submitter %q, want %q", i, got, step.want)
		}
	}
}
