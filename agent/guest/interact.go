package guest

import (
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"sync"
	"syscall"
	"time"

	"github.com/creack/pty"

	"github.com/rxvision/rxvision/internal/shell"
)

const (
	clientTimeout = time.Minute      // for the client to arrive, and between its heartbeats
	hangupGrace   = 10 * time.Second // between SIGHUP and SIGKILL

	// After the command's exit, its background processes may keep the output open. These limit the wait for them.
	outputGrace   = time.Second
	maxLateChunks = 64

	exitCannotStart = 127 // as in a shell
)

// An interaction is a command whose streams lead to a client.
type interaction struct {
	socket  net.Conn
	client  *shell.Conn
	isShell bool

	gone     chan struct{} // closed by markGone
	markGone func()

	cmd      *exec.Cmd
	input    io.WriteCloser
	terminal *os.File           // nil if the command has pipes
	output   chan shell.Message // closed when all output has been read
}

// interact waits for a client, runs a command for it, and returns the exit code. The command ends if the client leaves.
// The process must exit afterwards, which ends the goroutines.
func interact(args []string, isShell bool) (int, error) {
	socket, err := awaitClient()
	if err != nil {
		return 0, fmt.Errorf("the run is interactive, but no client has connected: %w", err)
	}
	x := &interaction{
		socket: socket, client: shell.NewConn(socket, socket), isShell: isShell,
		gone: make(chan struct{}), output: make(chan shell.Message),
	}
	x.markGone = sync.OnceFunc(func() {
		socket.Close()
		close(x.gone)
	})
	first, err := x.receive()
	if err != nil {
		return 0, fmt.Errorf("the client has left before the start: %w", err)
	}
	go x.sendHeartbeats()

	code, err := x.run(args, first.Terminal)
	if err != nil {
		code = exitCannotStart
		x.print(shell.Message{Data: fmt.Appendf(nil, "rxvision: %.1000s\r\n", err), Stderr: true})
	}

	// Our exit kills the process that carries the last output, so the client must have it first.
	x.send(shell.Message{ExitCode: &code})
	select {
	case <-x.gone:
	case <-time.After(clientTimeout):
	}
	return code, nil
}

func awaitClient() (net.Conn, error) {
	dir, path, err := openSocketDir()
	if err != nil {
		return nil, err
	}
	defer dir.Close()

	_ = os.Remove(path) // an earlier start may have left it
	listener, err := net.ListenUnix("unix", &net.UnixAddr{Name: path})
	if err != nil {
		return nil, err
	}
	defer listener.Close()
	if err := listener.SetDeadline(time.Now().Add(clientTimeout)); err != nil {
		return nil, err
	}
	return listener.Accept()
}

func (x *interaction) receive() (shell.Message, error) {
	_ = x.socket.SetReadDeadline(time.Now().Add(clientTimeout)) // if the socket is closed, the read fails too
	return x.client.Receive()
}

func (x *interaction) send(m shell.Message) {
	if x.client.Send(m) != nil {
		x.markGone()
	}
}

// sendHeartbeats notices a lost client even while copyInput waits for the command to read.
func (x *interaction) sendHeartbeats() {
	for range time.Tick(time.Second) {
		x.send(shell.Message{})
	}
}

// print sends output to the client, and to the task's logs. A shell has no logs, because people look at secrets there.
func (x *interaction) print(m shell.Message) {
	if !x.isShell {
		log := os.Stdout
		if m.Stderr {
			log = os.Stderr
		}
		_, _ = log.Write(m.Data) // the client still gets it
	}
	x.send(m)
}

// run returns the command's exit code once its output is sent. It fails only if the command cannot start.
func (x *interaction) run(args []string, t shell.Terminal) (int, error) {
	signals := make(chan os.Signal, 8)
	signal.Notify(signals,
		syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGUSR1, syscall.SIGUSR2)

	x.cmd = command(args)
	outputs, err := x.start(t)
	if err != nil {
		return 0, err
	}
	exited := make(chan struct{})
	go func() {
		_ = x.cmd.Wait() // ProcessState has the result
		close(exited)
	}()
	go x.readOutputs(outputs)
	go x.copyInput()
	go x.passSignals(signals, exited)
	x.copyOutput(exited)

	<-exited
	if status := x.cmd.ProcessState.Sys().(syscall.WaitStatus); status.Signaled() {
		return 128 + int(status.Signal()), nil
	}
	return x.cmd.ProcessState.ExitCode(), nil
}

// command prefers a program in the working directory and makes it executable, as the drivers do.
func command(args []string) *exec.Cmd {
	program := args[0]
	if info, err := os.Stat(program); filepath.IsLocal(program) && err == nil && info.Mode().IsRegular() {
		_ = os.Chmod(program, info.Mode()|0o100) // the start reports a lasting problem
		program = "./" + filepath.Clean(program)
	}
	cmd := exec.Command(program, args[1:]...)
	if preload := os.Getenv(shell.PreloadVariable); preload != "" {
		cmd.Env = append(cmd.Environ(), "LD_PRELOAD="+preload)
	}
	return cmd
}

// start starts the command in a new session. It returns the terminal, or the standard output and error.
func (x *interaction) start(t shell.Terminal) (outputs []*os.File, err error) {
	if t.Type != "" {
		x.cmd.Env = append(x.cmd.Environ(), "TERM="+t.Type)
		x.terminal, err = pty.StartWithSize(x.cmd, &pty.Winsize{Rows: t.Height, Cols: t.Width})
		x.input = x.terminal
		return []*os.File{x.terminal}, err
	}

	for _, stream := range []*io.Writer{&x.cmd.Stdout, &x.cmd.Stderr} {
		r, w, err := os.Pipe()
		if err != nil {
			return nil, err
		}
		defer w.Close()
		*stream = w
		outputs = append(outputs, r)
	}
	if x.input, err = x.cmd.StdinPipe(); err != nil {
		return nil, err
	}
	x.cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	return outputs, x.cmd.Start()
}

func (x *interaction) readOutputs(outputs []*os.File) {
	var wg sync.WaitGroup
	for i, f := range outputs {
		wg.Go(func() {
			shell.ReadChunks(f, func(data []byte) { x.output <- shell.Message{Data: data, Stderr: i == 1} })
		})
	}
	wg.Wait()
	close(x.output)
}

// copyOutput prints the output until it ends, or until shortly after the command's exit.
func (x *interaction) copyOutput(exited <-chan struct{}) {
	for running := true; running; {
		select {
		case m, ok := <-x.output:
			if !ok {
				return
			}
			x.print(m)
		case <-exited:
			running = false
		}
	}

	patience := outputGrace // the time that a slow client takes does not count
	for range maxLateChunks {
		begun := time.Now()
		select {
		case m, ok := <-x.output:
			if !ok {
				return
			}
			patience -= time.Since(begun)
			x.print(m)
		case <-time.After(patience):
			return
		}
	}
}

// copyInput applies the client's messages. It ignores errors of the command, which need not read its input.
func (x *interaction) copyInput() {
	defer x.markGone()
	for {
		m, err := x.receive()
		if err != nil {
			return
		}
		if t := m.Terminal; t.Type != "" && x.terminal != nil {
			_ = pty.Setsize(x.terminal, &pty.Winsize{Rows: t.Height, Cols: t.Width})
		}
		if len(m.Data) > 0 {
			_, _ = x.input.Write(m.Data)
		}
		if m.EOF && x.terminal != nil {
			_, _ = x.terminal.WriteString("\x04") // Ctrl-D
		} else if m.EOF {
			x.input.Close()
		}
	}
}

// passSignals passes on the node's signals, such as the warning of a preemption, and hangs up if the client is gone.
func (x *interaction) passSignals(signals <-chan os.Signal, exited <-chan struct{}) {
	group := -x.cmd.Process.Pid
	gone := x.gone
	var overdue <-chan time.Time
	for {
		select {
		case s := <-signals:
			if x.isShell && s == syscall.SIGTERM { // which a shell at a terminal ignores
				s = syscall.SIGHUP
			}
			_ = x.cmd.Process.Signal(s) // like the calls below, it fails only after the exit
		case <-gone:
			fmt.Fprintln(os.Stderr, "rxvision: the run ends, because its client has left")
			_ = syscall.Kill(group, syscall.SIGHUP)
			gone = nil
			overdue = time.After(hangupGrace)
		case <-overdue:
			_ = syscall.Kill(group, syscall.SIGKILL)
		case <-exited:
			return
		}
	}
}
