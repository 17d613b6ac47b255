package runcmd

import (
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/convert"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/project"
)

// ConvertHelp describes the conversion in a command's help.
const ConvertHelp = `A model of transformers, timm or sentence-transformers without an ONNX file is converted, if the
worker serves its task. A batch job exports it with PyTorch, and runs no code from the model's
repository. The export must reproduce the original's answers at two batch sizes. The job takes
the flags for resources of a push, and --node-pool, --spot and --queue of a deployment.
A .pt file of Ultralytics is exported by that library. It is a pickle, so its job does run its code.`

const convertAdvice = "export the model to ONNX yourself, or store its weights with `rxvision model push --files`"

// Convert lets the servers export a model to ONNX and register it. job.Convert holds the settings of the push.
func Convert(
	cmd *cobra.Command, api *client.Client, model *convert.Model, job apitype.JobRequest,
) (*cluster.ModelVersion, error) {
	ctx := cmd.Context()
	req := job.Convert
	req.Kind = model.Kind
	req.WeightBytes = model.WeightBytes
	req.LibraryVersion = model.LibraryVersion
	req.Source = model.Files.Source
	if run := model.Files.Run; run != nil {
		req.Weights = run.Named.String()
	}
	s := sessionAside(cmd, api)
	s.out.Notice("this is %s without an ONNX file, so a job converts it", model.Title)

	// Everything that can be refused comes before the download.
	if _, err := api.CheckJob(ctx, &job); err != nil {
		return nil, explainRefusal(err)
	}
	var uploads []upload
	if req.Weights == "" {
		weights, cleanUp, err := gather(cmd, model)
		defer cleanUp()
		if err != nil {
			return nil, err
		}
		uploads = []upload{{what: "weights", folder: weights, location: &req.Weights, identity: req.Model}}
	}
	plan, err := s.start(&job, uploads)
	if err != nil {
		return nil, err
	}
	if !plan.Existing {
		s.out.Notice("a node's first conversion installs PyTorch, which takes minutes")
	}

	v, _, err := s.awaitVersion(plan.JobID)
	if err != nil && ctx.Err() == nil {
		s.out.Notice("the model was not converted; to go on, %s", convertAdvice)
	}
	return v, err
}

// gather collects a model's files in the cache of downloads. The caller must call cleanUp, even after an error.
func gather(cmd *cobra.Command, model *convert.Model) (_ *project.Folder, cleanUp func(), _ error) {
	c, err := modelfiles.NewHub(cmd)
	if err != nil {
		return nil, func() {}, err
	}
	temp := filepath.Join(c.Cache, "converting-"+rand.Text())
	cleanUp = func() { _ = os.RemoveAll(temp) } // the cache's limit removes what is left

	dir := filepath.Join(temp, "weights")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, cleanUp, fmt.Errorf("%w: set XDG_CACHE_HOME to a writable directory", err)
	}
	if err := model.Gather(cmd.Context(), dir); err != nil {
		return nil, cleanUp, err
	}
	folder, err := project.ScanData(dir)
	return folder, cleanUp, err
}

// explainRefusal adds what to do to the errors that have another remedy here than in `rxvision run`.
func explainRefusal(err error) error {
	if unfit, ok := errors.AsType[*apitype.UnfitError](err); ok {
		return fmt.Errorf("no node can run the conversion: add one with the exec driver and enough memory, add --queue to "+
			"wait for one, %s\n%s",
			convertAdvice, whyUnfit(unfit))
	}
	if cluster.CodeOf(err) == cluster.CodeForbidden {
		return fmt.Errorf("%w: the conversion is a job, so it needs the policy \"write\" in the namespace; "+
			"without that, %s", err, convertAdvice)
	}
	return err
}
