package worker

import (
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/onnxfile"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// askDense sends a row of 32 equal values to a model from onnxtest.Dense, and returns the first value of its answer.
func askDense(t *testing.T, w *testWorker, value string) string {
	_, _, body := send(t, w.Client, http.MethodPost, "/v2/models/m/infer",
		`{"inputs":[{"name":"x","datatype":"FP32","shape":[1,32],"data":[`+strings.Repeat(value+",", 31)+value+`]}]}`)
	_, data, _ := strings.Cut(body, `"data":[`)
	first, _, _ := strings.Cut(data, ",")
	return strings.TrimSuffix(first, ".0")
}

func TestPreparedModel(t *testing.T) {
	path := onnxtest.Dense(32, 0.25).Write(t)
	for name, damaged := range map[string]bool{"is mapped": false, "gives way to the original if damaged": true} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			rxtest.Must(t, Prepare(t.Context(), Model{Name: "m", Path: path}, onnxtest.Library(t), dir))
			if damaged {
				rxtest.Must(t, os.Truncate(filepath.Join(dir, onnxfile.PreparedGraph), 0))
			}
			w := start(t, path, func(c *Config) { c.Prepared = map[string]string{"m/3": dir} })

			if got := askDense(t, w, "2"); got != "16" {
				t.Errorf("got %q, want 16", got)
			}
			mappings, err := os.ReadFile("/proc/self/maps")
			rxtest.Must(t, err)
			if mapped := strings.Contains(string(mappings), dir); mapped == damaged {
				t.Errorf("the prepared weights are mapped: %v", mapped)
			}
			_, header, _ := send(t, w.Client, http.MethodGet, "/v2/health/ready", "")
			if reported := header.Get(route.HeaderBadPrepared) != ""; reported != damaged {
				t.Errorf("the damage is reported: %v", reported)
			}
		})
	}
}

func TestPrepareVerifies(t *testing.T) {
	for export, want := range map[string]string{"torch": "", "random": "is random", "categories": "no valid input"} {
		source := Model{Name: "m", Path: filepath.Join(onnxtest.Export(t, export), defaultFile)}
		err := Prepare(t.Context(), source, onnxtest.Library(t), t.TempDir())
		if want == "" {
			rxtest.Must(t, err)
		} else if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want an error with %q", export, err, want)
		}
	}
}

func TestModelCanKeepSubnormals(t *testing.T) {
	path := onnxtest.Dense(32, 0x1p-130).Write(t)
	for text, flushes := range map[string]bool{
		"": runtime.GOARCH == "amd64",
		`parameters { key: "flush_subnormals" value { string_value: "false" } }`: false,
	} {
		config, err := modelconfig.ParseText([]byte(text))
		rxtest.Must(t, err)
		w := start(t, path, func(c *Config) { c.Models[0].Config = config })
		want := map[bool]string{true: "0", false: "1"}[flushes]
		if got := askDense(t, w, "4.2535296e37"); got != want {
			t.Errorf("with %q: got %q, want %s", text, got, want)
		}
	}
}

func TestIdleWorker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRepository(new(Config), testLog(t), new(collector), open)
		s := loading(Model{Name: "m"})
		s.model.Store(new(model))
		r.put(s, true)
		defer r.restWhenIdle(t.Context())()
		expect := func(when string, after time.Duration, want bool) {
			time.Sleep(after)
			synctest.Wait()
			header := http.Header{}
			r.addHints(header)
			if got := header.Get(route.HeaderIdle) != ""; got != want {
				t.Errorf("%s: idle is %v, want %v", when, got, want)
			}
		}

		expect("after loading", idleAfter, true)
		_, m, err := r.find("m", "")
		rxtest.Must(t, err)
		expect("as a request arrives", 0, false)
		expect("while it runs", time.Minute, false)
		m.life.RUnlock()
		expect("after it", 2*idleAfter, true)
	})
}
