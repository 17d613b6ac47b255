package sim

import (
	"errors"
	"math/rand/v2"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// regressions are seeds that once found bugs. Most no longer hit the same scenario because the code has changed, but
// they are cheap to run.
var regressions = []uint64{1, 3, 9, 12, 117, 141, 149, 152, 156, 200, 215, 219, 226, 247}

// restoredSeed found a bug in which a restored state kept an outdated node record forever.
const restoredSeed = 46585920

// revertedSeed includes a compare-and-set on a job that a plan has just reverted.
const revertedSeed = 728193794

// gateSeed is the first seed for reproducible test runs.
const gateSeed = 5000

// regressionCommands is the length of a regression run. It is enough for each seed to include crashes, partitions,
// restores and drains.
const regressionCommands = 700

// TestMain makes Go's garbage collector run less often, because the tests allocate a lot and retain little.
func TestMain(m *testing.M) {
	debug.SetGCPercent(400)
	os.Exit(m.Run())
}

// must fails the test on error. For a *Failure, it prints the last events.
func must(tb testing.TB, err error) {
	tb.Helper()
	var f *Failure
	if errors.As(err, &f) {
		tb.Fatalf("%s\n%v\nreplay: rxlab sim -seed %d", strings.Join(f.Events, "\n"), f, f.Seed)
	}
	if err != nil {
		tb.Fatal(err)
	}
}

func firstSeed(tb testing.TB) uint64 {
	return rxtest.SeedOr(tb, rxtest.ByTier(gateSeed, gateSeed, rand.Uint64N(1_000_000_000)))
}

func TestRegressions(t *testing.T) {
	run := func(cfg Config) {
		cfg.Benign = true
		t.Run(strconv.FormatUint(cfg.Seed, 10), func(t *testing.T) {
			t.Parallel()
			_, err := Run(cfg)
			must(t, err)
		})
	}
	run(Config{Seed: restoredSeed})
	run(Config{Seed: revertedSeed})
	for _, seed := range regressions {
		run(Config{Seed: seed, Commands: regressionCommands})
	}
}

// TestAdoptsFairShare runs a seed in which the scheduler once repeated a round forever.
func TestAdoptsFairShare(t *testing.T) {
	t.Parallel()
	_, err := Run(Config{Seed: 6, Commands: 1200})
	must(t, err)
}

// TestReplay checks that the same seed produces identical events and that a different seed does not.
func TestReplay(t *testing.T) {
	t.Parallel()
	seed := firstSeed(t)
	run := func(seed uint64) *Report {
		r, err := Run(Config{Seed: seed, Commands: 800})
		must(t, err)
		return r
	}
	a := run(seed)
	b := run(seed)
	other := run(seed + 1)
	if a.Trace != b.Trace || a.Steps != b.Steps || a.Commands != b.Commands {
		t.Errorf("seed %d produced trace %x in %d steps, then %x in %d", seed, a.Trace, a.Steps, b.Trace, b.Steps)
	}
	if a.Trace == other.Trace {
		t.Errorf("seeds %d and %d produced the same trace", seed, seed+1)
	}
}

func TestConfigReportsAllErrors(t *testing.T) {
	_, err := Run(Config{Servers: 2, Nodes: 500, Commands: -1})
	if err == nil {
		t.Fatal("Run accepted an invalid configuration")
	}
	for _, want := range []string{"Servers is 2; it must be 3 to 5", "Nodes is 500", "Commands is -1"} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%v\ndoes not contain %q", err, want)
		}
	}
}

func TestHostileUsersAndNodes(t *testing.T) {
	t.Parallel()
	r, err := Run(Config{Seed: firstSeed(t), Commands: 1500})
	must(t, err)
	for _, fault := range []string{jobSwapped, nonsenseReported} {
		if r.Coverage.Faults[fault] == 0 {
			t.Errorf("the run lacks the fault %q", fault)
		}
	}
}
