package main

import (
	"context"
	"io"
	"os"
	"testing"

	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/proc"
)

func TestMain(m *testing.M) {
	proc.Main()                                      // never returns if this process is a task supervisor
	_ = os.Setenv("XDG_CONFIG_HOME", "/nonexistent") // hides the developer's login
	os.Exit(m.Run())
}

// run executes a command line and returns its exit code.
func run(ctx context.Context, args []string, out, errOut io.Writer) int {
	return cli.Run(ctx, newRoot, args, out, errOut)
}
