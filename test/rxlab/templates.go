package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/freeport"
	"github.com/rxvision/rxvision/internal/vault"
)

const (
	templateTimeout = 20 * time.Minute // for one scheduler
	benchVaultToken = "root"
	benchSecret     = "kv/db"
)

type templateFlags struct {
	*benchFlags
	vault                        string
	count, nomadCount, rotations int
}

func newBenchTemplates(b *benchFlags) *cobra.Command {
	c := &templateFlags{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "templates",
		Short: "Measure how fast a secret rotated in Vault reaches running tasks, beside Nomad",
		Long: `Runs one job on one node, first with rxvision and then with Nomad. Each task has a template
with the same Vault secret, and gets a signal when the file changes. The clock runs from the write to
Vault until the task has read the new value. Vault's audit log counts the reads.

The secret is in version 1 of the key/value engine and has a ttl. That makes Nomad read it about as
often as rxvision does. Without a ttl, Nomad reads a secret about every five minutes.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if c.nomad == "" || c.vault == "" {
				return errors.New("--nomad and --vault are required; see `make bench-templates`")
			}
			if min(c.count, c.nomadCount, c.rotations) < 1 {
				return errors.New("--count, --nomad-count and --rotations must be above zero")
			}
			report := &bench.Report{Out: cmd.OutOrStdout()}
			return errors.Join(c.run(cmd.Context(), report), report.Save(c.Flags))
		},
	}
	f := cmd.Flags()
	f.StringVar(&c.nomad, "nomad", "", "nomad binary to compare with")
	f.StringVar(&c.vault, "vault", "", "vault binary")
	f.IntVar(&c.count, "count", 1000, "number of tasks on rxvision")
	f.IntVar(&c.nomadCount, "nomad-count", 250, "number of tasks on Nomad, which needs more memory for each")
	f.IntVar(&c.rotations, "rotations", 5, "number of times to change the secret")
	return cmd
}

// rotationResult holds one scheduler's measurements.
type rotationResult struct {
	delays []time.Duration // one per task and rotation
	reads  float64         // of the secret, per refresh interval
}

func (c *templateFlags) run(ctx context.Context, report *bench.Report) (err error) {
	dir, cleanUp, err := scratchDir()
	if err != nil {
		return err
	}
	defer func() { err = cleanUp(err) }()
	v, err := c.startVault(ctx, dir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, v.stop()) }()

	fmt.Fprintf(report.Out, "rxvision, %d tasks\n", c.count)
	platform, err := c.startPlatform(ctx, filepath.Join(dir, "rxvision"), "--vault-addr", v.base)
	if err != nil {
		return err
	}
	var ours rotationResult
	if err = v.trust(ctx, platform.ServerAddr); err == nil {
		ours, err = c.measure(ctx, v, newBenchScheduler("rxvision", platform.ServerAddr), c.count)
	}
	if err := errors.Join(err, platform.stop()); err != nil {
		return err
	}

	fmt.Fprintf(report.Out, "Nomad, %d tasks\n", c.nomadCount)
	nomad, stopNomad, err := c.startNomad(ctx, dir, fmt.Sprintf(
		"vault { enabled = true, address = %q, token = %q }\nplugin \"raw_exec\" { config { enabled = true } }",
		v.base, benchVaultToken))
	if err != nil {
		return err
	}
	theirs, err := c.measure(ctx, v, nomad, c.nomadCount)
	if err := errors.Join(err, stopNomad()); err != nil {
		return err
	}

	peer := fmt.Sprintf("%s, %d tasks", nomad, c.nomadCount)
	for _, p := range []struct {
		percent int
		target  bench.Goal
	}{{50, noTarget}, {99, bench.AtMost(10_000)}} {
		at := func(r rotationResult) time.Duration { return percentile(r.delays, p.percent) }
		f := bench.Milliseconds(fmt.Sprintf("%d tasks: until a task has the new secret, p%d", c.count, p.percent), at(ours))
		f.Peer = peer
		f.PeerValue = bench.Milliseconds("", at(theirs)).Value
		f.Target = p.target
		report.Add(f)
	}
	report.Add(bench.Figure{
		Metric: fmt.Sprintf("%d tasks: reads of the secret every %v", c.count, vault.DefaultRefresh), Unit: "reads",
		Value: ours.reads, Peer: peer, PeerValue: theirs.reads, Target: bench.AtMost(1),
	})
	return nil
}

// rotationScript copies the secret to a file named after the allocation's index, at the start and on each SIGHUP. It
// starts no process to do so.
const rotationScript = `copy() { read v <secrets/out; echo "$v" >"$0/$NOMAD_ALLOC_INDEX"; }
trap copy HUP; sleep 86400 & copy; while :; do wait; done`

// measure runs count tasks and rotates their secret.
func (c *templateFlags) measure(
	ctx context.Context, v *benchVault, s *benchScheduler, count int,
) (r rotationResult, err error) {
	ctx, cancel := context.WithTimeout(ctx, templateTimeout)
	defer cancel()
	copies, err := os.MkdirTemp(v.dir, "copies")
	if err := errors.Join(err, v.put(ctx, "start")); err != nil {
		return r, err
	}
	job := fmt.Sprintf(`{"Job": {"ID": "rotation", "Datacenters": ["dc1"], "TaskGroups": [{
		"Name": "g", "Count": %d, "EphemeralDisk": {"SizeMB": 10}, "Update": {"MaxParallel": 0}, "Tasks": [{
			"Name": "t", "Driver": "raw_exec", "KillSignal": "SIGKILL",
			"LogConfig": {"MaxFiles": 1, "MaxFileSizeMB": 1, "Disabled": true},
			"Config": {"command": "/bin/sh", "args": ["-c", %q, %q]}, "Resources": {"CPU": 1, "MemoryMB": 10},
			"Vault": {"Policies": ["bench"]},
			"Templates": [{"EmbeddedTmpl": %q, "DestPath": "secrets/out",
				"ChangeMode": "signal", "ChangeSignal": "SIGHUP", "Splay": 0}]}]}]}}`,
		count, rotationScript, copies, `{{ with secret "`+benchSecret+`" }}{{ .Data.value }}{{ end }}`+"\n")
	if err := s.call(ctx, "PUT", "/v1/jobs", job, nil); err != nil {
		return r, err
	}
	defer func() {
		err = errors.Join(err, s.call(ctx, "DELETE", "/v1/job/rotation", "", nil), s.awaitRunning(ctx, "rotation", 0))
	}()
	if err := s.awaitRunning(ctx, "rotation", count); err != nil {
		return r, err
	}
	if _, err := awaitCopies(ctx, copies, count, "start", time.Now()); err != nil {
		return r, err
	}
	began := time.Now()
	for i := range c.rotations {
		time.Sleep(rand.N(vault.DefaultRefresh)) // a rotation may happen at any point between two reads
		written := time.Now()
		if err := v.put(ctx, strconv.Itoa(i)); err != nil {
			return r, err
		}
		delays, err := awaitCopies(ctx, copies, count, strconv.Itoa(i), written)
		if err != nil {
			return r, err
		}
		r.delays = append(r.delays, delays...)
	}
	// Count over a whole number of intervals.
	window := time.Since(began).Truncate(vault.DefaultRefresh) + vault.DefaultRefresh
	time.Sleep(time.Until(began.Add(window)))
	reads, err := v.reads(began, began.Add(window))
	r.reads = float64(reads) / float64(window/vault.DefaultRefresh)
	return r, err
}

// awaitCopies waits until every task has copied value, and returns how long after since each one did so.
func awaitCopies(ctx context.Context, dir string, count int, value string, since time.Time) ([]time.Duration, error) {
	var delays []time.Duration
	for len(delays) < count {
		name := filepath.Join(dir, strconv.Itoa(len(delays)))
		text, _ := os.ReadFile(name) // empty until the task has started
		if info, err := os.Stat(name); err == nil && string(text) == value+"\n" {
			delays = append(delays, info.ModTime().Sub(since))
		} else if err := local.Pause(ctx); err != nil {
			return nil, fmt.Errorf("task %d did not get the secret: %w", len(delays), err)
		}
	}
	return delays, nil
}

// benchVault is a Vault server in development mode with an audit log.
type benchVault struct {
	jsonAPI
	dir  string
	stop func() error
}

// rootTransport adds the root token to requests.
type rootTransport struct{}

func (rootTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	req = req.Clone(req.Context())
	req.Header.Set("X-Vault-Token", benchVaultToken)
	return http.DefaultTransport.RoundTrip(req)
}

func (c *templateFlags) startVault(ctx context.Context, dir string) (*benchVault, error) {
	address, err := freeport.Addr()
	if err != nil {
		return nil, err
	}
	program, err := filepath.Abs(c.vault)
	if err != nil {
		return nil, err
	}
	server, err := (&launcher{dir: dir}).spawn("vault", program, "server", "-dev", "-dev-no-store-token",
		"-dev-root-token-id", benchVaultToken, "-dev-listen-address", address, "-log-level", "warn")
	if err != nil {
		return nil, err
	}
	v := &benchVault{jsonAPI: jsonAPI{&http.Client{Transport: rootTransport{}}, "http://" + address}, dir: dir}
	v.stop = func() error {
		defer server.Detach()
		_, err := server.Stop(context.WithoutCancel(ctx), syscall.SIGKILL, 0)
		return err
	}
	ready, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	for v.call(ready, "GET", "/v1/sys/mounts/secret", "", nil) != nil {
		if err := local.Pause(ready); err != nil {
			return nil, errors.Join(fmt.Errorf("wait for Vault: %w", err), v.stop())
		}
	}
	err = errors.Join(
		v.call(ctx, "PUT", "/v1/sys/mounts/kv", `{"type": "kv"}`, nil),
		v.call(ctx, "PUT", "/v1/sys/policy/bench", `{"policy": "path \"kv/*\" { capabilities = [\"read\"] }"}`, nil),
		v.call(ctx, "PUT", "/v1/sys/audit/file",
			fmt.Sprintf(`{"type": "file", "options": {"file_path": %q}}`, filepath.Join(dir, "audit")), nil))
	if err != nil {
		return nil, errors.Join(err, v.stop())
	}
	return v, nil
}

// trust lets the tasks of the region at address log in.
func (v *benchVault) trust(ctx context.Context, address string) error {
	const method = "/v1/auth/" + vault.DefaultAuthPath
	return errors.Join(
		v.call(ctx, "PUT", "/v1/sys/auth/"+vault.DefaultAuthPath, `{"type": "jwt"}`, nil),
		v.call(ctx, "PUT", method+"/config",
			fmt.Sprintf(`{"jwks_url": "http://%s/.well-known/jwks.json", "default_role": "bench"}`, address), nil),
		v.call(ctx, "PUT", method+"/role/bench", `{"role_type": "jwt", "bound_audiences": "vault.io",
			"user_claim": "sub", "token_policies": "bench", "token_period": "1h"}`, nil))
}

func (v *benchVault) put(ctx context.Context, value string) error {
	body := fmt.Sprintf(`{"value": %q, "ttl": "%v"}`, value, vault.DefaultRefresh)
	return v.call(ctx, "PUT", "/v1/"+benchSecret, body, nil)
}

// reads returns how often the secret was read in a period, according to the audit log.
func (v *benchVault) reads(from, to time.Time) (n int, err error) {
	log, err := os.ReadFile(filepath.Join(v.dir, "audit"))
	for line := range bytes.Lines(log) {
		var entry struct {
			Time    time.Time
			Type    string
			Request struct{ Operation, Path string }
		}
		if json.Unmarshal(line, &entry) != nil || entry.Time.Before(from) || !entry.Time.Before(to) {
			continue
		}
		if entry.Type == "request" && entry.Request.Operation == "read" && entry.Request.Path == benchSecret {
			n++
		}
	}
	return n, err
}
