package raftstore

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/raftstore/logstore"
)

// After a failed sync, only a rewrite makes the log durable. Every start must retry until one has succeeded.
func TestFailureIsKeptUntilRewritten(t *testing.T) {
	dir := t.TempDir()
	rxtest.Must(t, os.WriteFile(filepath.Join(dir, failureFile), []byte("{}"), 0o600))
	rxtest.Must(t, os.MkdirAll(filepath.Join(dir, logstore.StableFile), 0o700)) // cannot be read as a file
	for start := range 2 {
		if err := checkFailure(dir, func(failureRecord) {}); err == nil {
			t.Errorf("start %d accepted a log that it could not rewrite", start+1)
		}
	}
}
