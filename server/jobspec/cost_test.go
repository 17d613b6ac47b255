package jobspec

import (
	"strings"
	"testing"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
)

func TestCostOfConditions(t *testing.T) {
	const name = "${node.unique.name}"
	letters := func(n int) string { return strings.Repeat("a", n) }
	for title, tc := range map[string]struct {
		copies                      int
		left, operator, right, want string
	}{
		"one pattern, many times": {200, name, "regexp", "^gpu-[0-9]{1,3}" + letters(50), ""},
		"a long list":             {1, letters(20_000), "set_contains", name, ""},
		"many long lists":         {20, letters(20_000), "set_contains", name, "more than 262144 bytes"},
		"a long pattern":          {1, name, "regexp", letters(maxPatternBytes + 1), "more than 8192 bytes"},
		"repetitions":             {20, name, "regexp", "a{1000}", "more than 50000 elements"},
		"a long subject":          {1, letters(257), "regexp", "a", "at most 256 bytes"},
		"a long version":          {1, letters(257), "version", "> 1", "at most 256 bytes"},
	} {
		t.Run(title, func(t *testing.T) {
			job := mustParse(t, minimalSpec(""))
			for range tc.copies {
				job.Constrain(api.NewConstraint(tc.left, tc.operator, tc.right))
			}

			_, _, err := FromAPI(job, options)
			if (err == nil) != (tc.want == "") {
				t.Fatalf("got the error %.200v, want %q", err, tc.want)
			}
			if err != nil && !strings.Contains(err.Error(), tc.want) {
				t.Errorf("got the error %.200v, want %q", err, tc.want)
			}
		})
	}
}

func TestMessagesAreBounded(t *testing.T) {
	long := strings.Repeat("g", 10_000)
	var c checker
	for range 2 * maxMessages {
		c.errorf(join("group", long), "%s", long)
	}

	if len(c.problems) != maxMessages {
		t.Errorf("kept %d problems, want %d", len(c.problems), maxMessages)
	}
	if got := len(c.problems[0].Path + c.problems[0].Text); got > len(long)/2 {
		t.Errorf("a problem has %d bytes, want its path and text shortened", got)
	}
}

func TestTemplatesAreCheckedWithinABudget(t *testing.T) {
	var c checker
	for range 3 {
		c.templateText(&cluster.Template{EmbeddedTmpl: strings.Repeat(" ", maxCheckedTemplates/3) + "{{"}, "template")
	}
	if len(c.warnings) != 2 {
		t.Errorf("got the warnings %q, want those of the first two templates", c.warnings)
	}
}

func TestPositionsAreBounded(t *testing.T) {
	t.Run("nested blocks", func(t *testing.T) { // each has two paths
		source := "job \"x\" {\n" + strings.Repeat("a {\n", 50) + strings.Repeat("}\n", 51)
		if got := positionsOf([]byte(source), FormatHCL).Line("a[0]"); got != 2 {
			t.Errorf("got line %d, want 2", got)
		}
	})
	t.Run("many brackets", func(t *testing.T) {
		source := "job \"x\" {\n" + strings.Repeat("a {}\n", maxOpenings) + "}\n"
		if got := positionsOf([]byte(source), FormatHCL); len(got) > 0 {
			t.Errorf("got %d positions, want the source to be left unparsed", len(got))
		}
	})
}
