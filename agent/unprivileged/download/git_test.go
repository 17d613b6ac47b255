package download

import (
	"bytes"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/cgi"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"
	"golang.org/x/crypto/ssh/knownhosts"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// makeRepositories is a script that creates the repositories code, app and bad. The last two have the submodules $1 and
// $2. It prints the ID of code's first commit.
const makeRepositories = `set -e
git init -q -b main code; cd code
mkdir d; printf 1 >d/a; git add .; git commit -qm 1; git tag v1; first=$(git rev-parse HEAD)
printf 2 >d/a; git commit -qam 2
git checkout -qb next; printf 3 >d/a; ln -s d/a link; git add .; git commit -qm 3; git checkout -q main
for name in app bad; do
	git init -q -b main ../$name; cd ../$name
	git config -f .gitmodules submodule.lib.path lib; git config -f .gitmodules submodule.lib.url "$1"; shift
	git add .; git update-index --add --cacheinfo 160000,$first,lib; git commit -qm 1
done
printf $first`

func TestGit(t *testing.T) {
	rxtest.Require(t, rxtest.Programs("git", "ssh"))
	t.Parallel()
	dir := t.TempDir()
	git, err := exec.LookPath("git")
	rxtest.Must(t, err)
	backend := &cgi.Handler{
		Path: git, Args: []string{"http-backend"}, Env: []string{"GIT_PROJECT_ROOT=" + dir, "GIT_HTTP_EXPORT_ALL=1"},
	}
	web := serve(t, "127.0.0.1", func(w http.ResponseWriter, r *http.Request) {
		if _, password, _ := r.BasicAuth(); password != secret {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		backend.ServeHTTP(w, r)
	})
	login := "git::" + strings.Replace(web, "//", "//me:"+secret+"@", 1)
	private := forbiddenServer(t)
	daemon := "git://" + listenWith(t, func(conn net.Conn) {
		cmd := exec.Command(git, "daemon", "--inetd", "--export-all", "--base-path="+dir)
		runConnected(cmd, conn)
	})
	sshAddress, knownHosts, key := serveSSH(t, dir)
	secure := "git::ssh://git@" + sshAddress + "/code"

	script := exec.Command("sh", "-c", makeRepositories, "sh", daemon+"/code", private+"/code")
	script.Dir = dir
	script.Env = append(os.Environ(), "GIT_AUTHOR_NAME=a", "GIT_AUTHOR_EMAIL=a@example.com", "GIT_COMMITTER_NAME=a",
		"GIT_COMMITTER_EMAIL=a@example.com")
	first, err := script.Output()
	rxtest.Must(t, err)

	from := func(source string, pairs ...string) artifact.Request {
		return artifact.Request{Source: source, Options: options(pairs...)}
	}
	code := daemon + "/code"
	runCases(t, []testCase{
		{name: "default branch", Request: from(code), want: "d/a=2"},
		{name: "branch", Request: from(code, "ref", "next"), want: "d/a=3 link->d/a"},
		{name: "short commit", Request: from(code, "ref", string(first[:8])), want: "d/a=1"},
		{name: "shallow branch", Request: from(code, "ref", "next", "depth", "1"), want: "shallow d/a=3 link->d/a"},
		{name: "shallow commit", Request: from(code, "ref", string(first), "depth", "1"), want: "shallow d/a=1"},
		{name: "subdirectory of a tag", Request: from(code + "//d?ref=v1&depth=1"), want: "a=1"},
		{name: "file", Request: artifact.Request{Source: code + "//d/a", Mode: "file", Name: "f"}, want: "f=2"},
		{name: "submodule", Request: from(daemon + "/app"), want: "lib/d/a=1"},
		{name: "missing ref", Request: from(login+"/code", "ref", "v9"), wantErr: "v9: check the source, its ref"},
		{name: "option as ref", Request: from(code, "ref", "--quiet"), wantErr: `ref "--quiet" is not valid`},
		{name: "password", Request: from(login + "/code"), want: "d/a=2"},
		{name: "no password", Request: from("git::" + web + "/code"), wantErr: "could not read Username"},
		{name: "too many", Request: from(code), Limits: artifact.Limits{MaxFiles: 5}, wantErr: "limit of 5 files"},
		{name: "ssh", Request: from(secure, "sshkey", key), knownHosts: knownHosts, want: "d/a=2"},
		{name: "ssh without key", Request: from(secure), knownHosts: knownHosts, wantErr: "Permission denied"},
		{name: "unknown ssh host", Request: from(secure, "sshkey", key), wantErr: "Host key verification failed"},
		{name: "forbidden http", Request: from("git::" + private + "/code"), wantErr: forbidden},
		{name: "forbidden git", Request: from(strings.Replace(private, "http", "git", 1) + "/code"), wantErr: forbidden},
		{name: "forbidden ssh", Request: from(strings.Replace(private, "http", "ssh", 1) + "/code"), wantErr: forbidden},
		{name: "forbidden submodule", Request: from(daemon + "/bad"), wantErr: forbidden},
	})
}

// listenWith passes each connection to handle, and returns the listener's address.
func listenWith(t *testing.T, handle func(net.Conn)) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	rxtest.Must(t, err)
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer conn.Close()
				handle(conn)
			}()
		}
	}()
	return l.Addr().String()
}

// runConnected runs a command that talks to a client. Unlike Cmd.Run, it does not wait for the end of the input.
func runConnected(cmd *exec.Cmd, client io.ReadWriter) {
	cmd.Stdout = client
	input, _ := cmd.StdinPipe()
	go func() {
		io.Copy(input, client)
		input.Close()
	}()
	cmd.Run() // the client notices a failure
}

// serveSSH serves the repository "code". It returns its address, a known_hosts file, and the value of sshkey.
func serveSSH(t *testing.T, dir string) (address, knownHosts, key string) {
	_, private, err := ed25519.GenerateKey(nil)
	rxtest.Must(t, err)
	signer, err := ssh.NewSignerFromKey(private) // for both the host and the user
	rxtest.Must(t, err)
	config := &ssh.ServerConfig{PublicKeyCallback: func(_ ssh.ConnMetadata, k ssh.PublicKey) (*ssh.Permissions, error) {
		if !bytes.Equal(k.Marshal(), signer.PublicKey().Marshal()) {
			return nil, errors.New("unknown key")
		}
		return &ssh.Permissions{}, nil
	}}
	config.AddHostKey(signer)
	address = listenWith(t, func(conn net.Conn) {
		_, channels, global, err := ssh.NewServerConn(conn, config)
		if err != nil {
			return
		}
		go ssh.DiscardRequests(global)
		for c := range channels {
			session, requests, err := c.Accept()
			if err != nil {
				return
			}
			for r := range requests {
				if r.Reply(r.Type == "exec", nil); r.Type == "exec" {
					runConnected(exec.Command("git", "upload-pack", filepath.Join(dir, "code")), session)
					session.SendRequest("exit-status", false, make([]byte, 4))
					session.Close()
				}
			}
		}
	})
	knownHosts = filepath.Join(dir, "known_hosts")
	rxtest.Must(t, os.WriteFile(knownHosts, []byte(knownhosts.Line([]string{address}, signer.PublicKey())+"\n"), 0o600))
	block, err := ssh.MarshalPrivateKey(private, "")
	rxtest.Must(t, err)
	return address, knownHosts, base64.StdEncoding.EncodeToString(pem.EncodeToMemory(block))
}
