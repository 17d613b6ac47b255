package jobcmd

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/server/logsearch"
)

// NewLogs returns the command `rxvision logs`.
func NewLogs() *cobra.Command {
	var (
		flags  connect.Flags
		search client.LogSearch
	)
	cmd := &cobra.Command{
		Use:   "logs [QUERY]",
		Short: "Search and follow the logs of tasks and of the platform",
		Long: `Prints the newest log lines that match all terms of the query, oldest first.

  job=train  level!=debug       the field has, or does not have, this value
  task=~^work  msg!~"step \d+"  the field matches, or does not match, a regular expression
  timeout  "out of memory"      the message or error contains these words, in any case

The standard fields are namespace, job, group, task, alloc, node, stream, component, level,
model, trace_id, span_id, request_id and msg. The keys of JSON lines are fields too.

Task lines require read-logs in their namespace. The platform's lines require agent:read, and
audit lines require a management token. The servers need a log store (--log-store).`,
		Example: `  rxvision logs 'job=train level=error' --since 1h --follow
  rxvision logs 'component=gateway status=~^5' --since 2d --until 1d
  rxvision logs --namespace '*' trace_id=0af7651916cd43dd8448eb211c80319c`,
		Args: cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			search.Query = strings.Join(args, " ")
			return runLogs(cmd, flags, search)
		},
	}
	flags.AddServer(cmd)
	f := cmd.Flags()
	f.BoolVar(&flags.JSON, "json", false, "print each line as a JSON object")
	f.StringVar(&search.Namespace, "namespace", "",
		`namespace of the tasks, or "*" for all (default: the query's, then $NOMAD_NAMESPACE, then your team)`)
	f.StringVar(&search.Since, "since", "",
		"start of the period: a duration before now, such as 30m or 2d, or an RFC 3339 time (default: 1h before its end)")
	f.StringVar(&search.Until, "until", "", "end of the period, in the same form as --since (default: now)")
	f.IntVar(&search.Limit, "limit", apitype.DefaultLogLines,
		fmt.Sprintf("maximum number of past lines, up to %d", apitype.MaxLogLines))
	f.BoolVarP(&search.Follow, "follow", "f", false, "keep printing new lines until interrupted")
	return cmd
}

func runLogs(cmd *cobra.Command, flags connect.Flags, search client.LogSearch) error {
	query, err := logsearch.Parse(search.Query)
	if search.Limit < 1 {
		err = errors.Join(err, fmt.Errorf("--limit %d: use at least 1; to see only new lines, use --since 0s", search.Limit))
	}
	if err != nil {
		return err
	}
	if search.Namespace == "" && query.Mentions("namespace") {
		search.Namespace = cluster.AllNamespaces
	}
	search.Namespace = cmp.Or(flags.Namespace(search.Namespace), cluster.DefaultNamespace)
	api, err := flags.Client()
	if err != nil {
		return err
	}
	out := cmd.OutOrStdout()
	found := false
	err = api.SearchLogs(cmd.Context(), search, func(event apitype.LogEvent) error {
		if event.Line == nil {
			_, err := fmt.Fprintln(cmd.ErrOrStderr(), cli.Escape(event.Notice))
			return err
		}
		found = true
		if flags.JSON {
			return json.NewEncoder(out).Encode(event.Line)
		}
		_, err := io.WriteString(out, formatLogLine(event.Line, search.Namespace == cluster.AllNamespaces))
		return err
	})
	switch {
	case search.Follow && cmd.Context().Err() != nil: // an interrupt is the normal way to stop
		return nil
	case err == nil && !found:
		_, err = fmt.Fprintf(cmd.ErrOrStderr(), "no matching lines in namespace %q: %s\n", search.Namespace,
			cmp.Or(query.Hint(), "try an earlier --since, or another --namespace"))
	}
	return err
}

// colorSequence matches the escape sequences with which programs color their output.
var colorSequence = regexp.MustCompile("\x1b\\[[0-9;]*m")

// formatLogLine returns a line's time, level, source, message and remaining fields. Further lines of the message are
// indented, so that a task cannot imitate the lines of others.
func formatLogLine(line *apitype.LogLine, withNamespace bool) string {
	fields := line.Fields
	source := fields["component"]
	shown := []string{"level", "component", "stream", "node"}
	if logsearch.ClassOf(source) == logsearch.Task {
		source = fmt.Sprintf("%s/%s[%s]", fields["job"], fields["task"], show.ShortID(fields["alloc"]))
		if withNamespace {
			source = fields["namespace"] + "/" + source
		}
		shown = append(shown, "namespace", "job", "group", "task", "alloc")
	} else if fields["node"] != "" {
		source += "[" + fields["node"] + "]"
	}
	if at, err := time.Parse(time.RFC3339Nano, fields["time"]); err == nil && at.Equal(line.Time) {
		shown = append(shown, "time")
	}
	var b strings.Builder
	fmt.Fprintf(&b, "%s %-5s %s ", line.Time.UTC().Format("2006-01-02T15:04:05.000Z"),
		cli.Escape(strings.ToUpper(cmp.Or(fields["level"], "-"))), cli.Escape(cmp.Or(source, "-")))
	message := strings.TrimRight(colorSequence.ReplaceAllString(line.Message, ""), "\r\n")
	for i, part := range strings.Split(message, "\n") {
		if i > 0 {
			b.WriteString("\n    ")
		}
		b.WriteString(cli.Escape(part))
	}
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		if !slices.Contains(shown, name) {
			fmt.Fprintf(&b, " %s=%s", quoteLog(name), quoteLog(fields[name]))
		}
	}
	return b.String() + "\n"
}

// quoteLog quotes the name or value of a field if it would otherwise be ambiguous or unsafe.
func quoteLog(text string) string {
	if quoted := strconv.Quote(text); len(quoted) > len(text)+2 || strings.ContainsAny(text, " =") {
		return quoted
	}
	return text
}
