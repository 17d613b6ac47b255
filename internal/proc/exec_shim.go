package proc

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// acceptRetry is the delay after a failure to accept a connection, such as running out of file descriptors.
const acceptRetry = 100 * time.Millisecond

// extraCommands tracks the commands that a supervisor runs for Process.Exec.
type extraCommands struct {
	mu sync.Mutex
	// running maps each command's PID to the connection that requested it. If the map is nil, new commands are
	// rejected.
	running map[int]*net.UnixConn
}

// exited reports an exit to the caller of Exec. It ignores processes that are not extra commands.
func (x *extraCommands) exited(pid int, ws syscall.WaitStatus) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if conn := x.running[pid]; conn != nil {
		delete(x.running, pid)
		_ = json.NewEncoder(conn).Encode(execReply{Code: exitCode(ws)}) // the caller may be gone
	}
}

// kill kills the process group of the command that conn started, unless the command has exited.
func (x *extraCommands) kill(pid int, conn *net.UnixConn) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.running[pid] == conn {
		_ = unix.Kill(-pid, unix.SIGKILL)
	}
}

// close rejects all further commands.
func (x *extraCommands) close() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.running = nil
}

// listenExec starts accepting Exec requests and returns the path of the socket.
func (s *shim) listenExec(id Identity) (string, error) {
	path := filepath.Join(filepath.Dir(id.StatusFile), fmt.Sprintf("exec-%d-%d.sock", id.PID, id.StartTime))
	_ = os.Remove(path) // the name may have been used before a reboot
	var listener *net.UnixListener
	err := withSocketAddress(path, func(addr *net.UnixAddr) (err error) {
		listener, err = net.ListenUnix(addr.Net, addr)
		return err
	})
	if err == nil {
		err = os.Chmod(path, 0o600)
	}
	if err != nil {
		return "", fmt.Errorf("create socket %s: %w", path, err)
	}
	s.extra.running = map[int]*net.UnixConn{}
	go func() { // runs until the supervisor exits
		for {
			conn, err := listener.AcceptUnix()
			if err != nil {
				time.Sleep(acceptRetry)
				continue
			}
			go s.serveExec(conn)
		}
	}()
	return path, nil
}

// serveExec runs one extra command, and kills it when the caller disconnects.
func (s *shim) serveExec(conn *net.UnixConn) {
	defer conn.Close()
	message := make([]byte, maxExecMessage)
	n, err := conn.Read(message)
	var req execRequest
	if err != nil || json.Unmarshal(message[:n], &req) != nil || len(req.Args) == 0 {
		return
	}
	pid, err := s.forkExtra(conn, req)
	if errors.Is(err, os.ErrProcessDone) {
		return
	}
	if err != nil {
		_ = json.NewEncoder(conn).Encode(execReply{Error: err.Error()}) // the caller may be gone
		return
	}
	_, _ = conn.Read(make([]byte, 1)) // nothing more is sent, so this blocks until EOF
	s.extra.kill(pid, conn)
}

// forkExtra starts the stage process (see stageConfig) for an extra command. The stage reports success or failure
// directly to the caller of Exec, so that the supervisor never waits for the stage. Waiting could block forever: once
// the stage runs as the command's user, any process in the tree can suspend it.
func (s *shim) forkExtra(conn *net.UnixConn, req execRequest) (pid int, err error) {
	cfg := stageConfig{
		Spec: s.spec, Cred: s.cred, Parent: os.Getpid(), Join: &joinConfig{PID: s.pid, Terminal: req.Terminal},
	}
	cfg.Spec.Path, cfg.Spec.Args = req.Args[0], req.Args[1:]
	if s.spec.Isolation == nil { // isolated commands are looked up in their own file system
		if cfg.Spec.Path, err = lookPath(cfg.Spec.Path, s.spec.Dir, s.spec.Env); err != nil {
			return 0, err
		}
	}
	isTerm := func(kv string) bool { return strings.HasPrefix(kv, "TERM=") }
	if req.Terminal && !slices.ContainsFunc(s.spec.Env, isTerm) {
		cfg.Spec.Env = append(slices.Clone(s.spec.Env), "TERM=xterm")
	}
	confR, confW, err := os.Pipe()
	if err != nil {
		return 0, err
	}
	defer confW.Close()
	defer confR.Close()
	attr := &syscall.ProcAttr{Dir: "/", Env: helperEnv(smallHeap), Sys: &syscall.SysProcAttr{Setsid: true}}
	release, err := s.useTaskCgroup(attr.Sys)
	if err != nil {
		return 0, err
	}
	defer release()
	err = withFD(conn, func(report int) (err error) {
		// Hold the lock until the PID is recorded. Otherwise the exit of a short-lived command could be missed.
		s.extra.mu.Lock()
		defer s.extra.mu.Unlock()
		if s.extra.running == nil {
			return os.ErrProcessDone
		}
		attr.Files = []uintptr{0, 1, 2, fdConfig: confR.Fd(), fdReport: uintptr(report), fdCommand: uintptr(s.pidfd)}
		if pid, err = syscall.ForkExec(selfExe, []string{filepath.Base(os.Args[0]), argStage}, attr); err == nil {
			s.extra.running[pid] = conn
		}
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("start %s: %w", cfg.Spec.Path, err)
	}
	confR.Close()
	_ = json.NewEncoder(confW).Encode(cfg) // fails only if the stage has exited, and s.reap reports that exit
	return pid, nil
}
