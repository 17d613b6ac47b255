package download

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"

	getter "github.com/hashicorp/go-getter/v2"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/agent/egress"
	"github.com/rxvision/rxvision/internal/errtext"
)

// gitGetter clones repositories. It replaces go-getter's, which cannot combine depth with a ref, and which passes
// passwords in arguments that every user of the host can read.
type gitGetter struct {
	named
	insecure bool
}

// git and ssh call this executable again to open connections.
const (
	sshArg         = "__rx-ssh"           // followed by the arguments for ssh
	tunnelVariable = "RX_DOWNLOAD_TUNNEL" // the proxy's address; the arguments are a host and a port
	helperVariable = "RX_DOWNLOAD_HELPER" // the path of this executable
	sshKeyFile     = "ssh_key"
)

var (
	commitID = regexp.MustCompile(`^[0-9a-fA-F]{7,64}$`)
	gitRef   = regexp.MustCompile(`^[^\s:+-][^\s:]*$`)
	// sshOption matches the host, port and options that git passes to ssh. None of the characters is special in a shell.
	sshOption = regexp.MustCompile(`^[\w.@:=-]+$`)
)

func (*gitGetter) Mode(context.Context, *url.URL) (getter.Mode, error) { return getter.ModeDir, nil }

func (g *gitGetter) Get(ctx context.Context, req *getter.Request) error {
	return g.clone(ctx, *req.URL(), req.Dst)
}

// GetFile fetches a file from the top of a repository. The file's name is the last element of the URL's path.
func (g *gitGetter) GetFile(ctx context.Context, req *getter.Request) error {
	repository := *req.URL()
	name := path.Base(repository.Path)
	repository.Path = path.Dir(repository.Path)
	dir, err := os.MkdirTemp("", "clone")
	if err != nil {
		return err
	}
	if err := g.clone(ctx, repository, dir); err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(req.Dst), 0o755); err != nil {
		return err
	}
	if info, err := os.Lstat(filepath.Join(dir, name)); err != nil || !info.Mode().IsRegular() {
		return fmt.Errorf("the repository has no file %q: name a file as REPOSITORY//PATH", name)
	}
	return os.Rename(filepath.Join(dir, name), req.Dst)
}

func (g *gitGetter) clone(ctx context.Context, u url.URL, dir string) error {
	options := u.Query()
	u.RawQuery = ""
	ref := options.Get("ref")
	if ref != "" && !gitRef.MatchString(ref) {
		return fmt.Errorf("ref %q is not valid: name a branch, a tag or a commit", errtext.Clip(ref))
	}
	var shallow []string
	if text := options.Get("depth"); text != "" && text != "0" {
		if _, err := strconv.ParseUint(text, 10, 31); err != nil {
			return fmt.Errorf("depth %q is not valid: use a number of commits", errtext.Clip(text))
		}
		shallow = []string{"--depth", text}
	}
	env, err := g.environment(&u, options.Get("sshkey"))
	if err != nil {
		return err
	}
	clone := slices.Concat([]string{"clone", "--quiet"}, shallow)
	var steps [][]string
	switch {
	case ref == "":
	case shallow == nil:
		steps = [][]string{{"checkout", "--quiet", ref, "--"}}
	case commitID.MatchString(ref) && len(ref) >= 40:
		fetch := slices.Concat([]string{"fetch", "--quiet"}, shallow, []string{"origin", ref})
		steps = [][]string{fetch, {"checkout", "--quiet", ref, "--"}}
	default:
		clone = append(clone, "--branch", ref)
	}
	steps = slices.Insert(steps, 0, append(clone, "--", u.String(), "."))
	steps = append(steps, slices.Concat([]string{"submodule", "update", "--quiet", "--init", "--recursive"}, shallow))
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for _, args := range steps {
		cmd := exec.CommandContext(ctx, "git", args...)
		cmd.Dir = dir
		cmd.Env = env
		var failed *exec.ExitError
		switch _, err := cmd.Output(); {
		case errors.As(err, &failed):
			return fmt.Errorf("git %s: %s: check the source, its ref and its credentials",
				args[0], errtext.ClipTo(strings.TrimSpace(string(failed.Stderr)), maxMessage/2))
		case err != nil:
			return fmt.Errorf("%w: install git on the node", err)
		}
	}
	return nil
}

// environment returns variables that send all of git's connections through the proxy. It moves the credentials out of
// u, so that they appear neither in arguments nor in the clone.
func (g *gitGetter) environment(u *url.URL, sshKey string) ([]string, error) {
	if sshKey != "" {
		key, err := base64.StdEncoding.DecodeString(sshKey)
		if err != nil {
			return nil, errors.New("sshkey is not valid: encode the private key with base64")
		}
		if err := os.WriteFile(sshKeyFile, append(key, '\n'), 0o600); err != nil {
			return nil, err
		}
	}
	proxy, err := forwardToProxy()
	if err != nil {
		return nil, err
	}
	self := fmt.Sprintf("/proc/%d/exe", os.Getpid())
	env := append(os.Environ(), "GIT_ALLOW_PROTOCOL=git:http:https:ssh", "GIT_TERMINAL_PROMPT=0", "GIT_CONFIG_NOSYSTEM=1",
		"GIT_PROXY_COMMAND="+self, "GIT_SSH_COMMAND="+self+" "+sshArg, "GIT_SSH_VARIANT=ssh",
		tunnelVariable+"="+proxy, helperVariable+"="+self, "http_proxy=http://"+proxy, "https_proxy=http://"+proxy)
	config := [][2]string{{"pack.threads", "2"}, {"http.sslVerify", strconv.FormatBool(!g.insecure)}}
	if u.User != nil && u.Scheme != "ssh" {
		password, _ := u.User.Password()
		pair := base64.StdEncoding.EncodeToString([]byte(u.User.Username() + ":" + password))
		key := "http." + u.Scheme + "://" + u.Host + ".extraHeader"
		config = append(config, [2]string{key, "Authorization: Basic " + pair})
		u.User = nil
	}
	for i, c := range config {
		env = append(env, fmt.Sprintf("GIT_CONFIG_KEY_%d=%s", i, c[0]), fmt.Sprintf("GIT_CONFIG_VALUE_%d=%s", i, c[1]))
	}
	return append(env, "GIT_CONFIG_COUNT="+strconv.Itoa(len(config))), nil
}

// forwardToProxy returns a loopback address that leads to the proxy's socket, until the process exits.
func forwardToProxy() (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	go func() {
		for {
			client, err := l.Accept()
			if err != nil {
				return
			}
			if proxy, err := net.Dial("unix", artifact.ProxySocket); err == nil {
				go egress.Join(client, proxy)
			} else {
				client.Close()
			}
		}
	}()
	return l.Addr().String(), nil
}

// tunnel connects standard input and output to a host, through the proxy.
func tunnel(proxy, host, port string) error {
	conn, err := net.Dial("tcp", proxy)
	if err != nil {
		return err
	}
	if err := egress.Connect(conn, net.JoinHostPort(host, port), nil); err != nil {
		return err
	}
	go func() {
		_, _ = io.Copy(conn, os.Stdin)       // the other direction reports a broken connection
		_ = conn.(*net.TCPConn).CloseWrite() // git ends its request before it reads the response
	}()
	_, err = io.Copy(os.Stdout, conn)
	return err
}

// runSSH replaces this process with ssh. The last argument is the remote command.
func runSSH(args []string) error {
	for _, arg := range args[:len(args)-1] {
		if !sshOption.MatchString(arg) {
			return fmt.Errorf("%q is not a valid SSH host", arg)
		}
	}
	program, err := exec.LookPath("ssh")
	if err != nil {
		return fmt.Errorf("%w: install OpenSSH's client on the node", err)
	}
	home := os.Getenv("HOME")
	command := []string{"ssh", "-F", "none"}
	for _, option := range []string{
		"BatchMode=yes", "StrictHostKeyChecking=yes", "IdentitiesOnly=yes",
		fmt.Sprintf("IdentityFile=%q", filepath.Join(home, sshKeyFile)),
		fmt.Sprintf("UserKnownHostsFile=%q", filepath.Join(home, artifact.KnownHostsFile)),
		"ProxyCommand=" + os.Getenv(helperVariable) + " %h %p",
	} {
		command = append(command, "-o", option)
	}
	//nolint:forbidigo // replaces this helper, which proc started
	return syscall.Exec(program, append(command, args...), append(os.Environ(), "SHELL=/bin/sh"))
}
