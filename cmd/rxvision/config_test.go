package main

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli"
)

// testDaemon returns a command with one flag of each type.
func testDaemon() *cobra.Command {
	cmd := &cobra.Command{Use: "daemon", RunE: func(*cobra.Command, []string) error { return nil }}
	f := cmd.Flags()
	f.String("data-dir", "here", "")
	f.Int("bootstrap-expect", 0, "")
	f.StringSlice("retry-join", []string{"default:1"}, "")
	f.Bool("acl", true, "")
	f.Duration("gc-eval-threshold", 0, "")
	f.String("tls-cert", "", "")
	f.String("log-level", "info", "")
	addConfig(cmd, func() error { return nil }, "log-level")
	return cmd
}

func writeConfig(t *testing.T, name, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestConfigOrder(t *testing.T) {
	file := writeConfig(t, "server.hcl", `
data_dir = "/srv"
bootstrap_expect = 3
retry_join = ["a:1", "b:2"]
acl = false
gc { eval_threshold = "2h" }
tls {
  cert = "file.pem"
}
`)
	later := writeConfig(t, "later.hcl", `bootstrap_expect = 5`)
	t.Setenv("RXVISION_DATA_DIR", "/env")
	cmd := testDaemon()
	if err := cmd.ParseFlags([]string{"--config", file, "--config", later, "--tls-cert", "flag.pem"}); err != nil {
		t.Fatal(err)
	}
	if err := cli.FlagsFromEnv(cmd); err != nil {
		t.Fatal(err)
	}
	if err := loadConfig(cmd); err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]string{
		"data-dir": "/env", "bootstrap-expect": "5", "retry-join": "[a:1,b:2]", "acl": "false",
		"gc-eval-threshold": "2h0m0s", "tls-cert": "flag.pem", "log-level": "info",
	} {
		if got := cmd.Flags().Lookup(name).Value.String(); got != want {
			t.Errorf("%s is %s, want %s", name, got, want)
		}
	}
}

func TestConfigReportsAllErrors(t *testing.T) {
	file := writeConfig(t, "bad.hcl", `
bootstrap_expekt = 3
bootstrap_expect = "three"
acl = "perhaps"
retry_join = [["nested"]]
data_dir = null
config = "self.hcl"
tls "label" { cert = "x" }
gc { eval_threshold = 5 }
log_level = unknown_variable
tls_cert = [for a in ["x"] : a]
`)
	broken := writeConfig(t, "broken.hcl", `data_dir = `)
	empty := t.TempDir()
	cmd := testDaemon()
	if err := cmd.ParseFlags(
		[]string{"--config", file, "--config", broken, "--config", empty, "--config", "/nowhere"},
	); err != nil {
		t.Fatal(err)
	}
	err := loadConfig(cmd)
	if err == nil {
		t.Fatal("invalid files were accepted")
	}
	for _, want := range []string{
		`bad.hcl:2,1-17: unknown setting "bootstrap_expekt"; did you mean "bootstrap_expect"?`,
		`bad.hcl:3,1-17: bootstrap_expect: invalid value "three"`,
		`bad.hcl:4,1-4: acl: invalid value "perhaps"`,
		`bad.hcl:5,1-11: retry_join: a tuple is not allowed here`,
		`bad.hcl:6,1-9: data_dir: missing value`,
		`bad.hcl:7,1-7: unknown setting "config"`,
		`block "tls" takes no label`,
		`gc_eval_threshold: invalid value "5"`,
		`bad.hcl:10,13-29: Variables not allowed`,
		`bad.hcl:11,1-9: tls_cert: "for" expressions are not supported`,
		`broken.hcl:1`,
		"the directory contains no *.hcl files",
		"/nowhere",
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("missing error: %s", want)
		}
	}
	if t.Failed() {
		t.Log(err)
	}
}

func TestReload(t *testing.T) {
	file := writeConfig(t, "server.hcl", "log_level = \"info\"\ndata_dir = \"/a\"\n")
	cmd := testDaemon()
	if err := cmd.ParseFlags([]string{"--config", file, "--acl=false"}); err != nil {
		t.Fatal(err)
	}
	if err := loadConfig(cmd); err != nil {
		t.Fatal(err)
	}
	applied := map[string]string{}
	r := &reloader{
		cmd: cmd, newCmd: testDaemon, log: slog.New(slog.NewTextHandler(t.Output(), nil)),
		apply: func(name, value string) error {
			applied[name] = value
			return nil
		},
	}
	rewrite := func(text string) {
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	rewrite("log_level = \"debug\"\nnonsense = 1\n")
	if err := r.once(); err == nil || len(applied) > 0 {
		t.Fatalf("invalid file: got error %v and applied %v, want an error and no changes", err, applied)
	}
	rewrite("log_level = \"debug\"\ndata_dir = \"/b\"\nacl = true\n")
	if err := r.once(); err != nil {
		t.Fatal(err)
	}
	if len(applied) != 1 || applied["log-level"] != "debug" {
		t.Errorf("applied %v, want the log level only", applied)
	}
	for name, want := range map[string]string{"log-level": "debug", "data-dir": "/a", "acl": "false"} {
		if got := cmd.Flags().Lookup(name).Value.String(); got != want {
			t.Errorf("%s is %s after the reload, want %s", name, got, want)
		}
	}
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
			`explain, forward, logs, retry, run, status, stop, stop-pending, wait, what-if`,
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
	if err := loadConfig(cmd); err != nil {
		t.Fatal(err)
	}
	got, _ := cmd.Flags().GetStringArray("host-volume")
	if strings.Join(got, " ") != "b,path=/b a,path=/a,read_only=true" {
		t.Errorf("got %q", got)
	}
}
