package rxtest

import (
	"os"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/freeport"
)

const (
	awaitTimeout = 3 * time.Minute // long enough for a busy machine; only a failing test waits this long
	maxPause     = 20 * time.Millisecond
)

// Must fails the test if err is not nil.
func Must(tb testing.TB, err error) {
	tb.Helper()
	if err != nil {
		tb.Fatal(err)
	}
}

// Await polls ok until it returns true, and fails the test after three minutes. The description what completes the
// sentence "timed out waiting for: ...".
func Await(tb testing.TB, what string, ok func() bool) {
	tb.Helper()
	start := time.Now()
	for !ok() {
		waited := time.Since(start)
		if waited > awaitTimeout {
			tb.Fatalf("timed out waiting for: %s", what)
		}
		time.Sleep(min(time.Millisecond+waited/20, maxPause))
	}
}

// FreePort returns an unused TCP port that no other test gets, in this process or another.
func FreePort(tb testing.TB) int {
	tb.Helper()
	port, err := freeport.Reserve()
	Must(tb, err)
	return port
}

// FreeAddr is like FreePort, but returns the loopback address with that port.
func FreeAddr(tb testing.TB) string {
	tb.Helper()
	return "127.0.0.1:" + strconv.Itoa(FreePort(tb))
}

// Seed returns and logs the seed for a randomized test: RXVISION_TEST_SEED if it is set. Otherwise, only the long
// tier draws a new one, so that a change does not fail for a bug that it did not cause.
func Seed(tb testing.TB) uint64 {
	tb.Helper()
	return SeedOr(tb, ByTier(1, 2, uint64(time.Now().UnixNano())))
}

// SeedOr is like Seed, but returns fallback unless RXVISION_TEST_SEED is set.
func SeedOr(tb testing.TB, fallback uint64) uint64 {
	tb.Helper()
	seed := fallback
	if text := os.Getenv("RXVISION_TEST_SEED"); text != "" {
		var err error
		if seed, err = strconv.ParseUint(text, 10, 64); err != nil {
			tb.Fatalf("RXVISION_TEST_SEED: %v", err)
		}
	}
	tb.Logf("RXVISION_TEST_SEED=%d", seed)
	return seed
}

// checkout is the root of the module. `go test` starts a test below it.
var checkout = findCheckout()

func findCheckout() string {
	dir, _ := os.Getwd() // without it, paths are relative
	for ; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			break
		}
	}
	return dir
}

// Path returns the absolute path of a file, given its path in the checkout.
func Path(name string) string {
	return filepath.Join(checkout, name)
}

// NoCache keeps `make test` from reusing the result of the running package. Call it during a test that runs a program
// which is built from the checkout, because Go does not know that program's sources.
func NoCache() {
	_ = os.Getenv("RXVISION_TEST_RUN") // Go's cache records it, and tools/test/tier.sh gives each run another value
}
