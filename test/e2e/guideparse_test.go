package e2e

import (
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// guideStep is one command of a console block.
type guideStep struct {
	command string
	want    []string // output lines shown on the page
	exit    int
	retry   bool
	address string // set for a server that stays in the foreground
}

const (
	guideCloudMarker    = "# Needs a cloud account; not tested."
	guideInternetMarker = "# Needs internet access; not tested."
	guideHostsMarker    = "# Example from a cluster with several hosts."
)

var (
	guideDataFences = []string{"hcl", "json", "mermaid", "python", "text", "yaml"}
	guideFence      = regexp.MustCompile("^[ \t>]*(?:```+|~~~+)(.*)$")
	guideExit       = regexp.MustCompile(`# exits with (\d)$`)
	guideServer     = regexp.MustCompile(`# keeps running on (\S+)$`)
	guideCommand    = regexp.MustCompile(`^\s*(\w+=\S* +)*(\$|(\S*/)?` +
		`(rxvision|rxlab|nomad|make|curl|go|git|export|cd|cat|echo|sed|cp|rm|mkdir|sudo|docker|kubectl|pip)) +[^ =]`)
)

// parseGuide returns the commands in the console blocks of a page. It rejects commands in any other kind of block.
//
// A command starts with "$ ". It may span several lines, using trailing backslashes or a here-document that ends with
// EOF. The lines below it are expected output. A block that starts with a marker is skipped. A command may end
// with one of three shell comments, which the test interprets as follows:
//
//	# keeps running on ADDRESS   a server, which is ready once it prints ADDRESS
//	# retry until ready          repeated until it succeeds
//	# exits with N               the expected exit code
func parseGuide(text string) ([]guideStep, error) {
	var steps []guideStep
	lines := strings.Split(text, "\n")
	for i := 0; i < len(lines); i++ {
		fence := guideFence.FindStringSubmatch(lines[i])
		if fence == nil {
			indented := strings.HasPrefix(lines[i], "    ") || strings.HasPrefix(lines[i], "\t")
			if indented && guideCommand.MatchString(lines[i]) {
				return nil, fmt.Errorf("command %q is outside a console block", lines[i])
			}
			continue
		}
		length := slices.IndexFunc(lines[i+1:], guideFence.MatchString)
		if length < 1 {
			return nil, errors.New("empty or unclosed code block")
		}
		block, err := parseGuideBlock(fence[1], lines[i+1:i+1+length])
		if err != nil {
			return nil, err
		}
		steps = append(steps, block...)
		i += length + 1
	}
	return steps, nil
}

func parseGuideBlock(language string, lines []string) ([]guideStep, error) {
	switch {
	case slices.Contains(guideDataFences, language):
		if i := slices.IndexFunc(lines, guideCommand.MatchString); i >= 0 {
			return nil, fmt.Errorf("command %q is in a %s block: use a console block", lines[i], language)
		}
		return nil, nil
	case language != "console":
		return nil, fmt.Errorf("unknown block type %q: use console or one of %v", language, guideDataFences)
	case slices.Contains([]string{guideCloudMarker, guideInternetMarker, guideHostsMarker}, lines[0]):
		return nil, nil
	case !strings.HasPrefix(lines[0], "$ "):
		return nil, fmt.Errorf("console block starts with %q, want a $ prompt", lines[0])
	}
	var steps []guideStep
	for i := 0; i < len(lines); i++ {
		command, ok := strings.CutPrefix(lines[i], "$ ")
		if !ok {
			last := &steps[len(steps)-1]
			last.want = append(last.want, lines[i])
			continue
		}
		for guideCommandContinues(command) {
			if i++; i == len(lines) {
				return nil, fmt.Errorf("incomplete command %q", command)
			}
			command += "\n" + lines[i]
		}
		steps = append(steps, newGuideStep(command))
	}
	return steps, nil
}

func guideCommandContinues(command string) bool {
	if strings.Contains(strings.ReplaceAll(command, "<<<", ""), "<<") { // a here-string ends with its line
		return !strings.HasSuffix(command, "\nEOF")
	}
	return strings.HasSuffix(command, `\`)
}

func newGuideStep(command string) guideStep {
	step := guideStep{command: command, retry: strings.HasSuffix(command, "# retry until ready")}
	if m := guideExit.FindStringSubmatch(command); m != nil {
		step.exit = int(m[1][0] - '0')
	}
	if m := guideServer.FindStringSubmatch(command); m != nil {
		step.address = m[1]
	}
	return step
}

// matchGuideOutput checks that each wanted line occurs in out. Spaces are ignored, and "..." is a wildcard.
func matchGuideOutput(out string, want []string) error {
	out = strings.ReplaceAll(out, " ", "")
	for _, line := range want {
		pattern := regexp.QuoteMeta(strings.ReplaceAll(line, " ", ""))
		if !regexp.MustCompile(strings.ReplaceAll(pattern, `\.\.\.`, ".*")).MatchString(out) {
			return fmt.Errorf("output lacks %q", line)
		}
	}
	return nil
}

func TestGuideNotation(t *testing.T) {
	got, err := parseGuide("```console\n$ a \\\n b # exits with 2\nout\n$ cat <<EOF\n$ x\nEOF\n```\n" +
		"```console\n" + guideCloudMarker + "\n$ skipped\n```\n")
	want := []guideStep{
		{command: "a \\\n b # exits with 2", want: []string{"out"}, exit: 2},
		{command: "cat <<EOF\n$ x\nEOF"},
	}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("parseGuide = %+v, %v; want %+v", got, err, want)
	}
	for _, page := range []string{
		"```sh\nls\n```",
		"```\nls\n```",
		"  ~~~bash\n  ls\n  ~~~",
		"```text\n$ ls\n```",
		"```yaml\nA=b out/bin/rxvision dev\n```",
		"    make run",
		"```console\nmake run\n```",
		"```console\n$ cat <<EOF\n```",
		"```console\n$ ls",
	} {
		if _, err := parseGuide(page); err == nil {
			t.Errorf("parseGuide accepted %q", page)
		}
	}
	if matchGuideOutput("a 1\nb", []string{"a ... b"}) == nil {
		t.Error("an ellipsis matched across lines")
	}
}
