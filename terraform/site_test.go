package terraform

import (
	"crypto/tls"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestSite applies the example two-regions to the simulated API, and boots its hosts in containers from an image that
// Packer's scripts build. The steps are the functions of testdata/site.sh.
func TestSite(t *testing.T) {
	rxtest.Require(t, rxtest.Part("site"), rxtest.Root)
	if os.Getpid() != 1 {
		runIsolated(t)
		return
	}

	siteStep(t, "network")
	aws := startSimulator(t)
	aws.registerImages("us-east-1", "us-west-2")
	w := newWorkspace(t, "aws/examples/two-regions", aws.env()...)
	w.set(arguments{
		"environment": "test", "vpc_cidr": "10.0.0.0/16", "gateway_count": 1,
		"node_pools": arguments{"default": arguments{"on_demand": []string{"m6i.large"}, "min_nodes": 1}},
		"platform":   arguments{"feast_projects": arguments{"clinic": 1}},
		// Only one server of each site boots.
		"settings": arguments{"server": arguments{"bootstrap_expect": 1, "retry_join": []string{}}},
	})
	w.run("apply", "-input=false", "-auto-approve", "-parallelism=30")
	dir := os.Getenv("SITE_DIR")
	w.write(filepath.Join(dir, "outputs.json"), w.run("output", "-json"))
	w.write(filepath.Join(dir, "simulator"), aws.url)
	state, err := json.Marshal(w.state())
	check(t, err)
	w.write(filepath.Join(dir, "state.json"), string(state))
	serveCloud(t, dir, aws.url)

	for _, step := range []string{
		"cloud", "hosts", "scrape", "logs", "mlflow", "features", "alert", "privileges", "new_passwords",
		"new_platform_host", "fail_over",
	} {
		if !t.Run(step, func(t *testing.T) { siteStep(t, step) }) {
			siteStep(t, "journals")
			return
		}
	}
}

// runIsolated builds the image, which needs the network, and then repeats the test in namespaces of its own.
func runIsolated(t *testing.T) {
	t.Setenv("SITE_DIR", t.TempDir())
	mount, err := exec.CommandContext(t.Context(), "findmnt", "-nf", "-t", "cgroup2", "-o", "TARGET").Output()
	check(t, err)
	cgroup := filepath.Join(strings.TrimSpace(string(mount)), filepath.Base(filepath.Dir(t.TempDir())))
	check(t, os.Mkdir(cgroup, 0o755))
	t.Setenv("SITE_CGROUP", cgroup)
	defer func() {
		check(t, exec.CommandContext(t.Context(), "find", cgroup, "-depth", "-type", "d", "-delete").Run())
	}()

	cmd := exec.CommandContext(t.Context(), "unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-ec",
		`bash testdata/site.sh image; exec unshare --net "$0" -test.v -test.run '^TestSite$'`, os.Args[0])
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.Stdout = t.Output()
	cmd.Stderr = cmd.Stdout
	check(t, cmd.Run())
}

func siteStep(t *testing.T, name string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", "testdata/site.sh", name)
	cmd.Stdout = t.Output()
	cmd.Stderr = cmd.Stdout
	check(t, cmd.Run())
}

// serveCloud serves each host's metadata from dir/metadata/ADDRESS, and the simulator under the names of AWS.
func serveCloud(t *testing.T, dir, simulator string) {
	target, err := url.Parse(simulator)
	check(t, err)
	api := httputil.NewSingleHostReverseProxy(target)
	server := &http.Server{ReadHeaderTimeout: time.Minute}
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		const lifetime = "X-Aws-Ec2-Metadata-Token-Ttl-Seconds"
		caller, _, _ := net.SplitHostPort(r.RemoteAddr)
		item, err := os.ReadFile(filepath.Join(dir, "metadata", caller, filepath.Base(r.URL.Path)))
		switch {
		case r.TLS != nil:
			api.ServeHTTP(w, r)
		case r.Method == http.MethodGet && r.Header.Get("X-Aws-Ec2-Metadata-Token") == "":
			w.WriteHeader(http.StatusUnauthorized)
		case err != nil:
			http.NotFound(w, r)
		default:
			w.Header().Set(lifetime, r.Header.Get(lifetime))
			_, _ = w.Write(item)
		}
	})

	plain, err1 := net.Listen("tcp", "169.254.169.254:80")
	secure, err2 := tls.Listen("tcp", ":443", &tls.Config{
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			cert, err := tls.LoadX509KeyPair(filepath.Join(dir, "aws.pem"), filepath.Join(dir, "aws.key"))
			return &cert, err
		},
	})
	check(t, errors.Join(err1, err2))
	go server.Serve(plain)
	go server.Serve(secure)
	t.Cleanup(func() { server.Close() })
}
