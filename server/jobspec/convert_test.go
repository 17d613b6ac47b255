package jobspec

import (
	"os"
	"strings"
	"testing"
)

// TestDerivedValues checks the values that FromAPI derives from other settings.
func TestDerivedValues(t *testing.T) {
	j, _, err := FromAPI(mustParse(t, `job "j" {
  region = "global"
  update { canary = 1 }
  group "g" {
    update { canary = 0 }
    ephemeral_disk { size = 200 }
    scaling {
      min = 2
      max = 3
    }
    dynamic "task" {
      for_each = ["a", "b", "c", "d"]
      labels   = [task.value]
      content {
        driver = "exec"
        config { command = "true" }
      }
    }
  }
}`), Options{Drivers: Drivers(), Region: "eu"})
	if err != nil {
		t.Fatal(err)
	}
	if j.Region != "eu" {
		t.Errorf("got region %q, want the local one", j.Region)
	}
	g := j.TaskGroups[0]
	if g.Update.Canary != 0 {
		t.Errorf("got %d canaries, want the group's 0 to override the job's value", g.Update.Canary)
	}
	if g.Count != 2 {
		t.Errorf("got count %d, want the scaling minimum", g.Count)
	}
	if g.EphemeralDisk.SizeMB != 600 {
		t.Errorf("got %d MB of disk, want 200 plus 400 for logs", g.EphemeralDisk.SizeMB)
	}
}

// TestDoubtfulSettings checks the warnings for questionable settings that Nomad accepts. The jobs are in testdata.
func TestDoubtfulSettings(t *testing.T) {
	for file, wanted := range map[string][]string{
		"children":    {`"0 0 31 2 *" never matches any time`},
		"config":      {"ephemeral_disk.size: was raised from 200"},
		"constraints": {`unknown attribute "${atr.kernel.name}"`, `"meta.rack" is a literal`, "counts as true"},
		"devices":     {`unknown attribute "${device.atr.memory}"`},
		"disconnect":  {"max_client_disconnect: has no effect beside a disconnect block"},
		"lifecycle":   {"has no main task", "a poststop task runs once"},
		"names":       {`"[x" is not a valid glob pattern`},
		"policies":    {"disables deployments", "restart.interval: was raised from 1s"},
		"preferences": {"is already used by another spread block"},
	} {
		src, err := os.ReadFile("testdata/" + file + ".bad.hcl")
		if err != nil {
			t.Fatal(err)
		}
		c := &checker{options: options}
		c.job(mustParse(t, string(src)))
		for _, want := range wanted {
			if got := strings.Join(c.warnings, "\n"); !strings.Contains(got, want) {
				t.Errorf("%s: no warning contains %q:\n%s", file, want, got)
			}
		}
	}
}
