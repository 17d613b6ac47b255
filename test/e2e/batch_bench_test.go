package e2e

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/parquet-go/parquet-go"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// TestBenchBatch writes out/bench/batch.json. Each part can run alone, and then replaces
// only its own figures. BATCH_PHOTOS, BATCH_ROWS and BATCH_CLASSIFIED make it smaller.
func TestBenchBatch(t *testing.T) {
	rxtest.Require(t, rxtest.Part("bench-batch"))
	figures := earlierFigures(t, "batch")
	t.Run("photos", func(t *testing.T) { benchPhotos(t, figures) })
	t.Run("memory", func(t *testing.T) { benchBatchMemory(t, figures) })
	t.Run("optimize", func(t *testing.T) { benchOptimize(t, figures) })
	t.Run("evaluate", func(t *testing.T) {
		t.Run("time", func(t *testing.T) { benchEvaluationTime(t, figures) })
		t.Run("memory", func(t *testing.T) { benchEvaluationMemory(t, figures) })
	})
	writeFigures(t, "batch", figures)
	for _, name := range slices.Sorted(maps.Keys(figures)) {
		t.Logf("%-45s %.2f", name, figures[name])
	}
}

func countFromEnv(t *testing.T, name, otherwise string) int {
	n, err := strconv.Atoi(cmp.Or(os.Getenv(name), otherwise))
	rxtest.Must(t, err)
	return n
}

// A batchResult describes one run of a model over a folder.
type batchResult struct {
	Rows, Index int
	Probability float64 // of the best class of one photo

	// Seconds from the start of the cluster, from that of the job, and from the first photo.
	AllSeconds, JobSeconds, WorkSeconds float64
	PeakMiB                             float64
}

// benchPhotos compares `rxvision batch` with a saturated worker and with Ray Data.
func benchPhotos(t *testing.T, figures map[string]float64) {
	photos := countFromEnv(t, "BATCH_PHOTOS", "2000")
	model := rxtest.Path("out/models/resnet18")
	original, err := os.ReadFile(rxtest.Path("out/models/photos/1mp.jpg"))
	rxtest.Must(t, err)
	f := newFolder(t, nil)
	for i := range photos { // a comment makes each file different, so that the upload cannot share their data
		photo := fmt.Sprintf("%s\xff\xfe\x00\x0a%08d%s", original[:2], i, original[2:])
		f.write(fmt.Sprintf("photos/%d.jpg", i), photo)
		if i < max(photos/8, 32) {
			f.write(fmt.Sprintf("sample/%d.jpg", i), photo)
		}
	}
	rate := func(seconds float64) float64 { return float64(photos) / seconds }

	// The worker is measured before and after, because a machine's speed drifts.
	before := saturateWorker(t, f, model, string(original), photos/4)
	ours := runBatch(t, f, model)
	worker := (before + saturateWorker(t, f, model, string(original), photos/4)) / 2
	figures["photos"] = float64(photos)
	figures["worker_rate_rxvision"], figures["worker_rate_peer"] = rate(ours.JobSeconds), worker
	figures["worker_rate_ratio"] = rate(ours.JobSeconds) / worker
	t.Logf("rxvision: %+v", ours)
	if ours.Rows != photos {
		t.Fatalf("got %d results, want %d", ours.Rows, photos)
	}

	t.Run("Ray", func(t *testing.T) {
		best, bestRate := "", 0.0
		for _, layout := range []string{"tasks", "actors", "stages"} {
			trial := runRayData(t, f, layout, model, "sample")
			trialRate := float64(trial.Rows) / trial.WorkSeconds
			figures["ray_trial_rate_"+layout] = trialRate
			if trialRate > bestRate {
				best, bestRate = layout, trialRate
			}
		}
		t.Logf("Ray's best layout is %q", best)
		ray := runRayData(t, f, best, model, "photos")
		isSame := ray.Rows == photos && ray.Index == ours.Index && math.Abs(ray.Probability-ours.Probability) < 1e-3
		if !isSame {
			t.Fatalf("Ray's result is %+v, and ours %+v", ray, ours)
		}

		for name, pair := range map[string][2]float64{
			"ray_rate":                 {rate(ours.AllSeconds), rate(ray.AllSeconds)},
			"ray_rate_running_cluster": {rate(ours.JobSeconds), rate(ray.JobSeconds)},
			"ray_rate_without_starts":  {rate(ours.WorkSeconds), rate(ray.WorkSeconds)},
			"ray_peak_mib":             {ours.PeakMiB, ray.PeakMiB},
		} {
			figures[name+"_rxvision"], figures[name+"_peer"], figures[name+"_ratio"] = pair[0], pair[1], pair[0]/pair[1]
		}
	})
}

// saturateWorker returns the photos per second of a warm worker with a full queue.
func saturateWorker(t *testing.T, f *folder, model, photo string, photos int) float64 {
	const clients = 16
	address := freeAddr(t)
	c := f.start("serve --listen "+address+" --ort-library", ortLibrary(t), model)
	defer func() {
		_ = c.cmd.Process.Signal(os.Interrupt) // it may have ended
		<-c.done
	}()
	c.await("serving ")

	classify := func(n int) {
		var g errgroup.Group
		g.SetLimit(clients)
		for range n {
			g.Go(func() error {
				url := "http://" + address + "/v1/models/" + filepath.Base(model) + "/classify"
				status, text, err := send("POST", url, nil, strings.NewReader(photo))
				if status != http.StatusOK {
					err = errors.Join(err, fmt.Errorf("status %d: %s", status, text))
				}
				return err
			})
		}
		rxtest.Must(t, g.Wait())
	}
	classify(2 * clients)
	return float64(photos) / seconds(func() { classify(photos) })
}

// runBatch starts a platform, pushes a model, and runs it over the folder "photos".
func runBatch(t *testing.T, f *folder, model string) (r batchResult) {
	start := time.Now()
	p := newPlatform(t)
	p.start()
	f = f.with(binary, "NOMAD_ADDR="+p.http())
	f.run(0, "model push m", model)

	var c *call
	r.JobSeconds = seconds(func() {
		c = f.start("batch m photos rows")
		r.PeakMiB = sampleMemory(c, time.Second, p.pids).all
	})
	r.AllSeconds = time.Since(start).Seconds()
	work, err := time.ParseDuration(strings.Fields(c.end(0).find(t, `inputs in [^:]+`))[2])
	rxtest.Must(t, errors.Join(err, p.interrupt()))
	r.WorkSeconds = work.Seconds()

	type row struct {
		Index       *int64   `parquet:"index"`
		Probability *float64 `parquet:"probability"`
	}
	parts, _ := filepath.Glob(filepath.Join(f.dir, "rows/*.parquet"))
	for _, part := range parts {
		rows, err := parquet.ReadFile[row](part)
		rxtest.Must(t, err)
		for _, row := range rows {
			if row.Index != nil {
				r.Rows++
				r.Index, r.Probability = int(*row.Index), *row.Probability
			}
		}
	}
	return r
}

// runRayData runs a model over a folder in a new Ray cluster. The time in which that shuts down does not count.
func runRayData(t *testing.T, f *folder, layout, model, photos string) batchResult {
	temp, err := os.MkdirTemp("/tmp", "ray-") // short, for its sockets
	rxtest.Must(t, err)
	defer os.RemoveAll(temp)
	// Ray starts many interpreters, which must be able to cache their bytecode. Its workers get the priority of ours.
	python := f.with(peerProgram("ray-data", "python"), "RAY_USAGE_STATS_ENABLED=0", "RAY_AUTH_MODE=token",
		"RAY_AUTH_TOKEN="+rand.Text(), "PYTHONDONTWRITEBYTECODE=", "RAY_worker_niceness=0")
	python.t = t

	start := time.Now()
	c := python.start("", rxtest.Path("test/e2e/testdata/batch/with_ray_data.py"), layout, model, photos,
		filepath.Join(temp, "rows"), temp)
	var r struct {
		batchResult
		Ended float64 // Unix seconds
	}
	r.PeakMiB = sampleMemory(c, time.Second, func() []int { return nil }).all
	rxtest.Must(t, json.Unmarshal([]byte(strings.TrimPrefix(c.end(0).find(t, `result \{.*`), "result")), &r))
	r.AllSeconds = r.Ended - float64(start.UnixMilli())/1000
	t.Logf("Ray with %s: %+v", layout, r.batchResult)
	return r.batchResult
}

// benchBatchMemory runs a tiny model over a short and a long table, each on a new platform.
func benchBatchMemory(t *testing.T, figures map[string]float64) {
	model := onnxtest.Identity(onnxtest.Float, []int64{-1, 2}).Write(t)
	measure := func(rows int) peaks {
		var table strings.Builder
		for i := range rows {
			fmt.Fprintf(&table, "{\"x\": [%d, 0.5]}\n", i)
		}
		p := newPlatform(t)
		p.start()
		f := newFolder(t, []string{"NOMAD_ADDR=" + p.http()}, "table.jsonl", table.String())
		f.run(0, "model push m", model)
		c := f.start("batch m table.jsonl rows")
		peak := sampleMemory(c, 200*time.Millisecond, p.pids)
		t.Log(c.end(0).find(t, fmt.Sprintf(`finished .* %d computed`, rows)))
		rxtest.Must(t, p.interrupt())
		return peak
	}

	rows := countFromEnv(t, "BATCH_ROWS", "1000000")
	few, many := measure(10_000), measure(rows)
	figures["memory_rows"] = float64(rows)
	compare := func(name string, few, many float64) {
		figures[name+"_few"], figures[name+"_many"], figures[name+"_ratio"] = few, many, many/few
	}
	compare("memory_all_mib", few.all, many.all)
	compare("memory_worker_mib", few.worker, many.worker)
}

// pids returns the supervisor, and the processes that use the data directory. Those may have lost their parents.
func (p *platform) pids() []int {
	return append(slices.Collect(maps.Keys(p.processes())), p.cmd.Process.Pid)
}

// peaks holds the highest proportional set size of all processes together, of a batch worker, and of the task of an
// evaluation, in MiB.
type peaks struct{ all, worker, evaluation float64 }

// sampleMemory waits for a command. It samples that, some other processes, and all their descendants.
func sampleMemory(c *call, every time.Duration, others func() []int) (peak peaks) {
	for {
		var sum, evaluation float64
		for _, pid := range processTree(append(others(), c.cmd.Process.Pid)...) {
			rollup, _ := os.ReadFile(fmt.Sprintf("/proc/%d/smaps_rollup", pid)) // it may have ended
			_, rest, _ := strings.Cut(string(rollup), "\nPss:")
			var kib float64
			_, _ = fmt.Sscan(rest, &kib)
			sum += kib / 1024
			if isEvaluation(pid) {
				evaluation += kib / 1024
			}
			if isBatchWorker(pid) {
				peak.worker = max(peak.worker, kib/1024)
			}
		}
		peak.all = max(peak.all, sum)
		peak.evaluation = max(peak.evaluation, evaluation)

		select {
		case <-c.done:
			return peak
		case <-time.After(every):
		}
	}
}
