package cli

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

const topicAnnotation = "topic"

// SetTopic lists a flag under a heading in the help. Headings are sorted by rank, from 0 to 98.
func SetTopic(f *pflag.Flag, rank int, heading string) {
	if f.Annotations == nil {
		f.Annotations = map[string][]string{}
	}
	f.Annotations[topicAnnotation] = []string{fmt.Sprintf("%02d%s", rank, heading)}
}

func init() { cobra.AddTemplateFunc("flagsByTopic", flagsByTopic) } //nolint:gochecknoinits // cobra's table is global

// flagsByTopic returns the help for a set of flags, with headings.
func flagsByTopic(all *pflag.FlagSet) string {
	const noTopic = "99Other flags"
	sets := map[string]*pflag.FlagSet{}
	all.VisitAll(func(f *pflag.Flag) {
		topic := cmp.Or(strings.Join(f.Annotations[topicAnnotation], ""), noTopic)
		if f.Hidden {
			return
		}
		if sets[topic] == nil {
			sets[topic] = new(pflag.FlagSet)
		}
		sets[topic].AddFlag(f)
	})

	var sections []string
	for _, topic := range slices.Sorted(maps.Keys(sets)) {
		heading := topic[len("99"):]
		if len(sets) == 1 {
			heading = "Flags"
		}
		sections = append(sections, heading+":\n"+sets[topic].FlagUsagesWrapped(Columns(os.Stdout)))
	}
	return strings.Join(sections, "\n")
}
