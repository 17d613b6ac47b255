package runcmd

import (
	"cmp"
	"errors"
	"math"
	"strconv"

	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

// AddResourceFlags adds the flags that all commands with a generated job share. The last argument describes the
// default memory.
func AddResourceFlags(f *pflag.FlagSet, req *apitype.JobRequest, defaultMemory string) {
	r := &req.Resources
	text := func(s string) (string, error) { return s, nil }
	optional(f, &r.GPUs, parseGPUs, "gpus", "`number` of GPUs for each task, or a share of one such as 0.5; also --gpu")
	optional(f, &r.GPUModel, text, "gpu-model", "`word` in the name of the GPUs, such as A100 (default: any)")
	optional(f, &r.GPUMemoryMiB, parseMiB, "gpu-memory", "least `size` of each GPU's memory, such as 20G (default: any)")
	optional(f, &r.Cores, parseCount, "cores", "`number` of CPU cores that each task has to itself, instead of --cpu")
	optional(f, &r.CPU, parseCount, "cpu",
		"`MHz` to reserve for each task, which may use more (default 500; less to serve ONNX; more for a run with GPUs)")
	optional(f, &r.MemoryMiB, parseMiB, "memory",
		"`size` of each task's memory, such as 16G, a number of MiB, or auto (default: "+defaultMemory+")")
	optional(f, &r.NodePool, text, "node-pool", "`name` of the node pool; also --pool (default: the namespace's)")
	f.BoolFunc("spot", "allow spot nodes", setter(&r.Spot, strconv.ParseBool))
	f.BoolVar(&req.Queue, "queue", false, "submit even if no existing node fits, as for a pool that grows on demand")

	f.SetNormalizeFunc(func(_ *pflag.FlagSet, name string) pflag.NormalizedName {
		return pflag.NormalizedName(cmp.Or(otherSpellings[name], name))
	})
	f.VisitAll(func(flag *pflag.Flag) { // agents on this host may use variables of the same names
		_ = f.SetAnnotation(flag.Name, cli.NotFromEnv, []string{}) // cannot fail: the flag exists
	})
}

var otherSpellings = map[string]string{"gpu": "gpus", "pool": "node-pool"}

// optional adds a flag whose variable stays nil unless the flag is given.
func optional[T any](f *pflag.FlagSet, to **T, parse func(string) (T, error), name, usage string) {
	f.Func(name, usage, setter(to, parse))
}

func setter[T any](to **T, parse func(string) (T, error)) func(string) error {
	return func(text string) error {
		value, err := parse(text)
		*to = &value
		return err
	}
}

func parseGPUs(text string) (float64, error) {
	n, err := strconv.ParseFloat(text, 64)
	if err != nil || math.IsNaN(n) || math.IsInf(n, 0) {
		return 0, errors.New("use a share of one GPU such as 0.5, a whole number of GPUs, or 0")
	}
	return n, nil
}

func parseCount(text string) (int, error) {
	n, err := strconv.ParseUint(text, 10, 31)
	if err != nil {
		return 0, errors.New("use a whole number")
	}
	return int(n), nil
}

// parseMiB parses an amount of memory. It returns 0 for "auto".
func parseMiB(text string) (int, error) {
	mib, ok := show.ParseMiB(text)
	if !ok && text != "auto" {
		return 0, errors.New(`use an amount such as 16G or 512M, a whole number of MiB, or "auto"`)
	}
	return int(mib), nil
}

const noBorrowHelp = "stay within the team's quota, so that other teams cannot take the GPUs back"

const timeHelp = "time limit of each task from its start, such as 90m or 48h (default: the team's, or none)"
