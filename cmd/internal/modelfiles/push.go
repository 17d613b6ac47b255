package modelfiles

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/private"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// PushFile pushes an ONNX file with the files that belong to it, and with the image parameters, if any. It calls
// progress with the number of bytes sent.
func PushFile(
	ctx context.Context, api *client.Client, name, file string, opts client.PushOptions,
	images map[string]string, progress func(sent, size int64),
) (*cluster.ModelVersion, error) {
	files, err := modeldir.Files(file)
	if err != nil {
		return nil, err
	}
	if err := checkFiles(files); err != nil {
		return nil, err
	}
	if len(images) > 0 {
		dir, err := modeldir.AddImageConfig(files, images)
		defer os.RemoveAll(dir)
		if err != nil {
			return nil, err
		}
	}
	if len(files) == 1 {
		return PushSingleFile(ctx, api, name, file, opts, progress)
	}
	v, err := api.PushDir(ctx, name, opts, files, progress)
	if err != nil {
		return nil, fmt.Errorf("push %s: %w", file, err)
	}
	return v, nil
}

// CheckFolder returns an error if a model's folder must not be uploaded. It names the hidden entries at its top, which
// are never part of a model.
func CheckFolder(notices io.Writer, dir string) error {
	if err := private.Check(dir); err != nil {
		return err
	}
	if hidden, _ := fs.Glob(os.DirFS(dir), ".*"); hidden != nil { // the pattern is valid
		fmt.Fprintf(notices, "left out: %s (hidden)\n", modeldir.Summary(hidden))
	}
	return nil
}

// checkFiles refuses the files of a model if one is a link to the user's settings.
func checkFiles(files map[string]string) error {
	for _, file := range files {
		if err := private.Check(file); err != nil {
			return err
		}
	}
	return nil
}

// PushSingleFile pushes an ONNX file on its own.
func PushSingleFile(
	ctx context.Context, api *client.Client, name, file string, opts client.PushOptions,
	progress func(sent, size int64),
) (*cluster.ModelVersion, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	v, err := api.Push(ctx, name, opts, f, info.Size(), progress)
	if cluster.CodeOf(err) == cluster.CodeTooLarge {
		return nil, fmt.Errorf("%s has %d bytes: %w", file, info.Size(), err)
	}
	if err != nil {
		return nil, fmt.Errorf("push %s: %w", file, err)
	}
	return v, nil
}

// PrintWarnings prints the flaws that the check of a model version has found.
func PrintWarnings(w io.Writer, v *cluster.ModelVersion) {
	for line := range strings.Lines(v.Properties[modelconfig.WarningsProperty]) {
		fmt.Fprintf(w, "warning: model %s version %d: %s\n", v.Model, v.Version, show.Printable(line))
	}
	if outcome, _ := v.TrialOutcome(); outcome != "" && outcome != cluster.TrialPassed {
		fmt.Fprintln(w, "warning:", show.Printable(v.TrialWarning()))
	}
	if why := v.Properties[vision.KeyRefusal]; why != "" {
		fmt.Fprintf(w, "warning: model %s version %d takes tensors, but no images: %s\n",
			v.Model, v.Version, show.Printable(why))
	}
}

// PushDir pushes a model directory. For an ensemble it pushes the steps first. If one step is rejected, it still
// tries the others.
func PushDir(
	cmd *cobra.Command, api *client.Client, name, dir string, opts client.PushOptions, images map[string]string,
	report func(*cluster.ModelVersion),
) (last *cluster.ModelVersion, err error) {
	if err := CheckFolder(cmd.ErrOrStderr(), dir); err != nil {
		return nil, err
	}
	all, err := modeldir.Read(dir)
	if err != nil {
		return nil, err
	}
	for _, m := range all {
		if err := cmp.Or(private.Check(filepath.Join(dir, "..", m.Name)), checkFiles(m.Files)); err != nil {
			return nil, err
		}
	}

	if len(images) > 0 {
		tempDir, err := modeldir.AddImageConfig(all[len(all)-1].Files, images)
		defer os.RemoveAll(tempDir)
		if err != nil {
			return nil, err
		}
	}
	var errs []error
	missing := map[string]bool{}
	for i, m := range all {
		if slices.ContainsFunc(m.Steps, func(step string) bool { return missing[step] }) {
			missing[m.Name] = true
			continue
		}
		as := m.Name
		stepOpts := opts
		if i == len(all)-1 {
			as = name
		} else {
			stepOpts.Description = "a step of " + name
		}
		v, err := api.PushDir(cmd.Context(), as, stepOpts, m.Files, show.Bar(cmd.ErrOrStderr(), "push "+as).Set)
		if err != nil {
			errs = append(errs, fmt.Errorf("push %s: %w", filepath.Join(dir, "..", m.Name), err))
			missing[m.Name] = true
			continue
		}
		report(v)
		last = v
	}
	return last, errors.Join(errs...)
}
