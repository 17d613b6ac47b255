package e2e

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

type batchRow struct {
	Key, Label, Error string
	Version           int
	Probability       float64
}

// readBatchRows reads JSON Lines, in which each key must appear once.
func readBatchRows(t *testing.T, text string) map[string]batchRow {
	rows := map[string]batchRow{}
	for line := range strings.Lines(text) {
		var row batchRow
		rxtest.Must(t, json.Unmarshal([]byte(line), &row))
		if _, repeated := rows[row.Key]; repeated {
			t.Errorf("%s has two rows", row.Key)
		}
		rows[row.Key] = row
	}
	return rows
}

func readBatchFolder(t *testing.T, dir string) map[string]batchRow {
	parts, _ := filepath.Glob(filepath.Join(dir, "*.jsonl"))
	var all []byte
	for _, part := range parts {
		content, err := os.ReadFile(part)
		rxtest.Must(t, err)
		all = append(all, content...)
	}
	return readBatchRows(t, string(all))
}

func readFashion(t *testing.T, name string) string {
	content, err := os.ReadFile(rxtest.Path("examples/fashion/" + name))
	rxtest.Must(t, err)
	return string(content)
}

// TestBatchUnderDev compares the rows for a local folder with the online answers, without root.
func TestBatchUnderDev(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newRootlessPlatform(t)
	p.start()
	boot, trouser := readFashion(t, "images/0000-9.png"), readFashion(t, "images/0002-1.png")
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http(), "RXVISION_GATEWAY=" + p.gateway()},
		"m.onnx", readFashion(t, "fashion.onnx"), "photos/a.png", boot, "photos/more/b.png", trouser, "photos/c.png", "bad")
	rows := func() map[string]batchRow { return readBatchFolder(t, filepath.Join(f.dir, "out")) }

	const command = "batch --output-format jsonl --cpu 20 "
	f.run(0, "model deploy m m.onnx")
	f.run(1, command+"--task embed m photos out").lacks(t, "Restarting", "job download")
	f.run(0, command+"--workers 2 m@production photos out").has(t, `"c.png" has failed`)
	first := rows()
	if len(first) != 3 || first["c.png"].Error == "" || first["more/b.png"].Label != "Trouser" {
		t.Fatalf("got %+v", first)
	}
	f.run(0, command+"--name counted m photos counted")
	f.run(0, "job status counted").has(t, "3 of 3 done, 1 failed")
	online := f.run(0, "infer m photos/a.png --json").find(t, `"[pP]robability": ?[0-9.e-]+`)
	var want struct{ Probability float64 }
	rxtest.Must(t, json.Unmarshal([]byte("{"+online+"}"), &want))
	if got := first["a.png"]; math.Abs(got.Probability-want.Probability) > 1e-6 || got.Version != 1 {
		t.Errorf("got %+v, want probability %g", got, want.Probability)
	}
	f.run(1, "infer m photos").has(t, "Ankle boot", "Trouser", "c.png")

	f.write("photos/c.png", trouser)
	f.run(0, command+"m photos out").has(t, " 1 computed")
	if got := rows(); len(got) != 3 || got["c.png"].Label != "Trouser" || got["a.png"] != first["a.png"] {
		t.Errorf("after the second run: got %+v", got)
	}

	rxtest.Must(t, os.Rename(filepath.Join(f.dir, "photos/a.png"), filepath.Join(f.dir, "photos/d.png")))
	f.run(0, command+"m ./photos/ out").has(t, "moved 1 row")
	if got := rows(); len(got) != 3 || got["d.png"].Label != "Ankle boot" {
		t.Errorf("after a photo was renamed: got %+v", got)
	}
	f.write("others/d.png", trouser)
	f.run(1, command+"m others out").has(t, `written with input "../photos", and this run has "../others"`)

	f.run(0, "model push m m.onnx --top-k 2")
	f.run(1, command+"m:2 photos out").has(t, `written with version "1", and this run has "2"`)
	for output, want := range map[string]string{
		"photos": "photos has other files", "s3:/bucket/rows": "expected s3://", "rows.parquet": "--output-format parquet",
		"/proc/rows": "cannot write to /proc/rows",
	} {
		refusal := f.run(1, command+"m:2 photos", output)
		refusal.has(t, want)
		refusal.lacks(t, "submitted")
	}
}

// isBatchWorker reports whether a process runs a model over a batch.
func isBatchWorker(pid int) bool {
	line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // it may have ended
	args := strings.Split(string(line), "\x00")
	return len(args) > 1 && args[1] == "worker" && slices.Contains(args, "-batch")
}

// TestBatchRestartsAKilledWorker uses a table whose folder also holds the output.
func TestBatchRestartsAKilledWorker(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newPlatform(t, "--simulate-gpus", "1x2")
	p.start()
	const rows = 10_000
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http()},
		"t.jsonl", strings.Repeat(`{"x": [1, 2]}`+"\n", rows), ".env", "SECRET=1")
	f.run(0, "model push m", onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t))
	const command = "batch m . out --output-format jsonl --cpu 20 --gpus 0.5 --spot"
	signalled := map[int]bool{}
	kill := func(signal syscall.Signal) {
		p.await("a new worker runs", func() bool {
			for _, pid := range processTree(p.pids()...) {
				if isBatchWorker(pid) && !signalled[pid] {
					signalled[pid] = true
					return syscall.Kill(pid, signal) == nil
				}
			}
			return false
		})
	}

	c := f.start(command)
	for range 4 {
		kill(syscall.SIGKILL)
	}
	<-c.done
	if c.cmd.ProcessState.Success() {
		t.Fatalf("the job has outlived four kills:\n%s", c.out)
	}

	c = f.start(command)
	kill(syscall.SIGTERM)
	kill(syscall.SIGKILL)
	c.end(0).has(t, "input: 1 file")
	f.run(0, command).has(t, fmt.Sprint("0 computed, ", rows, " kept"))
	if got := len(readBatchFolder(t, filepath.Join(f.dir, "out"))); got != rows {
		t.Errorf("got %d rows, want %d", got, rows)
	}
}

// TestBatchInARegion runs an isolated worker on a bucket, and preempts it.
func TestBatchInARegion(t *testing.T) {
	rxtest.Require(t, rxtest.Integration, rxtest.Root)
	t.Parallel()
	r := newRunRegion(t, "--min-heartbeat-ttl", "1m")
	r.agentFlags = []string{"--allow-artifact-network", "red=127.0.0.0/8"}
	r.addNode(t, "a")
	env := r.addTenant("red", "")
	r.nomad(0, 0, "acl", "policy", "apply", "red",
		write(t, "policy.hcl", "namespace \"red\" { policy = \"write\" }\nmodel \"m\" { policy = \"write\" }"))
	var nodes []struct {
		NodeResources struct{ Memory struct{ MemoryMB int } }
	}
	r.await("the node's memory", func() bool { return r.get(0, "/v1/nodes?resources=true", &nodes) })
	mostMemory := fmt.Sprint(nodes[0].NodeResources.Memory.MemoryMB * 6 / 10)

	const photos = 300
	var calls atomic.Int64
	halfway, resume := make(chan struct{}), make(chan struct{})
	release := sync.OnceFunc(func() { close(resume) })
	_, endpoint, _ := strings.Cut(s3test.StartWith(t, s3BucketName, func(id, _ string) bool {
		if id != "job" {
			return id == "test"
		}
		n := calls.Add(1)
		if n == photos/2 {
			close(halfway)
		}
		if n >= photos/2 {
			<-resume
		}
		return true
	}), "endpoint=")
	t.Cleanup(release)
	bucket := func(method, path, body string) string {
		signed := map[string]string{"Authorization": "AWS4-HMAC-SHA256 Credential=test/"}
		status, text, err := send(method, endpoint+"/"+s3BucketName+path, signed, strings.NewReader(body))
		if status != http.StatusOK {
			t.Fatalf("%s %s: status %d, %v: %s", method, path, status, err, text)
		}
		return string(text)
	}
	files := []string{readFashion(t, "images/0000-9.png"), readFashion(t, "images/0002-1.png")}
	for i := range photos {
		bucket("PUT", fmt.Sprintf("/photos/%d.png", i), files[i%2])
	}
	r.nomad(0, 0, "var", "put", "-namespace", "red", "nomad/jobs",
		"AWS_ACCESS_KEY_ID=job", "AWS_SECRET_ACCESS_KEY="+s3test.Secret)

	f := newFolder(t, env, "m.onnx", readFashion(t, "fashion.onnx"), "local/a.png", files[0])
	f.run(0, "model push m m.onnx")
	f.run(0, "batch m local out").has(t, "1 computed")
	line := fmt.Sprintf("batch m s3://%s/photos s3://%[1]s/rows --output-format jsonl --env AWS_ENDPOINT_URL=%s",
		s3BucketName, endpoint)
	f.run(1, line).has(t, "check the task's AWS_ACCESS_KEY_ID")

	c := f.start(line+" --secrets nomad/jobs --memory", mostMemory)
	select {
	case <-halfway:
	case <-c.done:
		t.Fatalf("the job has ended early:\n%s", c.out)
	}
	urgent := f.start("run --cpu 20 --priority 80 --memory " + mostMemory + " -- true")
	c.await("Preempted")
	release()
	urgent.end(0)
	c.end(0).lacks(t, s3test.Secret)

	all := ""
	for _, key := range regexp.MustCompile(`rows/part-[^<]+`).FindAllString(bucket("GET", "?prefix=rows/", ""), -1) {
		all += bucket("GET", "/"+key, "")
	}
	rows := readBatchRows(t, all)
	for i := range photos {
		if got := rows[fmt.Sprint(i, ".png")]; got.Label != []string{"Ankle boot", "Trouser"}[i%2] {
			t.Fatalf("photo %d: got %+v", i, got)
		}
	}
}

// TestBatchThroughFaults uses a real S3 server. The killed agent leaves its workers running beside their replacements.
func TestBatchThroughFaults(t *testing.T) {
	rxtest.Require(t, rxtest.Part("batch"), rxtest.Root)
	const photos, badEvery = 20_000, 97
	samples, err := filepath.Glob(rxtest.Path("examples/fashion/images/*.png"))
	rxtest.Must(t, err)
	address, secret := freeAddr(t), rand.Text()
	store := newFolder(t, nil).with(rxtest.Path("out/tools/versitygw"), "ROOT_ACCESS_KEY=test", "ROOT_SECRET_KEY="+secret)
	key := func(i int) string { return fmt.Sprintf("%d/%d.png", i%7, i) }
	for i := range photos {
		content := readFashion(t, "images/"+filepath.Base(samples[i%len(samples)]))
		if i%badEvery == 0 {
			content = content[:40]
		}
		store.write("data/photos/"+key(i), content)
	}
	startStore := func() *call { return store.start("--quiet --port " + address + " posix " + store.dir) }
	s3 := startStore()

	r := &runRegion{region: newRegion(t, 3, 3, "--blobs", "file://"+t.TempDir()+"?shared=true")}
	r.start()
	r.bootstrapACL()
	r.nomad(0, 0, "operator", "scheduler", "set-config", "-preempt-batch-scheduler=true")
	r.agentFlags = []string{"--reserve-memory", "4096", "--allow-artifact-network", "*=127.0.0.0/8"}
	doomed := r.addNode(t, "a")
	r.addNode(t, "b")
	r.nomad(0, 0, "var", "put", "nomad/jobs", "AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY="+secret)
	f := newFolder(t, r.clientEnv(0), "m.onnx", readFashion(t, "fashion.onnx"))
	f.run(0, "model push m m.onnx")

	parts := func() []string {
		found, _ := filepath.Glob(filepath.Join(store.dir, "data/rows/*.jsonl"))
		return found
	}
	bucket := "s3::http://" + address + "/data/"
	c := f.start("batch m " + bucket + "photos " + bucket + "rows --output-format jsonl --secrets nomad/jobs " +
		"--workers 2 --memory 2500")
	awaitParts := func(n int) {
		for len(parts()) < n {
			select {
			case <-c.done:
				t.Fatalf("the job has ended before part %d:\n%s", n, c.out)
			case <-time.After(20 * time.Millisecond):
			}
		}
	}
	awaitParts(2)
	f.run(0, "run --memory 2500 --cpu 20 --priority 80 -- true")
	awaitParts(5)
	leader := r.leader()
	r.servers[leader].kill()
	r.leader()
	r.start(leader)
	awaitParts(8)
	rxtest.Must(t, s3.cmd.Process.Kill())
	<-s3.done
	c.await("waiting for the bucket")
	rxtest.Must(t, doomed.Kill())
	r.addNode(t, "c")
	r.await("the workers of the lost node are replaced", func() bool { return strings.Contains(c.out.String(), "on c") })
	startStore()
	c.end(0).has(t, "Preempted")

	rows := readBatchFolder(t, filepath.Join(store.dir, "data/rows"))
	if len(rows) != photos {
		t.Errorf("got %d rows, want %d", len(rows), photos)
	}

	p := newPlatform(t)
	p.start()
	p.rxvision(0, "model", "deploy", "m", filepath.Join(f.dir, "m.onnx"))
	for first, sample := range samples {
		photo := strings.NewReader(readFashion(t, "images/"+filepath.Base(sample)))
		_, text, err := send("POST", p.gateway()+"/v1/models/m/classify", nil, photo)
		var online struct{ Classes []batchRow }
		rxtest.Must(t, errors.Join(err, json.Unmarshal([]byte(text), &online)))
		for i := first; i < photos; i += len(samples) {
			got, want := rows[key(i)], online.Classes[0]
			isEqual := got.Label == want.Label && math.Abs(got.Probability-want.Probability) < 1e-5
			if isBad := i%badEvery == 0; isBad != (got.Error != "") || isBad == isEqual {
				t.Fatalf("%s: got %+v, want %+v", key(i), got, want)
			}
		}
	}
}

// TestQualityOfBatchOutputs has pandas write the input, and three libraries read the output by its folder's name.
func TestQualityOfBatchOutputs(t *testing.T) {
	rxtest.Require(t, rxtest.Part("quality"))
	p := newRootlessPlatform(t)
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http()},
		"m.onnx", readFashion(t, "fashion.onnx"), "a.png", readFashion(t, "images/0002-1.png"))
	python := func(program string) {
		cmd := exec.Command(rxtest.Path("out/tools/writers/bin/python"), "-c", program)
		cmd.Dir = f.dir
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
	}

	python(`import pandas
image = {"bytes": open("a.png", "rb").read(), "path": None}
pandas.DataFrame({"image": [image] * 6, "k": range(6)}).to_parquet("in", partition_cols=["k"])`)
	const command = "batch --cpu 20 --id k m in out"
	f.run(0, "model push m m.onnx")
	f.run(0, command).has(t, "6 computed")
	rxtest.Must(t, os.RemoveAll(filepath.Join(f.dir, "in/k=0")))

	for _, workers := range []string{"2", "1"} {
		f.run(0, command+" --workers "+workers).has(t, " 0 computed")
		python(`import duckdb, pandas, polars
for rows in pandas.read_parquet("out"), polars.read_parquet("out"), duckdb.sql("FROM read_parquet('out')").df():
    assert sorted(zip(rows["id"], rows["label"])) == [(k, "Trouser") for k in "12345"], rows`)
	}
}
