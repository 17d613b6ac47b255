// Package shell defines how a client gets inside a task: the command lines that it starts there, and the messages of
// an interactive run. Package agent/guest is the other side.
package shell

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"strconv"
	"strings"
	"sync"
)

const (
	// GuestVariable holds the path of the node's program, as a run sees it.
	GuestVariable = "RX_GUEST"
	// PreloadVariable holds an image's LD_PRELOAD, which is meant for the run's command and not for that program.
	PreloadVariable = "RX_GUEST_PRELOAD"
	// GuestArgument is the first argument that makes the program a guest. A verb follows it.
	GuestArgument = "__guest"
)

// The verbs of the guest.
const (
	VerbSFTP    = "sftp"    // serves files on its standard streams
	VerbConnect = "connect" // joins its standard streams to NETWORK ADDRESS
	VerbRun     = "run"     // waits for VerbAttach, and runs a command for as long as that client stays
	VerbShell   = "shell"   // like VerbRun, but logs no output, and succeeds whatever the command's exit code is
	VerbAttach  = "attach"  // carries the Messages of VerbRun or VerbShell
)

const guestScript = `exec "${` + GuestVariable + `:?this needs a job from rxvision run, on an upgraded node}" ` +
	GuestArgument + ` "$@"`

// Guest returns the command line that starts the node's program inside a run.
func Guest(verb string, args ...string) []string {
	return append([]string{"/bin/sh", "-c", guestScript, "rxvision", verb}, args...)
}

// UserCommand returns what a list of runs should show for a task's command line: the user's own command if the run is
// interactive, "shell" for a shell, and otherwise the line itself.
func UserCommand(line []string) []string {
	n := len(Guest(VerbRun))
	switch {
	case len(line) <= n || !strings.Contains(line[2], GuestVariable):
		return line
	case line[n-1] == VerbRun:
		return line[n:]
	case line[n-1] == VerbShell:
		return []string{VerbShell}
	}
	return line
}

// IsShell reports whether a task's command line starts the guest with VerbShell.
func IsShell(line []string) bool {
	n := len(Guest(VerbShell))
	return len(line) > n && strings.Contains(line[2], GuestVariable) && line[n-1] == VerbShell
}

// SpareHome is the folder in NOMAD_TASK_DIR that a shell gets if the task has no usable home.
const SpareHome = ".home"

// loginScript takes a terminal's type, height and width, and then the arguments of the shell.
//
// It ignores the user's entry in /etc/passwd, which names nologin. Editors need a home that is writable and not among
// the results. It starts no login shell, because /etc/profile drops the run's packages from PATH. Editors and tmux do
// start those, so a home that belongs to the task gets a profile that restores PATH.
const loginScript = `[ -z "$1" ] || { export TERM="$1"; stty rows "$2" cols "$3" 2>/dev/null; }
shift 3
[ -w "$HOME" ] && [ "$HOME" != "$PWD" ] ||
  { HOME=$NOMAD_TASK_DIR/` + SpareHome + `; mkdir -p "$HOME" 2>/dev/null; }
case $NOMAD_TASK_DIR in "${HOME%/*}" | "$HOME/local")
  [ -e "$HOME/.profile" ] || echo 'PATH=${RX_PATH:-$PATH}' 2>/dev/null >"$HOME/.profile"
esac
SHELL=$(command -v bash) || SHELL=/bin/sh
USER=${USER:-$(id -un 2>/dev/null)}
export HOME SHELL USER RX_PATH="$PATH"
exec "$SHELL" "$@"`

// A Terminal describes the user's terminal. The zero value means that there is none.
type Terminal struct {
	Type          string // the value of TERM
	Height, Width uint16 // in characters
}

// Login returns the command line that starts the task's best shell with some arguments, such as -c and a script.
func Login(t Terminal, args ...string) []string {
	height, width := strconv.Itoa(int(t.Height)), strconv.Itoa(int(t.Width))
	return append([]string{"/bin/sh", "-c", loginScript, "rxvision", t.Type, height, width}, args...)
}

// A Message passes between an interactive run and its client. The client's first one starts the command. Both sides
// send at least one each second, as a heartbeat.
type Message struct {
	Data     []byte   `json:",omitempty"` // at most MaxData bytes of input or output
	Stderr   bool     `json:",omitempty"` // Data is from the standard error
	EOF      bool     `json:",omitempty"` // the input ends after Data
	Terminal Terminal `json:",omitzero"`  // at the start, and after each change
	ExitCode *int     `json:",omitempty"` // the last message of the run
}

// MaxData limits Message.Data, in bytes.
const MaxData = 16 << 10

// A Conn carries Messages. Send may be called concurrently.
type Conn struct {
	lines *bufio.Scanner

	mu sync.Mutex
	w  io.Writer
}

// NewConn returns a Conn on two streams.
func NewConn(r io.Reader, w io.Writer) *Conn {
	lines := bufio.NewScanner(r)
	lines.Buffer(nil, 2*MaxData)
	return &Conn{lines: lines, w: w}
}

// Send writes a message.
func (c *Conn) Send(m Message) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return json.NewEncoder(c.w).Encode(m)
}

// Receive returns the next message, or io.EOF at the end of the stream.
func (c *Conn) Receive() (m Message, _ error) {
	ok := c.lines.Scan()
	if err := c.lines.Err(); err != nil {
		return m, err
	}
	if !ok {
		return m, io.EOF
	}
	if err := json.Unmarshal(c.lines.Bytes(), &m); err != nil {
		return m, fmt.Errorf("invalid message: %w", err)
	}
	return m, nil
}

// ReadChunks passes the data of r to send, in new slices that fit into a Message, until r ends or fails.
func ReadChunks(r io.Reader, send func([]byte)) {
	for {
		buf := make([]byte, MaxData)
		n, err := r.Read(buf)
		if n > 0 {
			send(buf[:n])
		}
		if err != nil {
			return
		}
	}
}
