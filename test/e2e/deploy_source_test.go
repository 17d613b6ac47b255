package e2e

import (
	"net/http"
	"os"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// priceServer answers each request with the number in its weights and its last argument.
const priceServer = `import http.server, sys
answer = f"{int(open('price.bin').read())} {sys.argv[2]}".encode()

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.send_header("Content-Length", len(answer))
        self.end_headers()
        self.wfile.write(answer)
    do_GET = do_POST

http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
`

func TestDeployCommandAndRun(t *testing.T) {
	rxtest.Require(t, rxtest.Integration, rxtest.Programs("python3", "curl"))
	t.Parallel()
	p := newPlatform(t)
	p.start()
	model, err := os.ReadFile(rxtest.Path("examples/fashion/fashion.onnx"))
	rxtest.Must(t, err)
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http(), "RXVISION_GATEWAY=" + p.gateway()},
		"app/server.py", priceServer, "app/price.bin", "1", "app/.gitignore", "*.bin", "app/.env", "secret",
		"request.json", "{}", "data/fashion.onnx", string(model))

	const command = " --trial /price=request.json -- python3 server.py {port}"
	answers := func(want string) {
		t.Helper()
		p.await("the answer is "+want, func() bool {
			_, got, _ := send(http.MethodGet, p.gateway()+"/v1/models/price/http/price", nil, nil)
			return got == want
		})
	}
	first := f.run(0, "model deploy price app"+command, "euro")
	first.has(t, "left out: .env", "Started: ", "serves version 1")
	f.with("sh").run(0, "-c", first.find(t, `curl .*`)).has(t, "1 euro")
	f.run(0, "model show price").has(t, "python3 server.py", "price.bin")
	f.run(1, "model deploy price app").has(t, "the command is missing", "-- python3 server.py")

	// The second version comes from a run.
	f.run(0, "run --name train --dir app --data in=data -- sh -c",
		"mkdir out && cp server.py in/fashion.onnx out && echo 2 >out/price.bin")
	f.run(0, "model deploy price job/train/out"+command, "dollars").has(t, "serves version 2")
	answers("2 dollars")

	f.write("app/price.bin", "broken")
	f.run(1, "model deploy price app"+command, "yen").has(t, "stderr | ValueError", "back at version 2")
	answers("2 dollars")
	f.run(0, "model rollback price production")
	answers("1 euro")

	f.run(1, "model deploy shop job/train/fashion.onnx").has(t, "has no file", "out/fashion.onnx")
	f.run(0, small+"--dir app --name empty -- touch notes.txt")
	f.run(1, "model deploy shop job/empty/fashion.onnx").has(t, "no other weights", "rxvision job logs empty")
	f.run(0, "model deploy shop job/train/out/fashion.onnx").has(t, "serves version 1")
	p.rxvision(0, "infer", "shop", "examples/fashion/images/0000-9.png").has(t, "Ankle boot")
	f.run(0, "model show shop").has(t, "train version 0", "job/train@", "in=folder/")
}

func TestDeployPrivatePackages(t *testing.T) {
	rxtest.Require(t, rxtest.Integration, rxtest.Programs("python3", rxtest.Path("out/clients/bin/uv")))
	t.Parallel()
	index := newPackageIndex(t)
	p := newPlatform(t)
	p.env = append(p.env, "PATH="+rxtest.Path("out/clients/bin")+":/usr/bin:/bin:/usr/sbin:/sbin")
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http()},
		"app/server.py", "import tiny\n"+priceServer, "app/price.bin", "1",
		"app/wheels/tiny-2-py3-none-any.whl", string(tinyWheel(2)),
		"app/requirements.txt", "--no-index\n--find-links wheels\ntiny")
	const command = "-- python3 server.py {port} euro"

	// Only a replica has the lock among its files, so the first version is packaged but cannot start.
	const setup = "test ! -e pylock.rxvision.toml"
	f.run(1, "model deploy price app --setup", setup, "--", "python3", "server.py").
		has(t, "stderr | The command of --setup has ended")

	// New settings must not wait for that version.
	f.run(0, "model deploy price app --memory 600 "+command).has(t, "serves version 2")

	f.write("app/requirements.txt", "--index-url "+index.url+"\ntiny")
	f.run(0, "model deploy price app "+command).has(t, "serves version 3")
}
