//go:build !laptop

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/cmd/internal/infercmd"
	"github.com/rxvision/rxvision/cmd/internal/jobcmd"
	"github.com/rxvision/rxvision/cmd/internal/modelcmd"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/examples"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/inference/hub"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/jobs"
	"github.com/rxvision/rxvision/server/jobspec"
)

const (
	photoModel = "resnet18"
	// hubPatience is how long the demo waits for a silent hub, unless HF_HUB_DOWNLOAD_TIMEOUT is set.
	hubPatience = 5 * time.Second
)

// demo serves the sample models and starts a training. Running it again changes nothing.
type demo struct {
	dir     string // holds the embedded files
	api     *client.Client
	gateway *oip.Client
	out     io.Writer
}

func runDemo(ctx context.Context, cfg devConfig, api *client.Client, started time.Time, out io.Writer) error {
	d := &demo{
		dir: cfg.demoDir(), api: api, out: out,
		gateway: &oip.Client{BaseURL: "http://" + cfg.gatewayAddr, HTTP: http.DefaultClient},
	}
	if err := os.RemoveAll(d.dir); err != nil {
		return err
	}
	err := errors.Join(os.CopyFS(d.dir, examples.Files), os.CopyFS(d.dir, jobs.Files))
	if err != nil {
		return err
	}

	// The photo model gets ready while the other one does. Its messages follow.
	photoCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	bar := show.Bar(out, "download "+photoModel)
	downloading := make(chan struct{})
	photoErr := make(chan error, 1)
	go func() { photoErr <- d.servePhotoModel(photoCtx, downloading, bar) }()

	if err := d.serveFashion(ctx); err != nil {
		return err
	}
	if err := d.classify(ctx, "fashion", "fashion/images/*.png", "a model for tiny pictures of clothes"); err != nil {
		return err
	}
	fmt.Fprintf(out, "\nfirst results %.1f s after startup\n", time.Since(started).Seconds())

	close(downloading)
	err = <-photoErr
	if err == nil {
		err = d.classify(ctx, photoModel, "imagenet/photos/*.jpg", "a pretrained model for everyday photos")
	}
	if err != nil && ctx.Err() == nil {
		fmt.Fprintf(out, "\nThe demo goes on without %s, its model for everyday photos: %v\n", photoModel, err)
	}
	return d.train(ctx, cfg.command())
}

func (d *demo) serveFashion(ctx context.Context) error {
	opts := client.PushOptions{Description: "Fashion-MNIST classifier: ten kinds of clothes, and no other photos"}
	file := filepath.Join(d.dir, "fashion/fashion.onnx")
	_, err := modelfiles.PushSingleFile(ctx, d.api, "fashion", file, opts, func(int64, int64) {})
	if err != nil {
		return fmt.Errorf("push the model: %w", err)
	}
	r, err := jobcmd.Submit(ctx, d.api, filepath.Join(d.dir, "examples/fashion.nomad.hcl"), jobspec.ParseOptions{})
	if err != nil {
		return fmt.Errorf("submit the job: %w", err)
	}
	fmt.Fprintln(d.out, "job fashion submitted")
	err = jobcmd.WatchJob(ctx, d.api, r.EvalID, explain.NewFailureLog(d.out))
	if errors.As(err, new(cli.ExitCode)) {
		return errors.New("the job could not be placed; see above")
	}
	return err
}

// servePhotoModel downloads, pushes and deploys the model for photos, as far as that is not done yet. It shows the
// download's progress once the channel is closed.
func (d *demo) servePhotoModel(ctx context.Context, show <-chan struct{}, bar *cli.Progress) error {
	_, err := d.api.Model(ctx, photoModel)
	if cluster.CodeOf(err) == cluster.CodeNotFound {
		err = d.pushPhotoModel(ctx, func(done, total int64) {
			select {
			case <-show:
				bar.Set(done, total)
			default:
			}
		})
	}
	if err != nil {
		return err
	}
	req := &apitype.JobRequest{
		Deploy: &apitype.DeployRequest{Model: photoModel, Version: apitype.VersionCurrent}, Queue: true,
	}
	plan, err := d.api.CheckJob(ctx, req)
	if err != nil || plan.Deploy.Running {
		return err
	}
	return modelcmd.Deploy(ctx, d.api, req, plan.Deploy, false, io.Discard)
}

func (d *demo) pushPhotoModel(ctx context.Context, progress func(done, total int64)) error {
	c, err := hub.FromEnvironment()
	if err != nil {
		return err
	}
	c.Token = "" // the weights are public
	c.Progress = func(string) func(done, total int64) { return progress }
	if os.Getenv("HF_HUB_DOWNLOAD_TIMEOUT") == "" {
		c.Timeout = hubPatience
	}
	from := hub.Address{
		Repository: examples.WeightsRepository, Revision: examples.WeightsCommit, Path: examples.WeightsFile,
	}
	weights, err := c.DownloadPinned(ctx, from, examples.WeightsSHA256, examples.WeightsBytes)
	if err != nil {
		return err
	}

	files := map[string]string{
		"1/model.onnx": filepath.Join(d.dir, "imagenet/model.onnx"), "1/" + examples.WeightsFile: weights,
		"1/config.json": filepath.Join(d.dir, "imagenet/config.json"),
	}
	opts := client.PushOptions{Description: "ResNet-18: everyday photos of animals, food, vehicles and other things"}
	_, err = d.api.PushDir(ctx, photoModel, opts, files, func(int64, int64) {})
	return err
}

// classify prints a model's answers for the embedded images that match a pattern.
func (d *demo) classify(ctx context.Context, model, pattern, about string) error {
	names, err := fs.Glob(examples.Files, pattern)
	if err != nil {
		return err
	}
	var results []infercmd.Classified
	for _, name := range names {
		file, err := fs.ReadFile(examples.Files, name)
		if err != nil {
			return err
		}
		r, err := infercmd.SendImage(ctx, d.gateway, "/v1/models/"+model+"/classify?top_k=1", file)
		if err != nil {
			return err
		}
		r.Image = "examples/" + name
		results = append(results, r)
	}
	fmt.Fprintf(d.out, "\n%s, %s:\n", model, about)
	return infercmd.PrintClassified(d.out, results)
}

// train starts the small training job once, if the host has Python.
func (d *demo) train(ctx context.Context, command string) error {
	if local.FindProgram("python3") == "" {
		fmt.Fprintln(d.out, "\nWith python3 on this host, the demo would also run a training.")
		return ctx.Err()
	}
	if _, err := jobcmd.FindJob(ctx, d.api, "resume", 0); err == nil {
		return nil
	}
	file := filepath.Join(d.dir, "examples/resume.nomad.hcl")
	if _, err := jobcmd.Submit(ctx, d.api, file, jobspec.ParseOptions{}); err != nil {
		return fmt.Errorf("submit the training: %w", err)
	}
	fmt.Fprintf(d.out, "\nA small training saves checkpoints for the next ten minutes: %s job logs resume\n", command)
	return nil
}
