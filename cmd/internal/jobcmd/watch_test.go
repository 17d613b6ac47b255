package jobcmd

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestModelUpdateWhileAReplicaWaits(t *testing.T) {
	for name, c := range map[string]struct {
		fairShare bool
		replica   string
		changed   int
		succeeds  bool
	}{
		"another replica runs":      {true, "running", 7, true},
		"the new size fits nowhere": {true, "running", 6, false},
		"no replica runs":           {true, "lost", 7, false},
		"without the policy":        {false, "running", 7, false},
	} {
		t.Run(name, func(t *testing.T) {
			answers := map[string]string{
				"/v1/evaluation/e": `{"Status": "complete", "JobID": "m", "DeploymentID": "d", "ModifyIndex": 7,
					"FailedTGAllocs": {"serve": {"NodesEvaluated": 1, "QuotaExhausted": ["no GPU"]}}}`,
				"/v1/deployment/d":      `{"Status": "successful"}`,
				"/v1/queue":             fmt.Sprintf(`{"FairShare": %t}`, c.fairShare),
				"/v1/job/m/allocations": fmt.Sprintf(`[{"ClientStatus": %q, "ModifyIndex": %d}]`, c.replica, c.changed),
			}
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				_, _ = io.WriteString(w, answers[r.URL.Path])
			}))
			defer server.Close()
			api, err := client.New(server.URL, "", server.Client())
			rxtest.Must(t, err)

			var out strings.Builder
			err = WatchModelUpdate(t.Context(), api, "m", "e", explain.NewFailureLog(&out))
			if (err == nil) != c.succeeds {
				t.Errorf("got the error %v, want success: %t", err, c.succeeds)
			}
			if want := "1 not placed: quota: no GPU"; !strings.Contains(out.String(), want) {
				t.Errorf("got %q, want it to contain %q", out.String(), want)
			}
		})
	}
}
