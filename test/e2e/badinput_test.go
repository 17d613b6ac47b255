package e2e

import (
	"bytes"
	"compress/gzip"
	"compress/zlib"
	bits "encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// TestBadInput sends malformed and malicious input to one platform. Every request must fail with a short, clear
// message and leave the state unchanged.
func TestBadInput(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	rxtest.Nomad(t)
	p := newPlatform(t)
	p.start()
	p.serveFashion()
	for _, part := range []struct {
		name string
		run  func(*testing.T, *platform)
	}{
		{"jobs", badJobs},
		{"models", badModels},
		{"tensors", badTensors},
		{"images", badImages},
		{"API", badCalls},
		{"files", badFiles},
		{"snapshots", badSnapshots},
		{"slow", slowClients},
		{"commands", badCommands},
	} {
		t.Run(part.name, func(t *testing.T) {
			before := p.dumpState(t)
			part.run(t, p)
			if after := p.dumpState(t); after != before {
				t.Errorf("state changed from\n%s\nto\n%s", before, after)
			}
			classify(t, p)
		})
	}
	t.Run("registrations", func(t *testing.T) { concurrentRegistrations(t, p) })
	t.Run("control characters", func(t *testing.T) { jobWithControlCharacters(t, p) })
}

// dumpState returns the state that bad input must not change: jobs, models, indexes, and the model files on the
// server's disk.
func (p *platform) dumpState(t *testing.T) string {
	t.Helper()
	var b strings.Builder
	for _, path := range []string{"/v1/jobs", "/v1/models", "/v1/evaluations", "/v1/allocations", "/v1/deployments"} {
		resp, err := http.Get(p.http() + path)
		if err != nil {
			t.Fatal(err)
		}
		body, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if err != nil || resp.StatusCode != 200 {
			t.Fatalf("GET %s: %s %v", path, resp.Status, err)
		}
		fmt.Fprintf(&b, "%s index %s: %s\n", path, resp.Header.Get("X-Nomad-Index"), body)
	}
	err := filepath.WalkDir(filepath.Join(p.data, "server/blobs"), func(path string, d fs.DirEntry, err error) error {
		if err == nil && (d.Name() == "owner" || d.Name() == "history") { // the leader writes these in the background
			return fs.SkipDir
		}
		if err == nil && d.Type().IsRegular() {
			b.WriteString(path + "\n")
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return b.String()
}

// classify sends a valid request to check that the platform still works.
func classify(t *testing.T, p *platform) {
	t.Helper()
	code, text, err := send("POST", p.gateway()+"/v1/models/fashion/classify", nil, bytes.NewReader(sampleImage(t)))
	if err != nil || code != 200 {
		t.Errorf("classify: %d %s %v", code, text, err)
	}
}

func sampleImage(t *testing.T) []byte {
	t.Helper()
	b, err := os.ReadFile(filepath.Join(root, "examples/fashion/images/0000-9.png"))
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// checkMessage checks that a message is one short line, contains all the given substrings and leaks no implementation
// details.
func checkMessage(t *testing.T, what, text string, parts ...string) {
	t.Helper()
	text = strings.TrimSpace(text)
	if text == "" || len(text) > 500 || strings.Contains(text, "\n") {
		t.Errorf("%s: got %q, want one short line", what, text)
	}
	for _, detail := range []string{"goroutine", "runtime error", "json:", "rpc error", "/server/", "/agent/", "%!"} {
		if strings.Contains(text, detail) {
			t.Errorf("%s: message leaks implementation detail %q: %s", what, detail, text)
		}
	}
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%s: %q not found in: %s", what, part, text)
		}
	}
}

// errorMessage extracts the error message from a gateway response.
func errorMessage(t *testing.T, response string) string {
	t.Helper()
	var e struct{ Error string }
	if err := json.Unmarshal([]byte(response), &e); err != nil {
		t.Errorf("%v in %.300s", err, response)
	}
	return e.Error
}

func badJobs(t *testing.T, p *platform) {
	task := func(name, driver, config, resources string) string {
		return fmt.Sprintf("    task %q {\n      driver = %q\n      config {\n        %s\n      }\n      resources {\n   "+
			"     %s\n      }\n    }\n", name, driver, config, resources)
	}
	job := func(tasks ...string) string {
		return "job \"faults\" {\n  group \"web\" {\n" + strings.Join(tasks, "") + "  }\n}\n"
	}
	driver := task("x", "dockr", `image = "nginx"`, "cpu = 50")
	device := task("y", "raw_exec", `command = "/bin/true"`, `device "nvidia/gpuu" {}`)
	model := task("z", "onnx", `model = "nosuch"`, "cpu = 50")
	version := task("z", "onnx", `model = "fashion:99"`, "cpu = 50")
	for _, c := range []struct {
		name, source string
		wantErrors   []string
	}{
		{"three errors", job(driver, device, model), []string{
			`group.web.task.x.driver (line 4): unknown driver "dockr"; did you mean "docker"?; ` +
				`known: onnx, raw_exec, exec, docker, podman, java`,
			`group.web.task.y.resources.device.nvidia/gpuu (line 18): unknown device "nvidia/gpuu"; ` +
				`did you mean "nvidia/gpu"?`,
			"group.web.task.z.config.model (line 24): unknown model \"nosuch\": push it first with `rxvision model push " +
				"nosuch PATH`",
		}},
		{"driver", job(driver), []string{`group.web.task.x.driver (line 4): unknown driver "dockr"`}},
		{
			"device", job(device), []string{
				`group.web.task.y.resources.device.nvidia/gpuu (line 9): unknown device "nvidia/gpuu"`,
			},
		},
		{"model", job(model), []string{`group.web.task.z.config.model (line 6): unknown model "nosuch"`}},
		{"version", job(version), []string{`group.web.task.z.config.model (line 6): `, "99"}},
		{"invalid HCL", "job \"x\" {\n  group {\n", []string{"closing brace"}},
		{"no job", "hello\n", []string{":1,"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			file := write(t, "faults.nomad.hcl", c.source)
			r := p.command(binary, "job", "run", file)
			if r.code != 1 || len(c.wantErrors) == 3 && strings.Count(r.text, "* ") != 3 {
				t.Errorf("exit code %d:\n%s", r.code, r.text)
			}
			r.has(t, c.wantErrors...)
			if n := p.command(rxtest.Nomad(t), "job", "run", file); n.code != 1 {
				t.Errorf("nomad: exit code %d:\n%s", n.code, n.text)
			} else if strings.Contains(c.source, "web") { // for syntax errors, the nomad CLI prints its own message
				n.has(t, c.wantErrors...)
			}
		})
	}
	r := p.command(binary, "job", "run", filepath.Join(t.TempDir(), "nosuch.hcl"))
	if r.code != 1 {
		t.Errorf("got exit code %d, want 1", r.code)
	}
	checkMessage(t, "no file", r.text, "nosuch.hcl: no such file")
	for name, want := range map[string]string{
		"a b": "must not contain spaces", "a\n b": "must not contain spaces", "a\x00b": "null character",
		"a\x1b[31m b":             "must not contain spaces",
		strings.Repeat("a", 5000): "at most 512",
	} {
		body, err := json.Marshal(map[string]any{"Job": rawJob(name)})
		if err != nil {
			t.Fatal(err)
		}
		code, text, err := send("PUT", p.http()+"/v1/jobs", nil, bytes.NewReader(body))
		echoesControl := strings.Contains(text, name) && strings.ContainsAny(name, "\n\x00\x1b")
		rejected := err == nil && code == 500 && strings.Contains(text, want)
		if !rejected || echoesControl {
			t.Errorf("job %.20q: %d %q %v", name, code, text, err)
		}
	}
}

// rawJob returns a job with a count of zero.
func rawJob(id string) map[string]any {
	return map[string]any{
		"ID": id, "Name": id, "Type": "service", "Datacenters": []string{"*"},
		"TaskGroups": []any{map[string]any{"Name": "g", "Count": 0, "Tasks": []any{
			map[string]any{"Name": "t", "Driver": "raw_exec", "Config": map[string]any{"command": "/bin/true"}},
		}}},
	}
}

func badModels(t *testing.T, p *platform) {
	good, err := os.ReadFile(filepath.Join(root, "examples/fashion/fashion.onnx"))
	if err != nil {
		t.Fatal(err)
	}
	unknown := onnxtest.Identity(onnxtest.Float, []int64{1, 3})
	unknown.Nodes[0].Op = "FlyToTheMoon"
	newer := onnxtest.Identity(onnxtest.Float, []int64{1, 3})
	newer.Opset = 9999
	labels := onnxtest.Identity(onnxtest.Float, []int64{1}, [2]string{"rxvision.labels", `[""]`})
	for _, c := range []struct {
		name  string
		bytes []byte
		want  string
	}{
		{"text", []byte("hello, this is no model\n"), "not an ONNX model: byte 2 does not start a valid field"},
		{"picture", sampleImage(t), "not an ONNX model"},
		{"zeros", make([]byte, 1<<20), "not an ONNX model"},
		{"truncated", good[:len(good)/2], "truncated ONNX model"},
		{"last byte missing", good[:len(good)-1], "truncated ONNX model"},
		{"empty", nil, "the model file is empty"},
		{"unknown operator", unknown.Bytes(), "operator FlyToTheMoon: ONNX Runtime has no such operator"},
		{"newer", newer.Bytes(), "newer than ONNX Runtime"},
		{"metadata", labels.Bytes(), "rxvision.preprocess: required when other image keys are set"},
	} {
		file := filepath.Join(t.TempDir(), "bad.onnx")
		if err := os.WriteFile(file, c.bytes, 0o600); err != nil {
			t.Fatal(err)
		}
		r := p.command(binary, "model", "push", "bad", file)
		if r.code != 1 {
			t.Errorf("%s: got exit code %d, want 1", c.name, r.code)
		}
		checkMessage(t, c.name, r.text, "bad.onnx: ", c.want)
		rest, ok := strings.CutPrefix(strings.TrimSpace(r.text), "rxvision: push "+file+": ")
		if !ok || len(c.bytes) > 0 && strings.Contains(rest, "bad.onnx") {
			t.Errorf("%s: %s", c.name, r.text)
		}
	}
	for _, name := range []string{"", ".", "..", "a b", "a b/c", "../../etc", "a\nb", strings.Repeat("a", 200)} {
		r := p.command(binary, "model", "push", name, "examples/fashion/fashion.onnx")
		if r.code != 1 {
			t.Errorf("name %q: got exit code %d, want 1", name, r.code)
		}
		checkMessage(t, "name "+name, r.text, "invalid model name", "letters, digits")
	}
	for _, file := range []string{t.TempDir(), "/dev/zero", filepath.Join(t.TempDir(), "nosuch.onnx")} {
		r := p.command(binary, "model", "push", "bad", file)
		if r.code != 1 {
			t.Errorf("%s: got exit code %d, want 1", file, r.code)
		}
		checkMessage(t, file, r.text, file)
	}
	checkMessage(t, "show", p.rxvision(1, "model", "show", "bad").text, `model "bad" is not registered`)
}

// badTensors sends invalid tensors and malformed JSON to the gateway.
func badTensors(t *testing.T, p *platform) {
	const zeros = 784
	input := func(name, shape, datatype string, elements int) string {
		data := strings.TrimSuffix(strings.Repeat("0,", elements), ",")
		return fmt.Sprintf(`{"inputs":[{"name":%q,"shape":%s,"datatype":%q,"data":[%s]}]}`, name, shape, datatype, data)
	}
	shape := "[1,1,28,28]"
	good := input("images", shape, "FP32", zeros)
	head := `{"inputs":[{"name":"images","shape":[1,1,28,28],"datatype":"FP32","data":`
	check := func(name, path string, header map[string]string, body string, status int, parts ...string) {
		t.Helper()
		code, text, err := send("POST", p.gateway()+path, header, strings.NewReader(body))
		if err != nil || code != status {
			t.Errorf("%s: %d %.300s %v; want %d", name, code, text, err, status)
			return
		}
		checkMessage(t, name, errorMessage(t, text), parts...)
	}
	const infer = "/v2/models/fashion/infer"
	for _, c := range []struct {
		name, body string
		status     int
		want       string
	}{
		{"name", input("pictures", shape, "FP32", zeros), 400, `unknown input "pictures", the model has "images"`},
		{"shape", input("images", "[1,3,28,28]", "FP32", 3*zeros), 400, `expected shape [-1,1,28,28], got [1,3,28,28]`},
		{"rank", input("images", "[784]", "FP32", zeros), 400, `expected shape [-1,1,28,28], got [784]`},
		{"negative", input("images", "[-1,1,28,28]", "FP32", zeros), 400, `expected a non-negative integer`},
		{"huge shape", input("images", "[1099511627776,1099511627776,28,28]", "FP32", zeros), 400, `overflows`},
		{"type", input("images", shape, "INT64", zeros), 400, `expected datatype FP32, got INT64`},
		{"unknown type", input("images", shape, "FP99", zeros), 400, `unknown datatype "FP99"`},
		{"size", input("images", shape, "FP32", zeros-1), 400, `expected 784 elements, got`},
		{"larger", input("images", shape, "FP32", zeros+1), 400, `expected 784 elements, got 785`},
		{
			"twice", `{"inputs":[` + strings.Repeat(strings.TrimSuffix(strings.TrimPrefix(good, `{"inputs":[`), "]}")+",",
				1) + strings.TrimPrefix(good, `{"inputs":[`), 400, `input "images" is given twice`,
		},
		{
			"output", strings.TrimSuffix(good, "}") + `,"outputs":[{"name":"nosuch"}]}`, 400,
			`unknown output "nosuch", the model has "logits"`,
		},
		{"no inputs", `{"inputs":[]}`, 400, `input "images" is missing`},
		{"not an object", `[]`, 400, "a JSON object"},
		{"empty", ``, 400, "a JSON object"},
		{"not JSON", `hello`, 400, "a JSON object"},
		{"truncated", good[:200], 400, "images"},
		{"NaN", strings.Replace(good, "[0,", "[nan,", 1), 400, "expected a number"},
		{"text", strings.Replace(good, "[0,", `["a",`, 1), 400, "expected a number"},
		{"null character", "{\x00", 400, "at byte 1"},
		{"nested", `{"inputs":` + strings.Repeat("[", 1_000_000), 400, "a JSON object"},
		{"nested data", head + strings.Repeat("[", 1_000_000), 400, "expected a number"},
		{"huge array", head + "[" + strings.Repeat("0,", 10_000_000) + "0]}]}", 400, "expected 784 elements, got 10000001"},
		{"many inputs", `{"inputs":[` + strings.Repeat(good[11:len(good)-2]+",", 300) + "{}]}", 400, ""},
		{
			"many parameters", `{"parameters":{` + strings.Repeat(`"a":1,`, 1_000_000) + `"a":1},"inputs":[]}`, 400,
			"parameter",
		},
		{"long id", `{"id":"` + strings.Repeat("a", 10_000_000) + `","inputs":[]}`, 400, ""},
	} {
		check(c.name, infer, nil, c.body, c.status, c.want)
	}
	checkBinary := func(name string, size int64, data int, headerLength string, want string) {
		t.Helper()
		h := fmt.Sprintf(
			`{"inputs":[{"name":"images","shape":[1,1,28,28],"datatype":"FP32","parameters":{"binary_data_size":%d}}]}`, size)
		if headerLength == "" {
			headerLength = strconv.Itoa(len(h))
		}
		check("binary "+name, infer, map[string]string{"Inference-Header-Content-Length": headerLength},
			h+strings.Repeat("\x00", data), 400, want)
	}
	checkBinary("short", 3136, 3135, "", "binary_data_size is 3136, but only 3135 bytes remain in the body")
	checkBinary("long", 3136, 3137, "", "the body has 1 extra bytes")
	checkBinary("size", 3132, 3132, "", "expected 784 elements of 4 bytes, got 3132 bytes")
	checkBinary("negative", -1, 3136, "", "expected a number of bytes, got -1")
	checkBinary("huge", 1<<62, 3136, "", "binary_data_size is 4611686018427387904")
	checkBinary("header", 3136, 3136, "10", "at byte 10")
	checkBinary("long header", 3136, 3136, "1000000", "Inference-Header-Content-Length is 1000000, but the body has")
	checkBinary("not a number", 3136, 3136, "ten", `expected a number of bytes, got "ten"`)

	check("over the limit", infer, nil, strings.Repeat(" ", 64<<20+1), 413,
		"a body of 67108865 bytes exceeds the limit of 67108864: raise --max-body-bytes on the gateway")
	check("unknown content encoding", infer, map[string]string{"Content-Encoding": "br"}, good, 415, "Content-Encoding")
	check("not compressed", infer, map[string]string{"Content-Encoding": "gzip"}, good, 400, "cannot decompress the body")
	check("no model", "/v2/models/nosuch/infer", nil, good, 404, `unknown model "nosuch"`)
	check("no version", "/v2/models/fashion/versions/99/infer", nil, good, 404, `model "fashion" has no version "99"`)
	check("no alias", "/v2/models/fashion/versions/prod/infer", nil, good, 404, `no version or alias "prod"`)
	check("unknown route", "/v2/models/fashion/guess", nil, good, 404, "unknown endpoint POST /v2/models/fashion/guess;")
	check("long name", "/v2/models/"+strings.Repeat("a", 20_000)+"/infer", nil, good, 404, "unknown model")
	check("path", "/v2/models/..%2f..%2fetc%2fpasswd/infer", nil, good, 404,
		"unknown endpoint POST /v2/models/../../etc/passwd/infer;")
	code, text, err := send("GET", p.gateway()+infer, nil, nil)
	if err != nil || code != 405 || !strings.Contains(text, "expected method POST, got GET") {
		t.Errorf("GET infer: %d %s %v", code, text, err)
	}
	for _, base := range []string{p.gateway(), p.http()} {
		code, _, err = send("GET", base+"/v1/jobs", map[string]string{"X-Bomb": strings.Repeat("a", 1<<20)}, nil)
		disconnected := errors.Is(err, syscall.EPIPE) || errors.Is(err, syscall.ECONNRESET)
		rejected := err == nil && code == 431
		if !rejected && !disconnected {
			t.Errorf("1 MiB header: got status %d, error %v; want 431 or a closed connection", code, err)
		}
	}
	// A chunked body has no Content-Length, so it cannot be rejected up front.
	code, text, err = send("POST", p.gateway()+infer, nil, io.LimitReader(blanks{}, 64<<20+1))
	if err == nil && (code != 413 ||
		!strings.Contains(text, "exceeds the limit of 67108864 bytes: raise --max-body-bytes on the gateway")) {
		t.Errorf("oversized chunked body: got %d %s, want 413", code, text)
	}
	// Unregistered model names must never become metric labels.
	_, text, err = send("GET", p.gateway()+"/metrics", nil, nil)
	if err != nil || strings.Contains(text, `model="nosuch"`) || strings.Contains(text, "etc/passwd") {
		t.Errorf("metrics are unavailable or contain unknown model names (error: %v)", err)
	}
	p.rxvision(1, "infer", "fashion", "--tensors", write(t, "r.json", `{"inputs":[`)).has(t, "r.json", "at byte")
}

type blanks struct{}

func (blanks) Read(b []byte) (int, error) {
	for i := range b {
		b[i] = ' '
	}
	return len(b), nil
}

func badImages(t *testing.T, p *platform) {
	good := sampleImage(t)
	flipped := slices.Clone(good)
	flipped[len(flipped)/2] ^= 0x20
	for _, c := range []struct {
		name   string
		body   []byte
		query  string
		status int
		want   string
	}{
		{
			"100 megapixels", png(10_000, 10_000, 10_000), "", 413,
			"the image has 10000×10000 pixels (100.0 million), but the limit is 89.5 million",
		},
		{"100 megapixels claimed", png(10_000, 10_000, 0), "", 413, "100.0 million"},
		{"largest", png(1<<31-1, 1<<31-1, 0), "", 400, "cannot decode the PNG image"},
		{"no pixels", png(0, 0, 0), "", 400, "cannot decode the PNG image"},
		{"no data", png(28, 28, 0), "", 400, "cannot decode the PNG image"},
		{"truncated", good[:len(good)/2], "", 400, "cannot decode the PNG image"},
		{"one byte changed", flipped, "", 400, "cannot decode the PNG image"},
		{"text", []byte("hello"), "", 415, `AVIF, HEIC, GIF or BMP file, got data starting with "hello"`},
		{"empty", nil, "", 400, "the body is empty"},
		{"no classes", good, "?top_k=0", 400, `top_k is "0"; want a positive integer`},
		{"classes", good, "?top_k=-3", 400, "top_k"},
		{"not a number", good, "?top_k=many", 400, "top_k"},
		{"huge number", good, "?top_k=99999999999999999999", 400, "top_k"},
	} {
		code, text, err := send("POST", p.gateway()+"/v1/models/fashion/classify"+c.query, nil, bytes.NewReader(c.body))
		if err != nil || code != c.status {
			t.Errorf("%s: %d %s %v; want %d", c.name, code, text, err, c.status)
		}
		checkMessage(t, c.name, errorMessage(t, text), c.want)
	}
	r := p.command(binary, "infer", "fashion", "go.mod")
	if r.code != 1 {
		t.Errorf("got exit code %d, want 1", r.code)
	}
	checkMessage(t, "no image", r.text, "go.mod: expected a JPEG, PNG, WebP, TIFF, AVIF, HEIC, GIF or BMP file")
}

// png returns a PNG file whose header declares the given width and height. Its data has the given number of black rows.
func png(width, height uint32, rows int) []byte {
	b := []byte("\x89PNG\r\n\x1a\n")
	chunk := func(kind string, data []byte) {
		b = appendUint32(b, uint32(len(data)))
		at := len(b)
		b = append(append(b, kind...), data...)
		b = appendUint32(b, crc32.ChecksumIEEE(b[at:]))
	}
	head := append(appendUint32(appendUint32(nil, width), height), 8, 0, 0, 0, 0)
	chunk("IHDR", head)
	var compressed bytes.Buffer
	z := zlib.NewWriter(&compressed)
	row := make([]byte, int(width%(1<<20))+1)
	for range rows {
		_, _ = z.Write(row) // writing to a buffer cannot fail
	}
	_ = z.Close()
	chunk("IDAT", compressed.Bytes())
	chunk("IEND", nil)
	return b
}

func appendUint32(b []byte, v uint32) []byte { return bits.BigEndian.AppendUint32(b, v) }

// badCalls sends API requests with unknown paths, invalid parameters and invalid bodies.
func badCalls(t *testing.T, p *platform) {
	for _, c := range []struct {
		method, path, body string
		status             int
		want               string
	}{
		{"GET", "/v1/nosuch", "", 404, "no such route: GET /v1/nosuch"},
		{"GET", "/v1/nosuch" + strings.Repeat("a", 20_000), "", 404, "no such route"},
		{"PATCH", "/v1/jobs", "", 405, "Invalid method"},
		{"GET", "/v1/job/nosuch", "", 404, "job not found"},
		{"GET", "/v1/allocation/xx", "", 500, "UUID must be 36 characters"},
		{"GET", "/v1/jobs?index=x", "", 400, "Invalid index"},
		{"GET", "/v1/jobs?index=-1", "", 400, "Invalid index"},
		{"GET", "/v1/jobs?index=1&wait=soon", "", 400, "Invalid wait time"},
		{"GET", "/v1/jobs?per_page=-1", "", 400, "Expect a number"},
		{"GET", "/v1/jobs?stale=maybe", "", 400, "Expect `true` or `false`"},
		{"GET", "/v1/jobs?filter=" + url.QueryEscape(strings.Repeat("(", 1000)), "", 400, "filter"},
		{"GET", "/v1/jobs?region=mars", "", 500, "No path to region"},
		{"PUT", "/v1/jobs", "", 400, "body is empty"},
		{"PUT", "/v1/jobs", "hello", 400, "invalid JSON in request body"},
		{"PUT", "/v1/jobs", "null", 400, "Request body is empty"},
		{"PUT", "/v1/jobs", `{"Job":{"ID":5}}`, 400, "Job.ID is a JSON number; expected a string"},
		{"PUT", "/v1/jobs", `{"Job":{"ID":"x"}} more`, 400, "after top-level value"},
		{"PUT", "/v1/jobs", strings.Repeat("[", 2_000_000), 400, "nested more than 128 deep"},
		{
			"PUT", "/v1/jobs", `{"Job":{"TaskGroups":[` + strings.Repeat("{},", 1_000_000) + "{}]}}", 400,
			"more than 20000 objects",
		},
		{"PUT", "/v1/jobs", strings.Repeat(" ", 4<<20+1), 413, "over the limit of 4194304 bytes"},
		{"PUT", "/v1/jobs/parse", `{"JobHCL":"x = ` + strings.Repeat("(", 200_000) + `"}`, 400, "nested more than"},
		{"PUT", "/v1/models/a%2fb", "x", 400, "invalid model name"},
		{"PUT", "/v1/models/a%20b", "x", 400, "invalid model name"},
		{"PUT", "/v1/models/fashion/alias/p", `{"Version":99}`, 404, `model "fashion" has no version 99`},
		{"PUT", "/v1/models/fashion/alias/p", `{"Version":-1}`, 400, "expected a whole number"},
		{"GET", "/v1/models/fashion/versions/x", "", 400, "whole number"},
		{"GET", "/v1/artifacts/sha256:" + strings.Repeat("1", 64), "", 404, "no artifact"},
		{"GET", "/v1/artifacts/..", "", 400, "digest"},
		{"GET", "/v1/artifacts/sha256:..%2f..%2f..%2fraft%2flog.db", "", 400, "want 64 hex digits"},
		{"GET", "/v1/artifacts/..%2f..%2fserver-id", "", 400, "has no algorithm"},
	} {
		name := fmt.Sprintf("%s %.60s %.30s", c.method, c.path, c.body)
		req, err := http.NewRequest(c.method, p.http()+c.path, strings.NewReader(c.body))
		if err != nil {
			t.Fatal(err)
		}
		resp, err := http.DefaultTransport.RoundTrip(req) // do not follow redirects
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		text, err := io.ReadAll(resp.Body)
		resp.Body.Close()
		if err != nil || resp.StatusCode != c.status {
			t.Errorf("%s: %s %.300s %v; want %d", name, resp.Status, text, err, c.status)
		}
		checkMessage(t, name, string(bytes.ReplaceAll(text, []byte("\n"), []byte(" "))), c.want)
	}
}

// badFiles tries to escape an allocation directory by path traversal.
func badFiles(t *testing.T, p *platform) {
	var allocs []struct{ ID string }
	p.get("/v1/job/fashion/allocations", &allocs)
	secret := filepath.Join(p.data, "outside")
	if err := os.WriteFile(secret, []byte("secret outside"), 0o644); err != nil {
		t.Fatal(err)
	}
	var fromRoot []string
	for up := range 12 {
		fromRoot = append(fromRoot, strings.Repeat("../", up)+"outside",
			strings.Repeat("../", up)+strings.TrimPrefix(secret, "/"))
	}
	for _, path := range append(fromRoot, secret, "alloc/../../../outside", "serve/../../../../../outside", "\x00",
		"alloc/logs/\x00", strings.Repeat("a/", 3000), "/proc/self/environ") {
		for _, op := range []string{"cat", "ls", "stat", "readat", "stream"} {
			target := fmt.Sprintf("%s/v1/client/fs/%s/%s?offset=0&limit=100&path=%s", p.http(), op, allocs[0].ID,
				url.QueryEscape(path))
			code, text, err := send("GET", target, nil, nil)
			if op == "stream" && errors.Is(err, io.ErrUnexpectedEOF) && text != "" && strings.Trim(text, "{}") == "" {
				continue // the node refused after the first heartbeat, so the server could only abort the response
			}
			rejected := code == 404 || code == 400 || code == 403
			if err != nil || !rejected || strings.Contains(text, "secret") {
				t.Errorf("%s %.60q: %d %.200s %v", op, path, code, text, err)
			}
			checkMessage(t, op, strings.ReplaceAll(text, path, "PATH"))
		}
	}
	for query, want := range map[string]string{
		"task=nosuch&type=stdout":  `task "nosuch" is not part of the allocation`,
		"task=../../x&type=stdout": "is not part of the allocation",
		"task=serve&type=stdin":    "stdout/stderr", "task=serve&type=stdout&offset=x": "Expect a number",
		"task=serve&type=stdout&origin=middle": "origin",
	} {
		code, text, err := send("GET", p.http()+"/v1/client/fs/logs/"+allocs[0].ID+"?"+query, nil, nil)
		if err != nil || code != 400 && code != 404 {
			t.Errorf("logs %s: %d %s %v", query, code, text, err)
		}
		checkMessage(t, query, text, want)
	}
	p.nomad(1, "alloc", "fs", allocs[0].ID, "../../../../../../etc/passwd").has(t, "404")
}

// badSnapshots tries to restore corrupt and truncated archives.
func badSnapshots(t *testing.T, p *platform) {
	dir := t.TempDir()
	file := filepath.Join(dir, "good.snap")
	p.nomad(0, "operator", "snapshot", "save", file)
	good, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	restore := func(name string, b []byte) {
		t.Helper()
		code, text, err := send("PUT", p.http()+"/v1/operator/snapshot", nil, bytes.NewReader(b))
		if err != nil || code != 400 {
			t.Errorf("%s: %d %s %v", name, code, text, err)
		}
		checkMessage(t, name, text, "snapshot archive ")
	}
	for at := 0; at < len(good); at += 1 + len(good)/150 {
		bad := slices.Clone(good)
		bad[at] ^= 1 << (at % 8)
		restore(fmt.Sprintf("byte %d of %d changed", at, len(good)), bad)
	}
	for at := 0; at < len(good); at += 1 + len(good)/30 {
		restore(fmt.Sprintf("truncated at %d of %d", at, len(good)), good[:at])
	}
	restore("last byte missing", good[:len(good)-1])
	restore("trailing data", append(slices.Clone(good), "more"...))
	restore("gzip bomb", gzipBomb(t))

	changed := slices.Clone(good)
	changed[len(changed)/2] ^= 1
	bad := write(t, "bad.snap", string(changed))
	// The error says "corrupt", or "truncated" if the changed byte is in a length field.
	p.nomad(1, "operator", "snapshot", "restore", bad).has(t, "400", "snapshot archive is ")
	p.nomad(1, "operator", "snapshot", "restore", write(t, "cut.snap", string(good[:len(good)/2]))).has(t,
		"400", "snapshot archive is truncated")
	p.nomad(1, "operator", "snapshot", "inspect", bad)
}

// gzipBomb returns 1 GiB of zeros, compressed with gzip. It repeats one compressed block, because compressing all of it
// takes minutes with the race detector.
func gzipBomb(t *testing.T) []byte {
	const blocks = 1 << 10
	var compressed bytes.Buffer
	z := gzip.NewWriter(&compressed)
	zeros := make([]byte, 1<<20)
	add := func() []byte {
		start := compressed.Len()
		if _, err := z.Write(zeros); err != nil || z.Flush() != nil {
			t.Fatal("cannot compress:", err)
		}
		return slices.Clone(compressed.Bytes()[start:])
	}
	add() // the header and the first block
	compressed.Write(bytes.Repeat(add(), blocks-2))
	if err := z.Close(); err != nil {
		t.Fatal(err)
	}
	var sum uint32
	for range blocks {
		sum = crc32.Update(sum, crc32.IEEETable, zeros)
	}
	bomb := compressed.Bytes()[:compressed.Len()-8] // replace the checksum and the size
	return bits.LittleEndian.AppendUint32(bits.LittleEndian.AppendUint32(bomb, sum), blocks<<20)
}

// slowClients opens many connections that never finish their requests. Well-behaved clients must still be served.
func slowClients(t *testing.T, p *platform) {
	const clients = 600 // exceeds the limit on requests in flight
	for _, addr := range []string{p.addrs["gateway-addr"], p.addrs["http-addr"]} {
		for _, start := range []string{
			"POST /v2/models/fashion/infer HTTP/1.1\r\nHost: x\r\nContent-Length: 60000000\r\n\r\n{",
			"POST /v1/models/fashion/classify HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhel",
			"GET /v1/jobs HTTP/1.1\r\nHost: x\r\nX-",
		} {
			var conns []net.Conn
			for range clients {
				c, err := net.Dial("tcp", addr)
				if err != nil {
					t.Fatal(err)
				}
				conns = append(conns, c)
				if _, err := io.WriteString(c, start); err != nil {
					t.Fatal(err)
				}
			}
			defer func() {
				for _, c := range conns {
					c.Close()
				}
			}()
		}
		classify(t, p)
		var jobs []any
		p.get("/v1/jobs", &jobs)
	}
}

// concurrentRegistrations registers the same job concurrently with a check index of 0. Exactly one registration must
// succeed.
func concurrentRegistrations(t *testing.T, p *platform) {
	body, err := json.Marshal(map[string]any{"Job": rawJob("same"), "EnforceIndex": true, "JobModifyIndex": 0})
	if err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	var mu sync.Mutex
	done := map[int]int{}
	for range 20 {
		wg.Go(func() {
			code, text, err := send("PUT", p.http()+"/v1/jobs", nil, bytes.NewReader(body))
			if err != nil {
				t.Error(err)
			}
			mu.Lock()
			done[code]++
			mu.Unlock()
			if code != 200 {
				checkMessage(t, "duplicate registration", text, "job already exists")
			}
		})
	}
	wg.Wait()
	if done[200] != 1 || done[500] != 19 {
		t.Errorf("got status counts %v, want 1 × 200 and 19 × 500", done)
	}
	var versions struct{ Versions []any }
	p.get("/v1/job/same/versions", &versions)
	if len(versions.Versions) != 1 {
		t.Errorf("got %d versions, want 1", len(versions.Versions))
	}
}

// badCommands runs invalid command lines.
func badCommands(t *testing.T, p *platform) {
	for _, c := range []struct {
		args []string
		want string
	}{
		{[]string{"bogus"}, `unknown command "bogus"`},
		{[]string{"job", "run", "--bogus", "x"}, "unknown flag: --bogus"},
		{[]string{"job", "run"}, "arg"},
		{[]string{"job", "status", "nosuch"}, `job "nosuch"`},
		{[]string{"job", "stop", "nosuch"}, `job "nosuch"`},
		{[]string{"job", "status", "../../etc/passwd"}, "not found"},
		{[]string{"model", "alias", "fashion", "prod", "many"}, `version "many"`},
		{[]string{"model", "alias", "fashion", "prod", "99"}, "has no version 99"},
		{[]string{"infer", "fashion"}, "expected files such as images, --text TEXT or --tensors FILE"},
		{[]string{"infer", "nosuch", "examples/fashion/images/0000-9.png"}, `unknown model "nosuch"`},
		{[]string{"infer", "--address", "127.0.0.1:1", "fashion", "examples/fashion/images/0000-9.png"}, "cannot be reached"},
		{[]string{"job", "status", "--address", "http://127.0.0.1:1"}, "cannot connect"},
		{[]string{"job", "status", "--address", "nowhere"}, "use the form http://HOST:PORT"},
	} {
		r := p.command(binary, c.args...)
		if r.code != 1 && r.code != 2 {
			t.Errorf("%v: got exit code %d, want 1 or 2", c.args, r.code)
		}
		checkMessage(t, strings.Join(c.args, " "), r.text, c.want)
	}
}

// TestFullDisk fills the disk that holds the data directory. Writes must fail with a clear message, and no
// acknowledged write may be lost. The platform must recover once space is freed, even after a kill -9.
func TestFullDisk(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	disk := t.TempDir()
	if err := unix.Mount("tmpfs", disk, "tmpfs", 0, "size=48m"); err != nil {
		t.Skipf("mounting a small file system requires root: %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(disk, 0); err != nil {
			t.Error(err)
		}
	})
	p := newPlatform(t)
	p.data = filepath.Join(disk, "data")
	p.start()
	p.rxvision(0, "model", "push", "fashion", "examples/fashion/fashion.onnx")
	p.rxvision(0, "job", "run", write(t, "small.nomad.hcl", `
job "fashion" {
  group "serve" {
    ephemeral_disk {
      size = 10
    }
    network {
      port "http" {}
    }
    task "serve" {
      driver = "onnx"
      config {
        model = "fashion"
      }
      logs {
        max_files     = 1
        max_file_size = 1
      }
    }
    update {
      min_healthy_time = "100ms"
    }
  }
}`))

	ballast, err := os.Create(filepath.Join(disk, "ballast"))
	if err != nil {
		t.Fatal(err)
	}
	defer ballast.Close()
	for size := 1 << 20; size > 0; {
		if _, err := ballast.Write(make([]byte, size)); errors.Is(err, syscall.ENOSPC) {
			size /= 2
		} else if err != nil {
			t.Fatal(err)
		}
	}
	filled, err := ballast.Seek(0, io.SeekCurrent)
	if err == nil {
		err = ballast.Truncate(filled - 1<<20) // leave space for a few writes
	}
	if err != nil {
		t.Fatal(err)
	}
	register := func(id string) (int, string) {
		t.Helper()
		job := rawJob(id)
		job["Meta"] = map[string]string{"ballast": strings.Repeat("x", 60_000)}
		body, err := json.Marshal(map[string]any{"Job": job})
		if err != nil {
			t.Fatal(err)
		}
		code, text, err := send("PUT", p.http()+"/v1/jobs", nil, bytes.NewReader(body))
		if err != nil {
			return 0, err.Error()
		}
		return code, text
	}
	acknowledged := map[string]bool{}
	rejected := 0
	for i := 0; rejected < 2; i++ {
		id := fmt.Sprintf("job-%d", i)
		switch code, text := register(id); code {
		case 200:
			acknowledged[id] = true
			rejected = 0
		case 503:
			rejected++
			checkMessage(t, "register", strings.ReplaceAll(text, p.data+"/server", "DATA"), "is full", "nothing was stored",
				"free some space")
		default:
			t.Fatalf("register: %d %s", code, text)
		}
		if i > 2000 {
			t.Fatal("the disk never filled up")
		}
	}
	model := onnxtest.Identity(onnxtest.Float, []int64{1, 3})
	model.Initializers = []onnxtest.Tensor{
		{Name: "w", Elem: onnxtest.Float, Dims: []int64{1 << 18}, Raw: make([]byte, 1<<20)},
	}
	file := write(t, "more.onnx", string(model.Bytes()))
	push := p.command(binary, "model", "push", "more", file)
	if push.code != 1 {
		t.Errorf("push to a full disk: got exit code %d, want 1", push.code)
	}
	checkMessage(t, "push", strings.ReplaceAll(push.text, p.data+"/server", "DATA"), "the disk of the server's ",
		"is full", "nothing was stored", "free some space")
	classify(t, p) // inference does not need the disk

	checkJobs := func() {
		t.Helper()
		var jobs []struct{ ID string }
		p.get("/v1/jobs?stale", &jobs) // there may be no leader while the disk is full
		have := map[string]bool{}
		for _, j := range jobs {
			have[j.ID] = true
		}
		for id := range acknowledged {
			if !have[id] {
				t.Errorf("acknowledged job %s is missing", id)
			}
		}
		for id := range have {
			if id != "fashion" && !acknowledged[id] {
				t.Errorf("rejected job %s was stored", id)
			}
		}
	}
	checkJobs()
	if len(acknowledged) == 0 {
		t.Error("no write was acknowledged, so the test is inconclusive")
	}

	// While the disk is still full, kill the server and the supervisor, then stop the rest gracefully.
	for _, pid := range p.find("server", "--data-dir") {
		if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
			t.Fatal(err)
		}
	}
	p.kill()
	p.rxvision(0, append([]string{"dev", "--stop", "--data-dir", p.data}, p.flags()...)...)
	if left := p.processes(); len(left) != 0 {
		t.Fatalf("leaked processes with a full disk: %v", left)
	}
	if err := ballast.Truncate(0); err != nil {
		t.Fatal(err)
	}
	p.start()
	p.await("writes are accepted again", func() bool {
		code, _ := register("after")
		return code == 200
	})
	acknowledged["after"] = true
	p.rxvision(0, "model", "push", "more", file)
	checkJobs()
	p.await("the model responds after the restart", func() bool {
		return p.command(binary, "infer", "fashion", "examples/fashion/images/0000-9.png").code == 0
	})
}

// jobWithControlCharacters runs a job whose ID would garble a terminal. Its task and the CLI see the ID escaped.
func jobWithControlCharacters(t *testing.T, p *platform) {
	const id, shown = "odd/\n\x1b[31m", `odd/\n\x1b[31m`
	job := rawJob(id)
	job["TaskGroups"] = []any{map[string]any{"Name": "g", "Tasks": []any{map[string]any{
		"Name": "t", "Driver": "raw_exec", "Resources": map[string]any{"CPU": 10, "MemoryMB": 32},
		"Config": map[string]any{"command": "/bin/sh", "args": []string{"-c", "printenv NOMAD_JOB_ID; exec sleep 600"}},
	}}}}
	body, err := json.Marshal(map[string]any{"Job": job})
	if err != nil {
		t.Fatal(err)
	}
	if code, text, err := send("PUT", p.http()+"/v1/jobs", nil, bytes.NewReader(body)); code != 200 {
		t.Fatalf("register: %d %q %v", code, text, err)
	}
	alloc := p.runningAlloc("default", url.PathEscape(id))
	p.await("the task prints its job's ID", func() bool {
		return strings.Contains(p.nomad(0, "alloc", "logs", alloc).text, shown)
	})
	for _, args := range [][]string{{"job", "status"}, {"job", "status", id}, {"job", "explain", id}} {
		p.rxvision(0, args...).has(t, shown)
	}
	p.rxvision(0, "job", "stop", id)
}
