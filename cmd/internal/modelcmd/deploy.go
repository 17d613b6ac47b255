package modelcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/jobcmd"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/runcmd"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

func newModelDeploy() *cobra.Command {
	var (
		c                connect.Flags
		push             pushFlags
		printOnly, force bool
		settings         apitype.DeployRequest
		req              = &apitype.JobRequest{Deploy: &settings}
	)
	cmd := &cobra.Command{
		Use:   "deploy NAME [FILE|DIR|hf://ORG/MODEL|job/RUN/PATH] [-- COMMAND|ARGS]",
		Short: "Serve a model: push it if needed, run its job and wait",
		Long: `Pushes the model if a path is given, points an alias at the version, and runs an ordinary job that
follows the alias. It waits until the replicas have loaded the model, and prints a request.

A second call is a rollout, and keeps the job's settings that it does not name. Without a path or
NAME:VERSION, it takes the newest version. If it changes settings or follows an undeploy, it keeps the alias's.
A version that lacks image settings of the served one is refused, unless you give NAME:VERSION.
A job of the same name that somebody wrote or edited by hand is never changed.

` + modelfiles.SourceHelp + runHelp + "\n\n" + runcmd.ConvertHelp + "\n\n" + serverHelp,
		Example: `  rxvision model deploy shop model.onnx
  rxvision model deploy r50 hf://microsoft/resnet-50
  rxvision model deploy minilm hf://Xenova/all-MiniLM-L6-v2 --gpus 0.5 --replicas 0:10
  rxvision model deploy pills job/train-7/runs/detect/train/weights/best.pt
  rxvision model deploy chat hf://HuggingFaceTB/SmolLM2-135M-Instruct
  rxvision model deploy pricing ./app -- uvicorn app:api --port {port}
  rxvision model deploy shop --print > shop.nomad.hcl`,
		Args: push.server.beforeDash(cobra.RangeArgs(1, 2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			args = args[:len(args)-len(push.server.options.Args)]
			name, version, err := deployArguments(args)
			if err != nil {
				return err
			}
			if given := push.given(); len(args) == 1 && given != "" {
				return fmt.Errorf("only a new version can get %s: add the path of the model", given)
			}
			api, err := c.ClientForModel(cmd.Context(), push.opts.Namespace, name)
			if err != nil {
				return err
			}
			settings.Model, settings.Version = name, version
			out, ask := c.Progress(cmd), runcmd.Check
			if printOnly {
				out, ask = cmd.ErrOrStderr(), printJob
			}

			if len(args) == 2 {
				source, err := push.newPusher(cmd, &c, name, args[1], out)
				if err != nil {
					return err
				}
				v, err := source.pushToDeploy(api, *req, ask)
				if err != nil {
					return err
				}
				settings.Version = strconv.FormatUint(v.Version, 10)
			}
			job, err := ask(cmd.Context(), api, req)
			if err != nil {
				return err
			}
			plan := job.Deploy
			if printOnly {
				plan.HCL = job.HCL
				return printPlan(cmd, name, plan, c.JSON)
			}

			if version == "" && !force {
				if err := checkImageSettings(cmd.Context(), api, name, plan); err != nil {
					return err
				}
			}
			if err := Deploy(cmd.Context(), api, req, plan, force, out); err != nil {
				return err
			}
			if plan.Latest > plan.Version {
				fmt.Fprintf(out, "to serve the newest version instead: rxvision model deploy %s:%d\n", name, plan.Latest)
			}
			if plan.Current != 0 && plan.Current != plan.Version {
				fmt.Fprintf(out, "to go back: rxvision model rollback %s %s\n", name, plan.Alias)
			}
			request, err := sampleRequest(cmd.Context(), api, name, plan.Version)
			if err != nil {
				return err
			}
			return c.Print(cmd, plan, "%s@%s serves version %d. Try:\n  %s", name, plan.Alias, plan.Version, request)
		},
	}
	f := cmd.Flags()
	runcmd.AddResourceFlags(f, req, "from the model")
	f.StringVar(&settings.Replicas, "replicas", "",
		"number of replicas, or a range such as 0:10 to follow the load (default: unchanged, at first 1)")
	f.StringVar(&settings.Alias, "alias", "",
		"alias that the job follows (default: unchanged, at first "+apitype.DefaultAlias+")")
	f.BoolVar(&printOnly, "print", false, `print the job file instead of submitting it; a path is still pushed`)
	f.StringVar(&push.opts.Namespace, "namespace", "", deployNamespaceHelp)
	f.StringVar(&push.opts.Description, "description", "", "description of the model")
	f.StringArrayVar(&settings.Secrets, "secrets", nil, "path of a stored variable whose items become environment "+
		`variables of the model's own server, or "" for none; repeatable (default: unchanged)`)
	push.images.Add(f)
	push.folders.addSelection(f)
	push.server.add(f)
	addForce(cmd, &force)
	c.Add(cmd)
	return cmd
}

// given names flags of a deployment that are set and apply only to its push. It returns "" if there are none.
func (f *pushFlags) given() string {
	switch {
	case f.images != modelfiles.ImageFlags{} || f.opts.Description != "":
		return "--description and the flags for images"
	case f.folders.requested():
		return "--include and --exclude"
	}
	return f.server.given()
}

// An askFunc returns the plan for a request, and runs nothing.
type askFunc func(context.Context, *client.Client, *apitype.JobRequest) (*apitype.JobPlan, error)

// pushToDeploy is like push, but refuses a version that the request could not deploy, before any upload.
func (p *pusher) pushToDeploy(api *client.Client, req apitype.JobRequest, ask askFunc) (*cluster.ModelVersion, error) {
	ctx := p.cmd.Context()
	next := *req.Deploy
	next.Version = apitype.VersionNext
	req.Deploy = &next

	// The choice of an engine needs the GPUs, which an earlier call may have set. The fit depends on that choice.
	job, err := ask(ctx, api, &apitype.JobRequest{Deploy: &next, Resources: req.Resources, Queue: true})
	if err != nil {
		return nil, err
	}
	r := req.Resources
	p.job.Resources = apitype.Resources{NodePool: r.NodePool, Spot: r.Spot, MemoryMiB: r.MemoryMiB, GPUs: &job.Deploy.GPUs}
	p.job.Queue = req.Queue

	if m, err := api.Model(ctx, p.name); err == nil && job.Deploy.Running {
		served, _ := m.Find(job.Deploy.Alias) // optional
		p.served = served.Program()
	}
	p.checkDeploy = func(program *cluster.ModelProgram) error {
		if program == nil && strings.Join(next.Secrets, "") != "" {
			return fmt.Errorf("%s goes to the ONNX worker: remove --secrets", p.address)
		}
		next.Program = program
		_, err := ask(ctx, api, &req)
		return err
	}
	return p.push()
}

const deployNamespaceHelp = `namespace of the job (default: $NOMAD_NAMESPACE, then your team, then the model's)`

// deployArguments returns the model's name, and its version or "".
func deployArguments(args []string) (name, version string, err error) {
	name, version, hasVersion := strings.Cut(args[0], ":")
	name = cluster.RegistryName(name)
	switch {
	case len(args) == 1 && (strings.HasSuffix(name, ".onnx") || strings.HasPrefix(version, "//")):
		return "", "", fmt.Errorf("the model needs a name: run `rxvision model deploy NAME %s`", args[0])
	case hasVersion && len(args) == 2:
		return "", "", fmt.Errorf("expected a version or a path, got %s and %s", args[0], args[1])
	case version == apitype.VersionNext:
		return "", "", fmt.Errorf("invalid model version %q: use a whole number", version)
	}
	return name, version, cluster.ValidModelName(name)
}

func printJob(ctx context.Context, api *client.Client, req *apitype.JobRequest) (*apitype.JobPlan, error) {
	return api.PrintJob(ctx, req)
}

// checkImageSettings refuses a new version that lacks image settings of the version that it would replace. Their flags
// were probably forgotten, and the defaults would change the answers.
func checkImageSettings(ctx context.Context, api *client.Client, name string, plan *apitype.DeployPlan) error {
	if plan.Current == 0 || plan.Current == plan.Version {
		return nil
	}
	old, oldErr := api.ModelVersion(ctx, name, plan.Current)
	v, err := api.ModelVersion(ctx, name, plan.Version)
	if err := cmp.Or(oldErr, err); err != nil {
		return err
	}
	if dropped := vision.DroppedSettings(old.Properties, v.Properties); len(dropped) > 0 {
		return fmt.Errorf("%s@%s stays at version %d, because version %d lacks its image settings %s: repeat their "+
			"flags with the path, or run `rxvision model deploy %[1]s:%[4]d` to do without them",
			name, plan.Alias, plan.Current, plan.Version, strings.Join(dropped, ", "))
	}
	return nil
}

func printPlan(cmd *cobra.Command, name string, plan *apitype.DeployPlan, asJSON bool) error {
	if asJSON {
		return cli.PrintJSON(cmd.OutOrStdout(), plan)
	}
	if plan.Current != plan.Version {
		fmt.Fprintf(cmd.OutOrStdout(), "# First point the alias at the version:\n#   rxvision model promote %s %s %d\n",
			name, plan.Alias, plan.Version)
	}
	_, err := io.WriteString(cmd.OutOrStdout(), plan.HCL)
	return err
}

// Deploy carries out the plan for a request, and waits for its rollouts.
func Deploy(
	ctx context.Context, api *client.Client, req *apitype.JobRequest, plan *apitype.DeployPlan, force bool, out io.Writer,
) error {
	name := req.Deploy.Model
	req.Deploy.Version = strconv.FormatUint(plan.Version, 10)
	api = api.InNamespace(plan.Namespace)
	fmt.Fprintf(out, "job %s at %s: %s\n", name, api.Addr(), plan.Summary)

	// New settings are tried with the old version first, unless that version does not work anyway.
	replaces := plan.Running && plan.Current != 0 && plan.Current != plan.Version
	repairs := replaces && plan.Changed && failsToStart(ctx, api, name)

	register := func() error {
		if plan.Running && !plan.Changed && plan.Current != plan.Version {
			return nil
		}
		r, err := api.SubmitJob(ctx, req) // an unchanged job gets an evaluation, which shows whether it is placed
		if err != nil {
			return err
		}
		for _, line := range r.Notices {
			fmt.Fprintln(out, cli.Escape(line))
		}
		if repairs {
			return nil
		}
		log := rolloutLog(ctx, api, out, name, plan.Version)
		if replaces {
			return jobcmd.WatchModelUpdate(ctx, api, name, r.EvalID, log)
		}
		return jobcmd.WatchJob(ctx, api, r.EvalID, log)
	}
	move := func() error {
		if plan.Current == plan.Version {
			return nil
		}
		res, err := moveAlias(ctx, api, out, name, plan.Alias,
			apitype.AliasRequest{Version: plan.Version, Expect: &plan.Current, Force: force})
		if err != nil {
			return err
		}
		fmt.Fprintf(out, "%s@%s: version %s -> %d\n", name, plan.Alias, show.Version(plan.Current), plan.Version)
		_, err = (&moveWatcher{api: api, model: name, alias: plan.Alias, index: res.Move, out: out}).follow(ctx)
		return err
	}

	if !plan.Running || plan.Current == 0 {
		if err := move(); err != nil {
			return err
		}
		return register()
	}
	if err := register(); err != nil {
		if plan.Current != plan.Version {
			fmt.Fprintf(out, "%s@%s stays at version %d; once the job runs: rxvision model deploy %[1]s:%[4]d\n",
				name, plan.Alias, plan.Current, plan.Version)
		}
		return err
	}
	return move()
}

// failsToStart reports whether a job's latest deployment has not succeeded, and no healthy replica is left. It returns
// false if that is unknown.
func failsToStart(ctx context.Context, api *client.Client, job string) bool {
	d, err := api.JobDeployment(ctx, job)
	if err != nil || d == nil {
		return false
	}
	if d.Status == cluster.DeploymentSuccessful {
		return false
	}

	allocs, err := api.JobAllocations(ctx, job)
	return err == nil && !slices.ContainsFunc(allocs, func(a *client.AllocationStub) bool {
		s := a.DeploymentStatus
		wasHealthy := s != nil && s.Healthy != nil && *s.Healthy
		return wasHealthy && a.ClientStatus == cluster.AllocClientRunning
	})
}

// sampleRequest returns a command that calls a model.
func sampleRequest(ctx context.Context, api *client.Client, name string, version uint64) (string, error) {
	v, err := api.ModelVersion(ctx, name, version)
	if err != nil {
		return "", err
	}
	region, err := api.Region(ctx)
	if err != nil {
		return "", err
	}
	saved, err := login.Load()
	if err != nil {
		return "", err
	}
	target := name
	usual := cmp.Or(os.Getenv("RXVISION_GATEWAY"), connect.SavedGateway(saved), local.DefaultGatewayAddr)
	if region.Gateway != "" && region.Gateway != connect.AddressURL(usual) && saved.For(api.Addr()).Gateway == "" {
		target += " --address " + region.Gateway
	}

	infer := show.ShortSelf() + " infer " + target
	if p := v.Program(); p != nil {
		if chats(p) {
			return infer + " --text 'Where do cats sleep?'", nil
		}
		if target != name {
			usual = region.Gateway
		}
		curl := "curl "
		if cmp.Or(os.Getenv("NOMAD_TOKEN"), saved.For(api.Addr()).Token) != "" {
			curl += `-H "Authorization: Bearer $NOMAD_TOKEN" `
		}
		if os.Getenv("NOMAD_CACERT") != "" {
			curl += `--cacert "$NOMAD_CACERT" `
		}
		return curl + cli.Escape(curlArguments(connect.AddressURL(usual), name, p)), nil
	}
	if texts := task.OfTexts(v.Properties); len(texts) > 0 {
		if texts[0].About().HasQuery {
			infer += " --query 'Where do cats sleep?'"
		}
		return infer + " --text 'Cats sleep in warm places.'", nil
	}
	takesFiles := len(v.Inputs) == 1 && v.Inputs[0].Datatype == "BYTES"
	if vision.HasSettings(v.Properties) || takesFiles {
		return infer + " photo.jpg", nil
	}
	if body := zeroRequest(v.Inputs); body != "" {
		return fmt.Sprintf("echo %s | %s --tensors -", show.ShellWords([]string{body}), infer), nil
	}
	return show.ShortSelf() + " bench " + target, nil
}

// zeroRequest returns a request with zeros for each input, or "" if that would be too long for a command line.
func zeroRequest(inputs []cluster.TensorSpec) string {
	const maxValues = 64
	var tensors []map[string]any
	for _, in := range inputs {
		shape := []int64{}
		size := int64(1)
		for _, n := range in.Shape {
			shape = append(shape, max(1, n))
			if size *= min(max(1, n), maxValues+1); size > maxValues {
				return ""
			}
		}
		zero := cmp.Or(map[string]any{"BYTES": "", "BOOL": false}[in.Datatype], any(0))
		tensors = append(tensors, map[string]any{
			"name": in.Name, "datatype": in.Datatype, "shape": shape, "data": slices.Repeat([]any{zero}, int(size)),
		})
	}
	text, _ := json.Marshal(map[string]any{"inputs": tensors}) // these types cannot fail
	return show.Printable(string(text))
}

func newModelUndeploy() *cobra.Command {
	var (
		c         connect.Flags
		namespace string
	)
	cmd := &cobra.Command{
		Use:   "undeploy NAME",
		Short: `Stop the job of "rxvision model deploy"; the model stays in the registry`,
		Args:  cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.ClientForModel(cmd.Context(), namespace, args[0])
			if err != nil {
				return err
			}
			plan, err := api.PlanDeploy(cmd.Context(), args[0], url.Values{"version": {"current"}})
			if err != nil {
				return err
			}
			if !plan.Running {
				return c.Print(cmd, nil, "model %s is not deployed in namespace %s", args[0], plan.Namespace)
			}
			r, err := api.StopJob(cmd.Context(), args[0], false)
			if err != nil {
				return err
			}
			return c.Print(cmd, r, "stopped job %[1]s; `rxvision model deploy %[1]s` serves the model again", args[0])
		},
	}
	c.Add(cmd)
	cmd.Flags().StringVar(&namespace, "namespace", "", deployNamespaceHelp)
	return cmd
}
