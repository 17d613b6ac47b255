// Package modelcmd implements the command model. Its subcommands that run a job are in package runcmd.
package modelcmd

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/runcmd"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
)

// New returns the command `rxvision model`.
func New() *cobra.Command {
	cmd := &cobra.Command{Use: "model", Short: "Deploy, push, promote, roll back and delete models"}
	cmd.AddCommand(newModelPush(), newModelList(), newModelShow(), newModelAlias(), newModelShare())
	cmd.AddCommand(newModelURL())
	cmd.AddCommand(newModelPromote(), newModelRollback(), newModelHistory(), newModelDelete(), newModelRetain())
	cmd.AddCommand(newModelLink(), newModelUnlink(), newModelUndeploy(), runcmd.NewRequire())
	for _, sub := range cmd.Commands() {
		run := sub.RunE
		sub.RunE = func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 { // the first argument always names a model
				args[0] = cluster.RegistryName(args[0])
			}
			return run(cmd, args)
		}
	}
	// The first argument of these may include a version.
	cmd.AddCommand(newModelDeploy(), runcmd.NewEvaluate(), runcmd.NewOptimize())
	return cmd
}

func newModelPush() *cobra.Command {
	var (
		c connect.Flags
		p pushFlags
	)
	cmd := &cobra.Command{
		Use:   "push NAME FILE|DIR|hf://ORG/MODEL|job/RUN/PATH [-- COMMAND]",
		Short: "Register an ONNX model or other weights as the next version of a model",
		Long: `Uploads a model, checks it in a sandboxed process on a node, and registers it as the next
version. A model that cannot be served is rejected with the reason, and nothing is kept.
Pushing identical content again returns the existing version.

` + modelfiles.SourceHelp + runHelp + `

` + runcmd.ConvertHelp + `

` + folderHelp + `
With --engine or a command, the version gets a server of its own; see "rxvision model deploy".
A NAME such as Org/Name is stored as Org--Name.

Of a directory in Triton's layout, the latest version is pushed, with the files beside config.pbtxt.
For an ensemble, steps in sibling directories are pushed first. The ensemble is pinned to the
current versions of its steps.

A model belongs to the namespace it was first pushed to. Only jobs in that namespace may serve
it, unless the owner allows other namespaces with "rxvision model share".

Use --alloc or --job to record which workload produced the model. The servers verify this origin.
They keep the job, job version, allocation and evaluation as long as the model version exists.

` + modelfiles.ImageFlagsHelp,
		Example: `  rxvision model push fashion examples/fashion/fashion.onnx
  rxvision model push resnet resnet18.onnx --mean 0.485,0.456,0.406 --std 0.229,0.224,0.225 \
    --resize crop --labels imagenet.txt
  rxvision model push minilm hf://Xenova/all-MiniLM-L6-v2
  rxvision model push smol hf://HuggingFaceTB/SmolLM2-135M-Instruct --files
  rxvision model push ocr out/ocr-repository/ocr
  rxvision model push -alloc $NOMAD_ALLOC_ID fashion out.onnx      # from a training task`,
		Args: p.server.beforeDash(cobra.ExactArgs(2)),
		RunE: func(cmd *cobra.Command, args []string) error {
			out := cmd.OutOrStdout()
			if c.JSON {
				out = io.Discard
			}
			source, err := p.newPusher(cmd, &c, args[0], args[1], out)
			if err != nil {
				return err
			}
			v, err := source.push()
			if err == nil && c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), v)
			}
			return err
		},
	}
	f := cmd.Flags()
	runcmd.AddResourceFlags(f, &p.job, "from the weights")
	c.Add(cmd)
	f.StringVar(&p.opts.Description, "description", "", "description of the model")
	f.StringVar(&p.opts.AllocID, "alloc", "", "ID of the allocation that produced the model")
	f.StringVar(&p.opts.JobID, "job", "", "ID of the job that produced the model")
	f.StringVar(&p.opts.Namespace,
		"namespace", "", `owning namespace for a new model; also used to look up --job (default: $NOMAD_NAMESPACE, `+
			`then your team, then "default")`)
	f.StringArrayVar(&p.features, "features", nil,
		"features that an input holds, as INPUT=VIEW:FEATURE,... in the order of training; repeat it for each input")
	p.images.Add(f)
	p.folders.add(f)
	p.server.add(f)
	return cmd
}

// addFeatureOrder adds the values of --features to the parameters of a model configuration, which may be nil.
func addFeatureOrder(parameters map[string]string, flags []string) (map[string]string, error) {
	if len(flags) == 0 {
		return parameters, nil
	}
	order := map[string][]string{}
	for _, flag := range flags {
		input, list, _ := strings.Cut(flag, "=")
		names := strings.Split(strings.ReplaceAll(list, " ", ""), ",")
		if input == "" || slices.Contains(names, "") || order[input] != nil {
			return nil, fmt.Errorf("--features: expected INPUT=VIEW:FEATURE,... once for each input, got %q", flag)
		}
		order[input] = names
	}
	text, err := json.Marshal(order)
	all := map[string]string{cluster.FeaturesProperty: string(text)}
	maps.Copy(all, parameters)
	return all, err
}

func printVersion(w io.Writer, v *cluster.ModelVersion) {
	fmt.Fprintf(w, "model %s version %d: %s, %s\n", v.Model, v.Version, cli.FormatBytes(v.Bytes()), v.Digest)
}

func newModelList() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use: "list", Short: "List models", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			api, err := c.Client()
			if err != nil {
				return err
			}
			models, err := api.Models(cmd.Context())
			if err != nil {
				return err
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), models)
			}
			if len(models) == 0 {
				_, err := fmt.Fprintln(cmd.OutOrStdout(), "no models; add one with `rxvision model deploy NAME PATH`")
				return err
			}
			var rows [][]string
			for _, m := range models {
				rows = append(rows, []string{
					m.Name, strconv.FormatUint(m.LatestVersion, 10), aliasText(m.Aliases), show.Time(m.CreateTime),
				})
			}
			return show.Table(cmd.OutOrStdout(), "NAME|LATEST|ALIASES|CREATED (UTC)", rows)
		},
	}
	c.Add(cmd)
	return cmd
}

func aliasText(aliases map[string]uint64) string {
	var out []string
	for _, a := range slices.Sorted(maps.Keys(aliases)) {
		out = append(out, fmt.Sprintf("%s=%d", a, aliases[a]))
	}
	if out == nil {
		return "-"
	}
	return strings.Join(out, ",")
}

func newModelShow() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use: "show NAME", Short: "Show a model's versions, and the tensors or files of the latest one",
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.Client()
			if err != nil {
				return err
			}
			m, err := api.Model(cmd.Context(), args[0])
			if err != nil {
				return err
			}
			out := cmd.OutOrStdout()
			if c.JSON {
				return cli.PrintJSON(out, m)
			}
			fmt.Fprintf(out, "name         %s\ndescription  %s\naliases      %s\nserved in    %s\nkeeps        %s\n\n",
				m.Name, cli.Escape(m.Description), aliasText(m.Aliases), servedIn(&m.Model), retentionText(m.Retention))
			var rows [][]string
			for _, v := range m.Versions {
				rows = append(rows, []string{
					strconv.FormatUint(v.Version, 10), cli.FormatBytes(v.Bytes()), show.Time(v.CreateTime),
					originText(v), v.Digest, show.Dash(v.Submitter),
				})
			}
			err = show.Table(out, "VERSION|SIZE|CREATED (UTC)|PRODUCED BY|DIGEST|OWNER", rows)
			if err != nil || len(m.Versions) == 0 {
				return err
			}
			if err := printImports(out, m.Versions); err != nil {
				return err
			}
			if err := runcmd.PrintEvaluations(out, m); err != nil {
				return err
			}
			newest := m.Versions[0]
			if err := printDetails(out, newest); err != nil {
				return err
			}
			if newest.Platform == cluster.PlatformFiles {
				return printFiles(out, newest)
			}
			modelfiles.PrintWarnings(cmd.ErrOrStderr(), newest)
			if steps := newest.Steps(); len(steps) > 0 {
				rows = nil
				for _, s := range steps {
					rows = append(rows, []string{s.Name, strconv.FormatUint(s.Version, 10), s.Digest})
				}
				fmt.Fprintln(out)
				if err := show.Table(out, "STEP (LATEST)|VERSION|DIGEST", rows); err != nil {
					return err
				}
			}
			rows = nil
			for _, side := range []struct {
				name  string
				specs []cluster.TensorSpec
			}{{"input", newest.Inputs}, {"output", newest.Outputs}} {
				for _, t := range side.specs {
					rows = append(rows, []string{
						side.name, t.Name, t.Datatype, strings.ReplaceAll(fmt.Sprint(t.Shape), " ", ","),
					})
				}
			}
			fmt.Fprintln(out)
			return show.Table(out, "TENSOR (LATEST)|NAME|TYPE|SHAPE", rows)
		},
	}
	c.Add(cmd)
	return cmd
}

// servedIn lists the namespaces whose jobs may serve a model, starting with the owner.
func servedIn(m *cluster.Model) string {
	if m.Namespace == "" {
		return "any namespace (no owner)"
	}
	return strings.Join(append([]string{m.Namespace + " (owner)"}, m.AllowedNamespaces...), ", ")
}

func newModelShare() *cobra.Command {
	var (
		c     connect.Flags
		owner string
	)
	cmd := &cobra.Command{
		Use:   "share NAME [NAMESPACE…]",
		Short: "Set which other namespaces may serve a model",
		Long: `Sets the namespaces, besides the owner, whose jobs may serve a model and so receive its
requests. The list replaces the previous one. Use "*" for all namespaces. If you remove a
namespace from the list, its replicas keep running but stop receiving requests.

This command requires model:push on the model and submit-job in the model's namespace.

Models pushed by older releases have no owner, so any namespace may serve them. Assigning them
an owner with --owner requires submit-job in all namespaces.`,
		Example: `  rxvision model share fashion shop search
  rxvision model share fashion                    # its own namespace only
  rxvision model share fashion --owner vision`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.Client()
			if err != nil {
				return err
			}
			m, err := api.ShareModel(cmd.Context(), args[0], apitype.ModelNamespaces{Namespace: owner, Allowed: args[1:]})
			if err != nil {
				return err
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), m)
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "model %s may be served in %s\n", m.Name, servedIn(m))
			return err
		},
	}
	c.Add(cmd)
	cmd.Flags().StringVar(&owner, "owner", "", "namespace to transfer ownership to (default: unchanged)")
	return cmd
}

// originText describes the job and allocation that produced a model version, and where it was downloaded from.
func originText(v *cluster.ModelVersion) string {
	var parts []string
	if o := v.Origin; o != nil {
		parts = append(parts, fmt.Sprintf("%s version %d", o.JobID, o.JobVersion))
		if o.AllocID != "" {
			parts = append(parts, show.ShortID(o.AllocID))
		}
	}
	if source := v.Properties[modelconfig.SourceProperty]; source != "" {
		parts = append(parts, show.Printable(source))
	}
	return cmp.Or(strings.Join(parts, ", "), "-")
}

func newModelAlias() *cobra.Command {
	var (
		c   connect.Flags
		req apitype.AliasRequest
	)
	cmd := &cobra.Command{
		Use: "alias NAME ALIAS [VERSION]", Short: "Point an alias at a version, or remove the alias if VERSION is omitted",
		Args: cobra.RangeArgs(2, 3),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.Client()
			if err != nil {
				return err
			}
			if len(args) == 2 {
				return api.DeleteAlias(cmd.Context(), args[0], args[1])
			}
			if req.Version, err = parseVersion(args[2]); err != nil {
				return err
			}
			_, err = moveAlias(cmd.Context(), api, cmd.ErrOrStderr(), args[0], args[1], req)
			return err
		},
	}
	c.Add(cmd)
	addForce(cmd, &req.Force)
	return cmd
}
