package jobgen

import (
	"net/url"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestSettings(t *testing.T) {
	for query, want := range map[string]string{
		"":                 "memory = 768",
		"gpu=0.5":          `device "nvidia/gpu-milli" { count = 500 }`,
		"gpu=2":            `device "nvidia/gpu" { count = 2 }`,
		"gpu=1":            "memory = 2816",
		"memory=300":       "memory = 300",
		"replicas=3":       "count = 3",
		"replicas=0:10":    "min = 0\n      max = 10",
		"alias=champion":   `model = "m@champion"`,
		"gpu=1.5":          "use a share of one GPU",
		"gpu=NaN":          "use a share of one GPU",
		"gpu=-1":           "use a share of one GPU",
		"replicas=0":       "a range such as 0:10",
		"replicas=3:2":     "a range such as 0:10",
		"memory=2G":        "use a number of MiB",
		"alias=a%22%7B$(x": `alias "a\"{$(x": `,
	} {
		t.Run(query, func(t *testing.T) {
			values, err := url.ParseQuery(query)
			rxtest.Must(t, err)
			d := NewDeployment("default", "m")
			if err := d.Set(values); err != nil {
				if !strings.Contains(err.Error(), want) {
					t.Errorf("got the error %q, want %q", err, want)
				}
				return
			}
			version := &cluster.ModelVersion{Properties: map[string]string{modelconfig.MemoryProperty: "200"}}
			d.MakeRoom(version)
			if got := d.HCL(true); !strings.Contains(got, want) {
				t.Errorf("missing %q in:\n%s", want, got)
			}

			again := NewDeployment("default", "m")
			rxtest.Must(t, again.Set(d.Settings()))
			again.MakeRoom(version)
			if again != d {
				t.Errorf("the stored settings yield %+v, want %+v", again, d)
			}
		})
	}
}

func TestUnchanged(t *testing.T) {
	d := NewDeployment("default", "m")
	if !Unchanged(d.HCL(true)) {
		t.Error("a managed job counts as edited")
	}
	if Unchanged(strings.Replace(d.HCL(true), "cpu    = 200", "cpu    = 900", 1)) {
		t.Error("an edited job counts as unchanged")
	}
	if printed := d.HCL(false); Unchanged(printed) || strings.Contains(printed, MetaDeploy) {
		t.Errorf("a printed job counts as managed:\n%s", printed)
	}
}
