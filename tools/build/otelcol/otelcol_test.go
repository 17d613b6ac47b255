package main

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"reflect"
	"strings"
	"testing"
	"time"

	"go.opentelemetry.io/collector/consumer/consumererror"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/plog"
)

func TestExtract(t *testing.T) {
	type fields = map[string]any
	var many strings.Builder
	for i := range maxFields + 1 {
		fmt.Fprintf(&many, " k%d=v", i)
	}
	for _, c := range []struct {
		line    string
		message string // "" means the whole line
		want    fields
	}{
		{"loss=0.5 after ten steps", "", fields{}},
		{"loss=0.5 note=", "", fields{"loss": "0.5", "note": ""}},
		{"ERROR:root:loss is NaN", "", fields{"level": "error"}},
		{`{"msg":"ERROR count is 0"}`, "ERROR count is 0", fields{}},
		{`msg="unterminated`, "", fields{}},
		{`{"msg":"cut`, "", fields{}},
		{`{"levelname":"CRITICAL","message":"m"}`, "m", fields{"level": "error", "levelname": "CRITICAL"}},
		{`{"level":30,"":"a","job":"train"}`, "", fields{"line_level": "30", "line_": "a"}},
		{`{"msg":"m","node.name":"a","node":{"name":"a"}}`, "m", fields{"line_node_name": "a"}},
		{`{"a":{"b":{"c":{"d":{"e":1}}}},"e":[1]}`, "", fields{"a_b_c_d": `{"e":1}`, "e": "[1]"}},
		{"msg=m" + many.String(), "", fields{}},
		{`{"msg":"m","level":"warn","a":"` + strings.Repeat("x", maxFieldBytes) + `"}`, "", fields{"level": "warn"}},
		{`{"msg":"m","` + strings.Repeat("x", maxNameBytes+1) + `":1}`, "", fields{}},
	} {
		source := pcommon.NewMap()
		source.PutStr("job", "train")
		source.PutStr("node_name", "gpu-1")
		record := plog.NewLogRecord()
		record.Body().SetStr(c.line)
		extract(record, source)
		if c.message == "" {
			c.message = c.line
		}
		message := record.Body().Str()
		if got := record.Attributes().AsRaw(); message != c.message || !reflect.DeepEqual(got, c.want) {
			t.Errorf("%.80s: got %.80q with %v, want %.80q with %v", c.line, message, got, c.message, c.want)
		}
	}
}

func TestTimeOfRecord(t *testing.T) {
	const line = `{"time":"1970-01-01T00:00:03Z"}`
	for _, c := range []struct {
		line       string
		read, want time.Duration
	}{{line, time.Second, time.Second}, {line, 0, 3 * time.Second}, {"text", 0, 2 * time.Second}} {
		record := plog.NewLogRecord()
		record.Body().SetStr(c.line)
		record.SetTimestamp(pcommon.Timestamp(c.read))
		record.SetObservedTimestamp(pcommon.Timestamp(2 * time.Second))
		extract(record, pcommon.NewMap())
		if got := time.Duration(record.Timestamp()); got != c.want {
			t.Errorf("%s read at %v has the time %v, want %v", c.line, c.read, got, c.want)
		}
	}
}

func TestOnlyBadBatchesAreDiscarded(t *testing.T) {
	for status, want := range map[int]string{
		204: "sent", 400: "discarded", 413: "discarded",
		302: "retried", 401: "retried", 404: "retried", 429: "retried", 500: "retried",
	} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPost {
				w.Header().Set("Location", "/login")
				w.WriteHeader(status)
			}
		}))
		s := store{storeConfig: &storeConfig{Protocol: "otlp"}, client: server.Client()}
		s.Client.Endpoint = server.URL
		got := "sent"
		if err := s.push(t.Context(), plog.NewLogs()); consumererror.IsPermanent(err) {
			got = "discarded"
		} else if err != nil {
			got = "retried"
		}
		if got != want {
			t.Errorf("after status %d the batch is %s, want %s", status, got, want)
		}
		server.Close()
	}
}
