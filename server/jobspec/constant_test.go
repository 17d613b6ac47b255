package jobspec

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestConstant(t *testing.T) {
	job := func(body string) string { return "job \"x\" {\n" + body + "\n}" }
	for _, c := range []struct {
		source string
		want   bool
	}{
		{job(`datacenters = ["dc1"]`), true},
		{job("meta {\n a = \"${node.class}-b\"\n c = -1\n}"), true},
		{job("priority = 1 + 1"), false},
		{job("priority = 1e1"), false},
		{job(`priority = -"1"`), false},
		{job("constraint {\n attribute = \"${attr.kernel.name}\"\n value = \"linux\"\n}"), true},
		{job("meta = { a = 1, (\"b\") = <<EOF\ntext ${NOMAD_TASK_DIR}\nEOF\n}"), false}, // computed key
		{job("meta = { a = <<EOF\ntext ${NOMAD_TASK_DIR}\nEOF\n}"), true},
		{job(`datacenters = [for n in ["a"] : n]`), false},
		{job(`datacenters = ["${upper("a")}"]`), false},
		{job(`datacenters = ["%{ for n in ["a"] }x%{ endfor }"]`), false},
		{job(`datacenters = ["%{ if true }x%{ endif }"]`), false},
		{job(`datacenters = ["a"][*]`), false},
		{job("dynamic \"group\" {\n for_each = [\"a\"]\n content {}\n}"), false},
		{"locals { a = \"b\" }\n" + job(""), false},
		{"variable \"a\" {}\n" + job(""), false},
		{job(`a = `), true},
		{`{"Job": {"ID": "x"}}`, true},
		{job("# " + strings.Repeat("x", maxConstant)), false},
	} {
		if got := Constant([]byte(c.source)); got != c.want {
			t.Errorf("got %v, want %v: %.100s", got, c.want, c.source)
		}
	}
	files, err := filepath.Glob("../../jobs/examples/*.nomad.hcl")
	if err != nil || len(files) == 0 {
		t.Fatal(files, err)
	}
	constant := 0
	for _, name := range files {
		source, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		if Constant(source) {
			constant++
		} else {
			t.Log(name, "needs an evaluator process")
		}
	}
	if constant == 0 {
		t.Error("Constant returned false for every example, want true for ordinary jobs")
	}
}

// TestConstantIsCheap measures the parse time of the largest constant sources, built from expensive blocks.
func TestConstantIsCheap(t *testing.T) {
	for _, unit := range []string{"a{}\n", "group \"g\" {}\n", "constraint {}\n", "meta { a = \"${node.class}\" }\n"} {
		source := []byte("job \"x\" {\n" + strings.Repeat(unit, (maxConstant-20)/len(unit)) + "}")
		if !Constant(source) {
			t.Errorf("%q is not constant", unit)
		}
		start := time.Now()
		_, _, _ = Parse("", source, ParseOptions{}) // the job need not be valid
		t.Logf("MEASURED %d bytes of %q were parsed in %s", len(source), unit, time.Since(start).Round(time.Millisecond))
	}
}

func TestParseContextReturnsOnCancel(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	// takes about a second
	source := `job "x" { priority = length([for a in range(1000) : length([for b in range(1000) : b])]) }`
	if _, err := ParseContext(ctx, "", []byte(source), ParseOptions{}); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
	if job, err := ParseContext(t.Context(), "", []byte(`job "x" {}`), ParseOptions{}); err != nil || *job.ID != "x" {
		t.Error(job, err)
	}
}
