package modelcmd

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/convert"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/runcmd"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/inference/hub"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
)

const runHelp = "\nWith job/RUN/PATH, the servers take the model from a run's files, and record the run as its origin."

// pushFlags holds the flags of a push.
type pushFlags struct {
	opts     client.PushOptions
	images   modelfiles.ImageFlags
	folders  folderFlags
	server   serverFlags
	features []string

	job apitype.JobRequest // the resources of a job that exports the weights or pins the packages
}

// A pusher makes a version of the files at an address. Each kind of model has a method, and push chooses among them.
type pusher struct {
	pushFlags
	cmd           *cobra.Command
	api           *client.Client
	name, address string
	out           io.Writer // for the new versions
	notices       *attach.Printer
	parameters    map[string]string // for an ONNX model's configuration

	// checkDeploy refuses a version that could not be deployed. The program is nil for an ONNX model. The function is nil
	// if the version is only pushed.
	checkDeploy func(*cluster.ModelProgram) error
	served      *cluster.ModelProgram // of the version that a deployment replaces; may be nil
}

func (f *pushFlags) newPusher(
	cmd *cobra.Command, c *connect.Flags, name, address string, out io.Writer,
) (*pusher, error) {
	if err := cluster.ValidModelName(name); err != nil {
		return nil, err
	}
	parameters, err := f.images.Parameters()
	if err != nil {
		return nil, err
	}
	p := &pusher{
		pushFlags: *f, cmd: cmd, name: name, address: address, out: out, notices: &attach.Printer{Err: cmd.ErrOrStderr()},
	}
	if p.parameters, err = addFeatureOrder(parameters, f.features); err != nil {
		return nil, err
	}
	p.opts.Namespace = c.ModelNamespace(cmd.Context(), p.opts.Namespace, name)
	p.api, err = c.ClientIn(p.opts.Namespace)
	return p, err
}

func (p *pusher) deploys() bool { return p.checkDeploy != nil }

func (p *pusher) push() (*cluster.ModelVersion, error) {
	if err := p.checkCommandIsRepeated(); err != nil {
		return nil, err
	}
	if p.server.hasCommand() && isLocalFolder(p.address) {
		return p.pushCode()
	}
	isChosen := p.server.requested() || p.folders.requested()
	if !isChosen && isPlainONNX(p.address) {
		return p.pushONNX(nil)
	}

	files, err := p.list()
	switch {
	case err != nil:
		return nil, err
	case p.server.requested(), isChosen && p.deploys():
		return p.pushForEngine(files, nil)
	case isChosen:
		return p.pushFiles(files)
	case files.HasONNX(p.cmd.Context()):
		return p.pushExportOrOriginal(files)
	}

	model, err := convert.Recognize(p.cmd.Context(), files)
	_, isUnsupported := errors.AsType[convert.Unsupported](err)
	switch {
	case model != nil:
		return p.convert(model)
	case err != nil && !isUnsupported:
		return nil, fmt.Errorf("%s: %w", p.address, err)
	case p.deploys():
		return p.pushForEngine(files, err)
	case isUnsupported:
		fmt.Fprintln(p.cmd.ErrOrStderr(), "not converting the model to ONNX, because", err)
	}
	if hasWeights(files) {
		return p.pushFiles(files)
	}
	return p.pushONNX(files) // which explains what the files are
}

func isLocalFolder(address string) bool {
	info, err := os.Stat(address)
	return err == nil && info.IsDir()
}

// isPlainONNX reports whether an address is left to pushONNX without a look at the other files. That includes an
// invalid address.
func isPlainONNX(address string) bool {
	info, err := os.Stat(address)
	switch {
	case modelfiles.InRun(address):
		return false
	case strings.HasPrefix(address, hub.Scheme), err == nil && info.Mode().IsRegular():
		return path.Ext(address) == ".onnx"
	case err != nil || !info.IsDir():
		return true
	}
	file, err := modeldir.Locate(address)
	return err == nil && filepath.Dir(file) != filepath.Join(address, "onnx")
}

// hasWeights reports whether a push stores the files as they are. In a local folder, only those at the top count.
func hasWeights(files *modelfiles.Listing) bool {
	return slices.ContainsFunc(files.Names(), func(name string) bool {
		return modeldir.IsWeights(name) && (files.Hub != nil || path.Dir(name) == ".")
	})
}

// inOwner returns a client for the model's namespace, or for the user's if the model is new or cannot be read.
func (p *pusher) inOwner() *client.Client {
	if m, err := p.api.Model(p.cmd.Context(), p.name); err == nil && m.Namespace != "" {
		return p.api.InNamespace(m.Namespace)
	}
	return p.api
}

// inNamespace returns a client for the namespace that the user has chosen, or else for the model's.
func (p *pusher) inNamespace() *client.Client {
	if p.opts.Namespace != "" {
		return p.api
	}
	return p.inOwner()
}

// list lists the files. Their run, if any, becomes the version's origin.
func (p *pusher) list() (*modelfiles.Listing, error) {
	if !modelfiles.InRun(p.address) {
		return modelfiles.List(p.cmd, p.api, p.address, p.folders.Selection)
	}
	if p.opts.JobID != "" || p.opts.AllocID != "" {
		return nil, fmt.Errorf("the origin of %s is its run: remove --job and --alloc", p.address)
	}

	p.api = p.inNamespace()
	files, err := modelfiles.List(p.cmd, p.api, p.address, p.folders.Selection)
	if err != nil {
		return nil, err
	}
	p.opts.Namespace = files.Run.Namespace
	p.opts.JobID = files.Run.Origin
	return files, nil
}

// pushExportOrOriginal handles files with an ONNX model. Language models often come with an export for browsers in a
// subfolder. The worker cannot generate text with that, so a deployment takes their weights.
func (p *pusher) pushExportOrOriginal(files *modelfiles.Listing) (*cluster.ModelVersion, error) {
	if !hasWeights(files) {
		return p.pushONNX(files)
	}
	if !p.deploys() {
		fmt.Fprintln(p.cmd.ErrOrStderr(), "taking the ONNX model; add --files to take the weights for another server")
		return p.pushONNX(files)
	}
	if !convert.Generates(p.cmd.Context(), files) {
		return p.pushONNX(files)
	}
	p.notices.Notice("taking the weights, because this model generates text; for its ONNX file, add that to the path")
	return p.pushForEngine(files, nil)
}

// checkForWorker makes the checks that come before the upload of a model for the ONNX worker.
func (p *pusher) checkForWorker() error {
	if err := p.checkNoServer("goes to the ONNX worker"); err != nil {
		return err
	}
	if p.deploys() {
		return p.checkDeploy(nil)
	}
	return nil
}

func (p *pusher) report(v *cluster.ModelVersion) {
	modelfiles.PrintWarnings(p.cmd.ErrOrStderr(), v)
	printVersion(p.out, v)
}

// reported prints the version of a push that has succeeded, and returns its arguments.
func (p *pusher) reported(v *cluster.ModelVersion, err error) (*cluster.ModelVersion, error) {
	if err == nil {
		p.report(v)
	}
	return v, err
}

// pushONNX pushes an ONNX model. Its files need not have been listed, unless they are in a run.
func (p *pusher) pushONNX(files *modelfiles.Listing) (*cluster.ModelVersion, error) {
	ctx := p.cmd.Context()
	if err := p.checkForWorker(); err != nil {
		return nil, err
	}
	if files != nil && files.Run != nil {
		stored := apitype.StoredModel{Location: files.Run.Named.String(), Source: files.Source, Parameters: p.parameters}
		return p.reported(p.api.PushStored(ctx, p.name, p.opts, stored))
	}

	source, err := modelfiles.Find(p.cmd, p.address)
	if err != nil {
		return nil, err
	}
	if source.File == "" {
		return modelfiles.PushDir(p.cmd, p.api, p.name, source.Dir, p.opts, p.parameters, p.report)
	}
	progress := show.Bar(p.cmd.ErrOrStderr(), "push "+p.name).Set
	return p.reported(modelfiles.PushFile(ctx, p.api, p.name, source.File, p.opts, p.parameters, progress))
}

func (p *pusher) convert(model *convert.Model) (*cluster.ModelVersion, error) {
	if err := p.checkForWorker(); err != nil {
		return nil, err
	}
	job := p.job
	if p.deploys() { // the other resources are those of a replica
		job.Resources = apitype.Resources{NodePool: job.Resources.NodePool, Spot: job.Resources.Spot}
	}
	job.Convert = &apitype.ConvertRequest{
		Model: p.name, Description: p.opts.Description, Parameters: p.parameters,
		JobID: p.opts.JobID, AllocID: p.opts.AllocID,
	}
	return p.reported(runcmd.Convert(p.cmd, p.inNamespace(), model, job))
}

// checkNoParameters refuses the flags that only an ONNX model can use.
func (p *pusher) checkNoParameters() error {
	if len(p.parameters) > 0 {
		return fmt.Errorf("%s is no ONNX model: remove the flags for images and features", p.address)
	}
	return nil
}

// checkNoServer refuses the flags that only a version with its own server can use.
func (p *pusher) checkNoServer(because string) error {
	if given := p.server.given(); given != "" {
		return fmt.Errorf("%s %s: remove %s, or choose a server with --engine or a command after --",
			p.address, because, given)
	}
	return nil
}
