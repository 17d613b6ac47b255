package e2e

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	nomadapi "github.com/hashicorp/nomad/api"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestValidationParity submits the jobs in testdata/parity.txt to a real Nomad server and to rxvision, and checks
// both verdicts. Each server parses the source itself.
func TestValidationParity(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	table, err := os.ReadFile("testdata/parity.txt")
	if err != nil {
		t.Fatal(err)
	}
	p := newPlatform(t)
	p.start()
	ours := jobsClient(t, p.http())
	theirs := jobsClient(t, startNomadServer(t))
	p.await("Nomad has a leader", func() bool {
		_, err := planSource(theirs, parityJob("job", ""))
		return err == nil
	})
	hasReason := false
	for i, line := range strings.Split(string(table), "\n") {
		want, rest, _ := strings.Cut(line, " ")
		if want == "" || want == "#" || want == "because" {
			hasReason = want == "because"
			continue
		}
		scope, snippet, _ := strings.Cut(rest, " ")
		source := parityJob(scope, snippet)
		_, theirErr := planSource(theirs, source)
		warnings, ourErr := planSource(ours, source)
		if got := parityVerdict(theirErr, ourErr, warnings); got != want {
			t.Errorf("parity.txt:%d: got %s, want %s\nNomad: %v\nrxvision: %v %s", i+1, got, line, theirErr, ourErr, warnings)
		}
		if differs := want == "stricter" || want == "laxer"; differs && !hasReason {
			t.Errorf("parity.txt:%d: the difference has no reason", i+1)
		}
	}
}

func parityVerdict(theirs, ours error, warnings string) string {
	switch {
	case errors.Is(theirs, errSyntax) && errors.Is(ours, errSyntax):
		return "syntax"
	case theirs != nil && ours != nil:
		return "refuse"
	case theirs != nil:
		return "laxer"
	case ours != nil:
		return "stricter"
	case warnings != "":
		return "warn"
	}
	return "ok"
}

// parityJob returns the source of a minimal job that contains the snippet. See testdata/parity.txt for the notation.
func parityJob(scope, snippet string) string {
	jobType := ""
	if before, after, ok := strings.Cut(scope, "/"); ok {
		jobType = before
		scope = after
	}
	in := map[string]string{scope: snippet}
	if scope == "docker" {
		in["group"] = `task "u" { driver = "docker"; config { image = "a"; ` + snippet + ` } }`
	}
	source := fmt.Sprintf(`%s; job "j" { type = %q; %s; group "g" { %s; task "t" { RUN; %s; resources { %s } } } }`,
		in["file"], cmp.Or(jobType, "service"), in["job"], in["group"], in["task"], in["resources"])
	source = strings.NewReplacer(
		"RUN", `driver = "raw_exec"; config { command = "true" }`,
		" PORT", ` network { port "p" {} }`, // the space excludes NOMAD_PORT
		"VOLUME", `volume "v" { type = "host"; source = "a" }`,
		"TIMES", `interval = "1s"; timeout = "1s"`,
		"TCP", `type = "tcp"; interval = "1s"; timeout = "1s"`,
	).Replace(source)
	return strings.NewReplacer("; ", "\n", "{ ", "{\n", " }", "\n}").Replace(source)
}

var errSyntax = errors.New("cannot parse the source")

// planSource parses and plans a job. A plan is validated like a registration, but changes nothing.
func planSource(jobs *nomadapi.Jobs, source string) (warnings string, err error) {
	job, err := jobs.ParseHCL(source, false)
	if err != nil {
		return "", errors.Join(errSyntax, err)
	}
	plan, _, err := jobs.Plan(job, false, nil)
	if err != nil {
		return "", err
	}
	return plan.Warnings, nil
}

func jobsClient(t *testing.T, url string) *nomadapi.Jobs {
	client, err := nomadapi.NewClient(&nomadapi.Config{Address: url})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)
	return client.Jobs()
}

// startNomadServer starts a Nomad server without clients and returns its URL. It does not wait for the server.
func startNomadServer(t *testing.T) string {
	port := freePort(t)
	config := write(t, "nomad.json", fmt.Sprintf(`{
		"data_dir": %q, "bind_addr": "127.0.0.1", "log_level": "OFF", "disable_update_check": true,
		"advertise": {"http": "127.0.0.1", "rpc": "127.0.0.1", "serf": "127.0.0.1"},
		"ports": {"http": %s, "rpc": %s, "serf": %s},
		"consul": {"auto_advertise": false, "server_auto_join": false},
		"server": {"enabled": true, "bootstrap_expect": 1}
	}`, t.TempDir(), port, freePort(t), freePort(t)))
	cmd := exec.CommandContext(t.Context(), rxtest.Nomad(t), "agent", "-config", config)
	cmd.Stderr = t.Output()
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cmd.Wait() }) // killed when the test's context ends
	return "http://127.0.0.1:" + port
}
