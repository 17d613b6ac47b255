package infercmd

import (
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/cli/bench"
)

const benchModelHelp = `Sends load to a served model and reports its throughput and latency. Specify the model as
NAME, NAME@ALIAS or NAME:VERSION. Requests go to the local gateway unless --address is set.

Inputs are generated from the model's metadata. Use --input to send your own JSON request,
or a raw file such as an image if the model accepts one.

There are three modes:

  --concurrency  Each client sends requests back to back (closed loop). This is the default.
  --rate         Requests are sent at a set rate regardless of responses, like traffic from
                 independent users (open loop). Latency counts from the scheduled send time.
  --ramp         Searches for the highest rate that the model sustains, within --p99 if set.`

// NewBench returns the command `rxvision bench`.
func NewBench() *cobra.Command {
	var (
		c      bench.Config
		server modelServer
		asJSON bool
	)
	cmd := &cobra.Command{
		Use:   "bench MODEL",
		Short: "Measure the throughput and latency of a served model",
		Long:  benchModelHelp,
		Example: `  rxvision bench fashion
  rxvision bench fashion --ramp --p99 20ms --plot fashion.svg
  rxvision bench ocr --shape x:1x3x48x320 --rate 50,100,200`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if err := c.Check(); err != nil {
				return err
			}
			if c.Target, err = server.target(cmd.Context()); err != nil {
				return err
			}
			c.Name = args[0]
			c.Target.Model, c.Target.Version = apitype.SplitModel(c.Name)
			out := cmd.OutOrStdout()
			if asJSON {
				c.JSON = out
				out = cmd.ErrOrStderr()
			}
			return withTokenHint(bench.Run(cmd.Context(), c, out))
		},
	}
	f := cmd.Flags()
	c.Register(f)
	server.add(f)
	f.BoolVar(&asJSON, "json", false, "print the output as JSON")
	f.StringVar(&c.Input, "input", "",
		"file to send: a JSON inference request, or a raw file such as an image if the model accepts one (default: "+
			"generated inputs)")
	f.StringSliceVar(&c.Shapes, "shape", nil, "shape of a generated input, such as NAME:1x3x48x192; repeatable")
	f.StringVar(&c.Body, "body", bench.BodyBinary, "tensor encoding: "+strings.Join(bench.Bodies, ", "))
	f.IntSliceVar(&c.Concurrency, "concurrency", []int{1, 2, 4, 8, 16, 32, 64},
		"numbers of concurrent clients to measure (closed loop)")
	f.Float64SliceVar(&c.Rates, "rate", nil,
		"rates to measure, in requests per second (open loop); replaces --concurrency")
	f.BoolVar(&c.Ramp, "ramp", false, "search for the highest sustainable rate; replaces --concurrency")
	f.DurationVar(&c.P99, "p99", 0, "limit on the 99th percentile latency (default: no limit)")
	f.StringVar(&c.Plot, "plot", "", "SVG file to plot the results in (default: none)")
	return cmd
}
