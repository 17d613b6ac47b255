// Package runcmd implements the commands that upload local files, ask the planner for a job and follow it: run, batch,
// and the evaluation, optimization and conversion of models.
package runcmd

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/cmd/internal/jobcmd"
	"github.com/rxvision/rxvision/cmd/internal/project"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/errtext"
)

// jobFlags holds the flags that decide what becomes of a request.
type jobFlags struct {
	jobcmd.Waiter
	namespace        string
	printJob, detach bool
}

func (j *jobFlags) addModes(f *pflag.FlagSet) {
	f.BoolVar(&j.printJob, "print", false, "upload the folders, and print the job file instead of submitting it")
	f.BoolVar(&j.detach, "detach", false, "print the job's name, and return as soon as it is registered")
}

// A session sends one command's requests, and prints their progress.
type session struct {
	jobFlags
	cmd *cobra.Command
	api *client.Client
	out *attach.Printer
}

func (j *jobFlags) connect(cmd *cobra.Command) (*session, error) {
	api, err := j.ClientIn(j.namespace)
	return &session{jobFlags: *j, cmd: cmd, api: api, out: &attach.Printer{Err: cmd.ErrOrStderr()}}, err
}

// An upload is a local folder that a request needs.
type upload struct {
	what     string // for messages
	folder   *project.Folder
	location *string // in the request; the upload's location is put before its text
	identity string  // equal for uploads with similar files; default: the folder's path
	share    bool    // see client.Upload
}

// locate returns a source in the form that the servers read, or "" for a local path. A path that exists is local.
func locate(source string) (string, error) {
	if _, err := os.Stat(source); err == nil {
		return "", nil
	}
	l, err := cluster.ParseLocation(source)
	if err != nil || l.Kind == cluster.LocationLocal {
		return "", err
	}
	return strings.ReplaceAll(source, " ", "%20"), nil
}

// Check asks the planner whether it would accept a request. If the job fits on no node, the error has the details.
func Check(ctx context.Context, api *client.Client, req *apitype.JobRequest) (*apitype.JobPlan, error) {
	plan, err := api.CheckJob(ctx, req)
	if unfit, ok := errors.AsType[*apitype.UnfitError](err); ok && whyUnfit(unfit) != "" {
		return nil, fmt.Errorf("%w\n%s", err, whyUnfit(unfit))
	}
	return plan, err
}

func whyUnfit(unfit *apitype.UnfitError) string {
	return strings.Join(explain.WhyWaiting(unfit.Explanation, true), "\n")
}

// start checks a request, uploads its folders, and submits it. It returns nil if the flags leave nothing to follow.
func (s *session) start(req *apitype.JobRequest, uploads []upload) (*apitype.JobPlan, error) {
	if !s.printJob {
		if _, err := Check(s.cmd.Context(), s.api, req); err != nil {
			return nil, err
		}
	}
	for _, u := range uploads {
		if err := s.upload(u); err != nil {
			return nil, err
		}
	}

	send := s.api.SubmitJob
	if s.printJob {
		send = s.api.PrintJob
	}
	plan, err := send(s.cmd.Context(), req)
	if err != nil {
		return nil, err
	}
	for _, line := range plan.Notices {
		s.out.Notice("%s", line)
	}

	if s.printJob || s.detach {
		return nil, s.Print(s.cmd, struct {
			*apitype.JobPlan
			ID string
		}{plan, plan.JobID}, "%s", cmp.Or(strings.TrimSpace(plan.HCL), plan.JobID))
	}
	if plan.Existing {
		s.out.Notice("job %s has the same work, so nothing was submitted", plan.JobID)
	} else {
		s.out.Notice("submitted as %s", plan.JobID)
	}
	return plan, nil
}

func (s *session) upload(u upload) error {
	for _, line := range u.folder.LeftOut() {
		s.out.Notice("left out: %s", line)
	}

	host, _ := os.Hostname() // without it, hosts share a name, and upload more
	bar := show.Bar(s.out.Err, "==> uploading")
	location, sent, err := s.api.Upload(s.cmd.Context(), client.Upload{
		Name: fmt.Sprintf("%s-%.5x", u.folder.Name(), sha256.Sum256([]byte(cmp.Or(u.identity, host+" "+u.folder.Dir)))),
		Dir:  u.folder.Dir, Files: u.folder.Files, Share: u.share,
		Progress: func(done, total int64) { bar.Set(min(done, total-1), total) },
	})
	bar.Clear()
	if err != nil {
		return fmt.Errorf("nothing was submitted, because the upload of %s failed: %w", u.folder.Dir, err)
	}

	s.out.Notice("%s: %s, %s; uploaded %s", u.what, errtext.Count(u.folder.Regular, "file"),
		cli.FormatBytes(u.folder.Bytes), cli.FormatBytes(sent))
	*u.location = location + *u.location
	return nil
}

// followAside prints the output of a job until it ends, but leaves the standard output to the result if that is JSON.
func (s *session) followAside(job string) error {
	w := s.Waiter
	w.OwnsFiles = true
	if s.JSON {
		w.JSON = false
		defer s.cmd.SetOut(s.cmd.OutOrStdout())
		s.cmd.SetOut(s.cmd.ErrOrStderr())
	}
	return w.Wait(s.cmd, s.api, job)
}

// awaitVersion follows a job until the servers have registered its model. It also returns their description of it.
func (s *session) awaitVersion(job string) (*cluster.ModelVersion, string, error) {
	ctx := s.cmd.Context()
	for followed := false; ctx.Err() == nil; followed = true {
		o, err := s.api.JobOutput(ctx, job)
		switch {
		case err != nil && !client.Temporary(err):
			return nil, "", err
		case err == nil && o == nil:
			return nil, "", fmt.Errorf("job %s was replaced", job)
		case err == nil && o.Version != 0:
			v, err := s.api.ModelVersion(ctx, o.Model, o.Version)
			return v, show.Printable(o.Text), err
		case err == nil && o.Done:
			return nil, "", fmt.Errorf("no version was registered: %s", show.Printable(o.Text))
		case followed:
			err = local.Pause(ctx)
		default:
			err = s.followAside(job)
		}
		if err != nil && ctx.Err() == nil {
			return nil, "", err
		}
	}
	s.out.Notice("if %s succeeds, the servers register its model: see `rxvision job status`", job)
	return nil, "", jobcmd.SignalCode(context.Cause(ctx))
}
