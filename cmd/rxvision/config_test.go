package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cmd/internal/settings"
	"github.com/rxvision/rxvision/internal/cli"
)

func writeConfig(t *testing.T, name, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// TestCommandLineReportsAllErrors checks that errors in flags, the environment and files are reported together.
func TestCommandLineReportsAllErrors(t *testing.T) {
	file := writeConfig(t, "server.hcl", "job_gc_interval = \"soon\"\nfloor = 3\n")
	t.Setenv("RXVISION_EVAL_GC_THRESHOLD", "later")
	for name, c := range map[string]struct {
		args []string
		want []string
		not  string
	}{
		"values": {
			[]string{"server", "--bootstrap-expect", "three", "-job-gc-threshold=never", "--acl=perhaps", "--config", file},
			[]string{
				`--bootstrap-expect "three"`, `--job-gc-threshold "never"`, `--acl "perhaps"`, "RXVISION_EVAL_GC_THRESHOLD",
				"job_gc_interval", "floor",
			},
			"",
		},
		"an unknown flag": {
			[]string{"server", "--bootstrap-expect", "three", "--flour", "3", "--config", file},
			[]string{`--bootstrap-expect "three"`, "unknown flag: --flour"},
			"EVAL_GC",
		},
	} {
		var out, errOut strings.Builder
		if code := run(t.Context(), c.args, &out, &errOut); code != cli.ExitError {
			t.Errorf("%s: exit code %d", name, code)
		}
		for _, want := range c.want {
			if strings.Count(errOut.String(), want) != 1 {
				t.Errorf("%s: want %q exactly once in\n%s", name, want, errOut.String())
			}
		}
		if c.not != "" && strings.Contains(errOut.String(), c.not) {
			t.Errorf("%s: unexpected %q in\n%s", name, c.not, errOut.String())
		}
	}
}

// TestWrongArguments checks that errors for common mistakes show the correct usage.
func TestWrongArguments(t *testing.T) {
	for line, want := range map[string]string{
		"job run": "rxvision: accepts 1 arg(s), received 0; usage: rxvision job run FILE",
		"infer":   "usage: rxvision infer MODEL [IMAGE|FOLDER...]",
		"job stat": `rxvision: unknown command "stat" for "rxvision job": use one of delete-history, download, ` +
			`explain, forward, logs, retry, run, runs, shell, ssh-proxy, ssh-setup, status, stop, stop-pending, ` +
			`update, wait, what-if`,
		"log":           `unknown command "log" for "rxvision": did you mean job or login or logout or logs?`,
		"node gpu off":  `unknown command "off" for "rxvision node gpu"`,
		"serve a b":     "usage: rxvision serve [FILE.onnx|DIR|hf://ORG/MODEL]",
		"model alias x": "usage: rxvision model alias",
	} {
		if code, _, errOut := rx(t, strings.Fields(line)...); code != cli.ExitError || !strings.Contains(errOut, want) {
			t.Errorf("%s: code %d, %s", line, code, errOut)
		}
	}
	if code, out, errOut := rx(t, "job"); code != cli.ExitOK || !strings.Contains(out, "what-if") {
		t.Errorf("group without a subcommand: code %d, %s%s", code, out, errOut)
	}
}

func TestConfigLabeledBlocks(t *testing.T) {
	first := writeConfig(t, "a.hcl", "host_volume \"a\" {\npath = \"/a\"\nread_only = true\n}")
	second := writeConfig(t, "b.hcl", `host_volume "b" { path = "/b" }`)
	cmd := newAgent()
	if err := cmd.ParseFlags([]string{"--config", first, "--config", second}); err != nil {
		t.Fatal(err)
	}
	if err := settings.LoadConfig(cmd); err != nil {
		t.Fatal(err)
	}
	got, _ := cmd.Flags().GetStringArray("host-volume")
	if strings.Join(got, " ") != "b,path=/b a,path=/a,read_only=true" {
		t.Errorf("got %q", got)
	}
}
