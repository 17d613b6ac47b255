package e2e

import (
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestOpenAPIDescribesTheServers lets schemathesis send valid and generated requests to a server and a gateway, and
// compare the responses with docs/reference/openapi.json.
func TestOpenAPIDescribesTheServers(t *testing.T) {
	python := rxtest.Path("out/tools/checks/bin/python")
	rxtest.Require(t, rxtest.Integration, rxtest.Programs(python))
	t.Parallel()
	p := newPlatform(t)
	p.start()
	p.rxvision(0, "model", "deploy", "shop", "examples/fashion/fashion.onnx")

	script := rxtest.Path("test/e2e/testdata/openapi.py")
	newFolder(t, nil).with(python).run(0, "-B", script, root, p.http(), p.gateway())
}
