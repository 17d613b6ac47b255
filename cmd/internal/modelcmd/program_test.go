package modelcmd

import (
	"strings"
	"testing"
)

func TestAddressWarning(t *testing.T) {
	for command, warns := range map[string]bool{
		"uvicorn app:api --port 8000":                  true,
		"gunicorn -b :8000 app:api":                    true,
		"uvicorn app:api --host 0.0.0.0 --port {port}": true,
		"serve --port {port} --redis localhost:6379":   false,
		"python server.py --allow 10.0.0.0/8":          false,
	} {
		if got := addressWarning(strings.Fields(command)); (got != "") != warns {
			t.Errorf("%s: got %q, want a warning: %t", command, got, warns)
		}
	}
}
