package worker

import (
	"net/http"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/inference/route"
)

func TestDecoderShortage(t *testing.T) {
	const ms = time.Millisecond
	for name, tc := range map[string]struct {
		every, waited, total time.Duration
		want                 int // warnings
	}{
		"decoders are the limit": {10 * ms, 80 * ms, 100 * ms, 1},
		"the model is the limit": {10 * ms, 80 * ms, 500 * ms, 0},
		"short bursts":           {200 * ms, 80 * ms, 100 * ms, 0},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRepository(new(Config), testLog(t), new(collector), open)
			start := time.Now()
			warnings := 0
			for at := time.Duration(0); at < 5*time.Minute; at += tc.every {
				if r.shortage.observe(start.Add(at), tc.waited, tc.total) {
					warnings++
				}
			}
			if warnings != tc.want {
				t.Errorf("got %d warnings, want %d", warnings, tc.want)
			}

			hints := http.Header{}
			r.addHints(hints)
			if told := hints.Get(route.HeaderDecodersBusy) != ""; told != (tc.want > 0) {
				t.Errorf("the agent learns of a shortage: %v", told)
			}
			if r.shortage.active(start.Add(time.Hour)) {
				t.Error("the report does not end")
			}
		})
	}
}
