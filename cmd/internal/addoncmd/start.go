package addoncmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/internal/addon"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/jobs"
	"github.com/rxvision/rxvision/monitoring"
	"github.com/rxvision/rxvision/server/jobspec"
)

const (
	pollInterval  = time.Second
	healthTimeout = 10 * time.Second
	minMemory     = 256     // MiB
	maxHealth     = 1 << 20 // bytes
)

// A starter starts one add-on.
type starter struct {
	addon.Addon
	healthPath string
	healthText string // part of a healthy response
	flags      connect.Flags
	nodePool   string
	memory     int // MiB
	teamShare  int // percent; only for MLflow

	// plan sets the following fields.
	api     *client.Client
	job     *nomad.Job
	isNew   bool // the job does not exist, or is stopped
	session struct {
		ACL        bool
		MLflowPort string
	}
}

// plan writes the job, with the earlier values of the flags that are not set. It changes nothing.
func (s *starter) plan(ctx context.Context) error {
	if s.memory != 0 && s.memory < minMemory {
		return fmt.Errorf("--memory %d: use at least %d MiB", s.memory, minMemory)
	}
	if s.teamShare < 0 || s.teamShare > 100 {
		return fmt.Errorf("--team-share %d: use a percentage from 1 to 100", s.teamShare)
	}
	api, err := s.flags.Client()
	if err != nil {
		return err
	}
	s.api = api.InNamespace(addon.Namespace)

	old, err := s.api.Job(ctx, s.Name)
	switch {
	case cluster.CodeOf(err) == cluster.CodeNotFound:
		s.isNew = true
	case err != nil:
		return err
	default:
		s.isNew = *old.Stop
		s.nodePool = cmp.Or(s.nodePool, *old.NodePool)
		s.memory = cmp.Or(s.memory, *old.TaskGroups[0].Tasks[0].Resources.MemoryMB)
		oldShare, _ := strconv.Atoi(old.TaskGroups[0].Tasks[0].Env["TEAM_SHARE"]) // 0 if the job has none
		s.teamShare = cmp.Or(s.teamShare, oldShare)
	}

	var variables []string
	if s.nodePool != "" {
		if err := s.api.Call(ctx, http.MethodGet, []string{"node", "pool", s.nodePool}, nil, nil, nil); err != nil {
			return fmt.Errorf("--node-pool %q: %w", s.nodePool, err)
		}
		variables = append(variables, "node_pool="+s.nodePool)
	}
	if s.memory != 0 {
		variables = append(variables, fmt.Sprint("memory=", s.memory))
	}
	if s.teamShare != 0 {
		variables = append(variables, fmt.Sprint("team_share=", s.teamShare))
	}
	if s.job, err = parseJob(ctx, s.Addon, variables); err != nil {
		return err
	}
	return s.readSession(ctx)
}

func (s *starter) readSession(ctx context.Context) error {
	return s.api.Call(ctx, http.MethodGet, []string{"console", "session"}, nil, nil, &s.session)
}

// parseJob returns an add-on's job. The parser reads the files that a job includes from a disk.
func parseJob(ctx context.Context, a addon.Addon, variables []string) (*nomad.Job, error) {
	dir, err := os.MkdirTemp("", "rxvision-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	if err := os.CopyFS(filepath.Join(dir, "jobs"), jobs.Addons); err != nil {
		return nil, err
	}
	if err := os.CopyFS(filepath.Join(dir, "monitoring"), monitoring.Alerts); err != nil {
		return nil, err
	}

	path := filepath.Join(dir, "jobs", "addons", a.Name+".nomad.hcl")
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return jobspec.ParseContext(ctx, path, text, jobspec.ParseOptions{Vars: variables, AllowFS: true})
}

// start submits the planned job, and waits until it answers. It calls prepare, unless that is nil, once the namespace
// exists.
func (s *starter) start(cmd *cobra.Command, prepare func() error) error {
	ctx := cmd.Context()
	if err := ensureNamespace(ctx, s.api); err != nil {
		return fmt.Errorf("create the namespace %s: %w", addon.Namespace, err)
	}
	if prepare != nil {
		if err := prepare(); err != nil {
			return err
		}
	}
	if _, err := s.api.RegisterJob(ctx, s.job, nil); err != nil {
		return fmt.Errorf("submit the job: %w", err)
	}

	fmt.Fprintf(cmd.ErrOrStderr(), "Waiting for the job %s in namespace %s. Ctrl-C does not stop it.\n",
		s.Name, addon.Namespace)
	if err := s.await(ctx, cmd.ErrOrStderr()); err != nil {
		return err
	}
	return s.readSession(ctx)
}

func ensureNamespace(ctx context.Context, api *client.Client) error {
	path := []string{"namespace", addon.Namespace}
	if err := api.Call(ctx, http.MethodGet, path, nil, nil, nil); cluster.CodeOf(err) != cluster.CodeNotFound {
		return err
	}
	return api.Call(ctx, http.MethodPut, path, nil, addon.NewNamespace(), nil)
}

// await waits until the current version of the job answers or fails, and prints its progress.
func (s *starter) await(ctx context.Context, out io.Writer) error {
	progress := explain.NewFailureLog(out)
	progress.ShowsStarts = true
	live := map[string]bool{} // allocations that had not ended before this command
	for {
		job, err := s.api.Job(ctx, s.Name)
		if err != nil {
			return err
		}
		if *job.Stop {
			return fmt.Errorf("the job %s has been stopped meanwhile", s.Name)
		}
		allocs, err := s.api.JobAllocations(ctx, s.Name)
		if err != nil {
			return err
		}

		for _, a := range explain.SinceVersion(allocs, *job.Version) {
			if a.DesiredStatus != cluster.AllocDesiredRun {
				continue
			}
			isRunning := a.ClientStatus == cluster.AllocClientRunning
			if isRunning && s.answers(ctx, a.ID) {
				return nil
			}
			if isRunning || a.ClientStatus == cluster.AllocClientPending {
				live[a.ID] = true
			}
		}

		allocs = slices.DeleteFunc(allocs, func(a *client.AllocationStub) bool { return !live[a.ID] })
		if len(allocs) == 0 {
			progress.ReportWaiting(ctx, s.api, addon.Namespace, s.Name)
		}
		progress.Report(ctx, s.api, allocs)
		if len(progress.Found) > 0 {
			return fmt.Errorf("the job has failed, and will be retried: remove the cause, or run `rxvision %s stop`", s.Name)
		}
		if !sleep.For(ctx, pollInterval) {
			return ctx.Err()
		}
	}
}

// answers reports whether an allocation is healthy, on the path that the servers use too.
func (s *starter) answers(ctx context.Context, allocID string) bool {
	ctx, cancel := context.WithTimeout(ctx, healthTimeout)
	defer cancel()
	transport := &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		ours, theirs := net.Pipe()
		go s.api.Forward(ctx, allocID, s.Name, s.Port, theirs) //nolint:errcheck // the request then fails too
		return ours, nil
	}}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://localhost"+s.healthPath, nil)
	if err != nil {
		return false
	}
	res, err := transport.RoundTrip(req)
	if err != nil {
		return false
	}
	defer res.Body.Close()
	text, err := io.ReadAll(io.LimitReader(res.Body, maxHealth))
	return err == nil && strings.Contains(string(text), s.healthText)
}
