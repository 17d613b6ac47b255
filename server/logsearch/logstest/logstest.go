// Package logstest runs a real VictoriaLogs server for tests.
package logstest

import (
	"bytes"
	"encoding/json"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

const (
	user     = "rxvision"
	password = "correct horse"
)

// A Server is a VictoriaLogs process that requires a password.
type Server struct {
	URL, User, PasswordFile string

	tb           testing.TB
	program, dir string
	addr         string
	cmd          *exec.Cmd
	exited       chan struct{}
}

// Start runs a server until the test ends. It skips the test if the program has not been built.
func Start(tb testing.TB) *Server {
	tb.Helper()
	s := &Server{tb: tb, program: rxtest.Tool(tb, "victoria-logs"), dir: tb.TempDir()}
	s.addr = rxtest.FreeAddr(tb)
	s.URL = "http://" + s.addr
	s.User = user
	s.PasswordFile = filepath.Join(s.dir, "password")
	s.check(os.WriteFile(s.PasswordFile, []byte(password+"\n"), 0o600))
	s.Resume()
	tb.Cleanup(s.Stop)
	return s
}

func (s *Server) check(err error) {
	s.tb.Helper()
	if err != nil {
		s.tb.Fatal(err)
	}
}

// Resume starts a stopped server with its earlier address and data.
func (s *Server) Resume() {
	s.tb.Helper()
	var output bytes.Buffer
	cmd := exec.Command(s.program, "-storageDataPath="+filepath.Join(s.dir, "data"), "-httpListenAddr="+s.addr,
		"-httpAuth.username="+user, "-httpAuth.password="+password, "-loggerLevel=ERROR", "-memory.allowedBytes=256MiB")
	cmd.Stderr = &output
	s.check(cmd.Start())
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		if err := cmd.Wait(); err != nil {
			s.tb.Logf("VictoriaLogs: %v\n%s", err, &output)
		}
	}()
	s.cmd = cmd
	s.exited = exited
	for {
		if conn, err := net.Dial("tcp", s.addr); err == nil {
			s.check(conn.Close())
			return
		}
		select {
		case <-exited:
			s.tb.Fatal("VictoriaLogs did not start")
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// Stop shuts the server down.
func (s *Server) Stop() {
	_ = s.cmd.Process.Signal(syscall.SIGTERM) // it may have stopped already
	<-s.exited
}

// Line returns a line for Insert. The fields are pairs of names and values.
func Line(at time.Time, message string, fields ...string) map[string]string {
	line := map[string]string{"_time": at.Format(time.RFC3339Nano), "_msg": message}
	for i := 0; i < len(fields); i += 2 {
		line[fields[i]] = fields[i+1]
	}
	return line
}

// TaskLine is like Line for a task of the job "train" in the namespace "default", unless the fields differ.
func TaskLine(at time.Time, message string, fields ...string) map[string]string {
	line := map[string]string{"component": "task", "namespace": "default", "job": "train"}
	maps.Copy(line, Line(at, message, fields...))
	return line
}

// Insert stores lines and makes them searchable.
func (s *Server) Insert(lines ...map[string]string) {
	s.tb.Helper()
	var body bytes.Buffer
	for _, line := range lines {
		s.check(json.NewEncoder(&body).Encode(line))
	}
	s.post("/insert/jsonline?_stream_fields=component,namespace,job", &body)
	s.post("/internal/force_flush", nil)
}

func (s *Server) post(path string, body io.Reader) {
	s.tb.Helper()
	req, err := http.NewRequestWithContext(s.tb.Context(), http.MethodPost, s.URL+path, body)
	s.check(err)
	req.Close = true
	req.SetBasicAuth(user, password)
	res, err := http.DefaultClient.Do(req)
	s.check(err)
	defer res.Body.Close()
	if res.StatusCode != http.StatusOK {
		s.tb.Fatalf("%s: %s", path, res.Status)
	}
}
