package addoncmd

import (
	"reflect"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/addon"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestJobs(t *testing.T) {
	for _, a := range []addon.Addon{addon.MLflow, addon.Monitoring} {
		t.Run(a.Name, func(t *testing.T) {
			job, err := parseJob(t.Context(), a, nil)
			rxtest.Must(t, err)
			group := job.TaskGroups[0]
			got := [3]string{*job.Namespace, *job.ID, group.Tasks[0].Name}
			if want := [3]string{addon.Namespace, a.Name, a.Name}; got != want {
				t.Errorf("the task is %v, but the servers connect to %v", got, want)
			}
			if n := group.Networks[0]; n.Mode != "bridge" || n.HasPorts() {
				t.Errorf("tenants can reach the network %+v", n)
			}

			again, err := parseJob(t.Context(), a, []string{"memory=1024", "node_pool=default"})
			rxtest.Must(t, err)
			if !reflect.DeepEqual(job, again) {
				t.Error("a second start changes the job, and so restarts it")
			}
		})
	}
}

func TestWebhook(t *testing.T) {
	got, err := receiversFor("-", strings.NewReader("https://example.com/?key=\"1\"\n"))
	rxtest.Must(t, err)
	if want := `{"url":"https://example.com/?key=\"1\""}`; strings.Count(got, want) != 2 {
		t.Errorf("got %s, want two receivers with %s", got, want)
	}

	for _, webhook := range []string{
		"-", "example.com/SECRET", "ftp://example.com/SECRET", "http://localhost/SECRET", "http://[::1]:80/SECRET",
		"http://example.com/SECRET\nroute: {}", "http://example.com/" + strings.Repeat("SECRET", maxWebhook),
	} {
		if _, err := receiversFor(webhook, strings.NewReader("")); err == nil || strings.Contains(err.Error(), "SECRET") {
			t.Errorf("%.40q: got %v, want an error without the URL", webhook, err)
		}
	}
}
