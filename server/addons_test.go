package server_test

import (
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/internal/addon"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/api"
)

func TestMonitoringAddon(t *testing.T) {
	ctx := t.Context()
	s := start(t, t.TempDir())
	c, err := client.New(s.URL, "", nil)
	rxtest.Must(t, err)

	t.Run("charts follow the job", func(t *testing.T) {
		wantHistory := func(after string, want bool) {
			var session api.Session
			rxtest.Must(t, c.Call(ctx, http.MethodGet, []string{"console", "session"}, nil, nil, &session))
			if session.History != want {
				t.Errorf("after %s, History is %t", after, session.History)
			}
		}
		job, err := c.ParseJob(ctx, `job "monitoring" {
			task "monitoring" {
				driver = "exec"
				config { command = "true" }
			}
		}`, "")
		rxtest.Must(t, err)

		for _, name := range []string{"tenant", addon.Namespace} {
			rxtest.Must(t, c.Call(ctx, http.MethodPut, []string{"namespace", name}, nil, map[string]string{"Name": name}, nil))
			job.Namespace = &name
			_, err = c.InNamespace(name).RegisterJob(ctx, job, nil)
			rxtest.Must(t, err)
			wantHistory("a start in "+name, name == addon.Namespace)
		}
		_, err = c.InNamespace(addon.Namespace).StopJob(ctx, "monitoring", false)
		rxtest.Must(t, err)
		wantHistory("the stop", false)
	})

	t.Run("a listed target answers", func(t *testing.T) {
		var targets []api.ScrapeTarget
		rxtest.Must(t, c.Call(ctx, http.MethodGet, []string{"operator", "metrics", "targets"}, nil, nil, &targets))
		labels := targets[0].Labels
		res, err := http.Get(s.URL + labels["__metrics_path__"] + "?server_id=" + labels["__param_server_id"])
		rxtest.Must(t, err)
		defer res.Body.Close()
		if text, err := io.ReadAll(res.Body); !strings.Contains(string(text), "\nrxvision_raft_leader ") {
			t.Errorf("got %.200q, %v; want the server's metrics", text, err)
		}
	})
}
