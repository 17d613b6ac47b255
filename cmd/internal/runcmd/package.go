package runcmd

import (
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/project"
)

// Package lets the servers pin the packages of job.Package and register its version. If folder is not nil, it is
// uploaded as the model's files.
func Package(
	cmd *cobra.Command, api *client.Client, job *apitype.JobRequest, folder *project.Folder,
) (*cluster.ModelVersion, error) {
	var uploads []upload
	if folder != nil {
		uploads = []upload{{what: "files", folder: folder, location: &job.Package.Location}}
	}
	s := sessionAside(cmd, api)
	plan, err := s.start(job, uploads)
	if err != nil {
		return nil, err
	}
	v, _, err := s.awaitVersion(plan.JobID)
	if err != nil && cmd.Context().Err() == nil {
		s.out.Notice("model %s has no new version", job.Package.Model)
	}
	return v, err
}

// sessionAside returns a session that keeps its job's output from the standard output.
func sessionAside(cmd *cobra.Command, api *client.Client) *session {
	s := &session{cmd: cmd, api: api, out: &attach.Printer{Err: cmd.ErrOrStderr()}}
	s.JSON = true
	return s
}
