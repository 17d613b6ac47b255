package disk

import (
	"log/slog"
	"os"
	"os/exec"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// The account is told of no process, so it does not matter how the scripts keep their files.
func TestNamelessFilesCount(t *testing.T) {
	const temporary = "exec python3 -c 'import tempfile; f = tempfile.TemporaryFile(dir=\".\"); input()'"
	rxtest.Require(t, rxtest.Root, rxtest.Programs("python3"))
	for name, c := range map[string]struct {
		script string
		want   int64 // inodes
	}{
		"unlinked":                  {"exec 3>f; rm f", 1},
		"replaced":                  {"exec 3>f; touch g; mv g f", 1},
		"temporary":                 {temporary, 1},
		"parents":                   {"mkdir -p a/b/c; cd a/b/c; rm -r $OLDPWD/a", 3},
		"unlinked in a view":        {"exec 3>../view/f; rm ../view/f", 1},
		"temporary in a view":       {"cd ../view; " + temporary, 1},
		"beside a file of the host": {"exec 3>../f 4>f; rm ../f f", 1},
	} {
		t.Run(name, func(t *testing.T) {
			mountView(t)
			root, err := os.Getwd()
			rxtest.Must(t, err)
			rxtest.Must(t, os.Mkdir("own", 0o700))
			ledger, err := Open(root, 0, slog.Default())
			rxtest.Must(t, err)
			defer ledger.Close()
			account := ledger.Add(Owner{
				Dir: root + "/own", Scratch: root + "/upper", Footprint: func() Footprint { return Footprint{} },
			})
			hidden := func() int64 {
				u, _ := account.measure(t.Context(), nil)
				return u.hidden[Inodes]
			}

			holder := exec.CommandContext(t.Context(), "sh", "-c", "cd own; "+c.script+"; read line")
			input, err := holder.StdinPipe()
			rxtest.Must(t, err)
			rxtest.Must(t, holder.Start())
			rxtest.Await(t, "the files count", func() bool { return hidden() == c.want })

			input.Close()
			_ = holder.Wait() // it fails to read a line
			rxtest.Await(t, "the files no longer count", func() bool { return hidden() == 0 })
		})
	}
}

func TestFilesInASocketAfterARestart(t *testing.T) {
	const reserve = 1 << 60 // any disk is nearly full
	dir := t.TempDir()
	ledger, err := Open(dir, reserve, slog.Default())
	rxtest.Must(t, err)
	defer ledger.Close()
	var reason string
	ledger.Add(Owner{
		Dir: dir, Request: 100 * mib, Recovered: true, Stop: func(text string) { reason = text },
		Footprint: func() Footprint { return Footprint{PIDs: []int{os.Getpid()}} },
	})
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM, 0)
	rxtest.Must(t, err)
	defer unix.Close(pair[0])
	defer unix.Close(pair[1])
	if ledger.Relieve(t.Context()) {
		t.Error("an empty socket is suspected")
	}

	rxtest.Must(t, unix.Sendmsg(pair[0], []byte{0}, unix.UnixRights(0), nil, 0))
	for range maxQueued {
		ledger.Relieve(t.Context())
	}
	if reason != "" {
		t.Errorf("stopped too soon, with %q", reason)
	}
	ledger.Relieve(t.Context())
	if want := "in a Unix socket"; !strings.Contains(reason, want) {
		t.Errorf("got the reason %q, want %q", reason, want)
	}
}
