package teamcmd

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

// addLimitFlags adds the flags for a team's limits, and returns a function that reads them.
func addLimitFlags(cmd *cobra.Command) func() apitype.TeamLimits {
	const byDefault = " (default: unchanged, or no limit)"

	f := cmd.Flags()
	maxGPUs := f.Int64("max-gpus", 0, "most GPUs that the team may hold, including borrowed ones"+byDefault)
	cpu := f.Int64("cpu", 0, "`MHz` that the team's tasks may reserve together"+byDefault)
	defaultTime := f.Duration("default-time", 0, "time limit of the runs that name none"+byDefault)
	maxTime := f.Duration("max-time", 0, "longest time limit of a run"+byDefault)
	maxIdle := f.Duration("max-idle", 0, "time for which a run may hold GPUs without using them"+byDefault)

	var memory *int64
	f.Func("memory", "`size` of all the team's memory, such as 512G or a number of MiB"+byDefault, func(s string) error {
		mib, ok := show.ParseMiB(s)
		if !ok {
			return errors.New("use an amount such as 512G, or a whole number of MiB")
		}
		memory = &mib
		return nil
	})
	for _, name := range []string{"cpu", "memory"} { // agents on this host may use variables of the same names
		_ = f.SetAnnotation(name, cli.NotFromEnv, []string{}) // cannot fail: the flag exists
	}

	return func() apitype.TeamLimits {
		return apitype.TeamLimits{
			MaxGPUs: ifGiven(cmd, "max-gpus", maxGPUs), CPU: ifGiven(cmd, "cpu", cpu), MemoryMiB: memory,
			DefaultTime: ifGiven(cmd, "default-time", defaultTime), MaxTime: ifGiven(cmd, "max-time", maxTime),
			MaxIdle: ifGiven(cmd, "max-idle", maxIdle),
		}
	}
}

// limitsText lists a team's limits under the names of their flags.
func limitsText(l apitype.TeamLimits) string {
	parts := appendLimit(nil, "max-gpus %d", l.MaxGPUs)
	parts = appendLimit(parts, "cpu %d MHz", l.CPU)
	if l.MemoryMiB != nil {
		parts = append(parts, "memory "+show.MiB(*l.MemoryMiB))
	}
	parts = appendLimit(parts, "default-time %s", l.DefaultTime)
	parts = appendLimit(parts, "max-time %s", l.MaxTime)
	parts = appendLimit(parts, "max-idle %s", l.MaxIdle)
	return cmp.Or(strings.Join(parts, ", "), "none")
}

func appendLimit[T any](parts []string, format string, limit *T) []string {
	if limit == nil {
		return parts
	}
	return append(parts, fmt.Sprintf(format, *limit))
}
