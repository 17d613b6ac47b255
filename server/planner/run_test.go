package planner

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"

	"github.com/rxvision/rxvision/client/apitype"
)

func TestSweepItems(t *testing.T) {
	for lists, want := range map[string]string{
		"a=1,2 b=x":       "[map[a:1 b:x] map[a:2 b:x]]",
		"a=1..3,0.5":      "[map[a:1] map[a:2] map[a:3] map[a:0.5]]",
		"a=10..08":        "[map[a:10] map[a:09] map[a:08]]",
		"a=1,":            "empty value",
		"a=1 a=2":         "twice",
		"c=1":             "{c}",
		"rx_gang=true":    "cannot be the name",
		"a=1..999999999":  "more than 256",
		"a=1..20 b=1..20": "more than 256",
	} {
		items, err := sweepItems(&apitype.RunRequest{
			Command: []string{"echo", "{a}", "${c}"}, Sweep: strings.Fields(lists),
			JobOptions: apitype.JobOptions{Env: map[string]string{"B": "{b}"}},
		})
		got := fmt.Sprint(items)
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", lists, got, want)
		}
	}
}

// TestRunKeepsArguments evaluates the arguments twice, as the server and then the node do.
func TestRunKeepsArguments(t *testing.T) {
	words := []string{"${HOME}", "$${a}", "%{if}", `"\`, "a\nb", "", "{a}", "{other}"}
	request := &apitype.RunRequest{Command: append([]string{"echo"}, words...)}
	r := jobFile{Groups: []group{runGroup(request, map[string]string{"a": "${x}"}, "")}}
	file, diags := hclsyntax.ParseConfig([]byte(r.HCL()), "", hcl.InitialPos)
	if diags.HasErrors() {
		t.Fatalf("%v in\n%s", diags, r.HCL())
	}
	body := file.Body.(*hclsyntax.Body)
	for _, name := range []string{"job", "group", "task", "config"} {
		body = body.Blocks[slices.IndexFunc(body.Blocks, func(b *hclsyntax.Block) bool { return b.Type == name })].Body
	}

	var got []string
	args, _ := body.Attributes["args"].Expr.Value(nil)
	for _, arg := range args.AsValueSlice() {
		template, _ := hclsyntax.ParseTemplate([]byte(arg.AsString()), "", hcl.InitialPos)
		value, diags := template.Value(nil)
		if diags.HasErrors() {
			t.Fatal(diags)
		}
		got = append(got, value.AsString())
	}
	if words[6] = "${x}"; !slices.Equal(got, words) {
		t.Errorf("got %q, want %q", got, words)
	}
}
