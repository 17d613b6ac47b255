package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// evaluator starts a platform of some program with the model m. It evaluates the folder "first", which installs the
// Python packages.
func evaluator(t *testing.T, f *folder, program, model string) (*platform, *folder) {
	p := newPlatform(t)
	p.program = program
	p.start()
	f = f.with(program, "NOMAD_ADDR="+p.http())
	f.run(0, "model push m", model)
	f.run(0, "model evaluate m first")
	return p, f
}

// benchEvaluationTime compares an evaluation with `rxvision batch`, and a second one with that of release 0.3.0.
func benchEvaluationTime(t *testing.T, figures map[string]float64) {
	photos := countFromEnv(t, "BATCH_PHOTOS", "2000")
	model := rxtest.Path("out/models/resnet18")
	original, err := os.ReadFile(rxtest.Path("out/models/photos/1mp.jpg"))
	rxtest.Must(t, err)
	f := newFolder(t, nil, "first/0/a.jpg", string(original))
	p, ours := evaluator(t, f, binary, model)

	// One label in ten is wrong, because each mistake costs a thumbnail.
	ours.run(0, "batch m first answer --output-format jsonl")
	parts, _ := filepath.Glob(filepath.Join(f.dir, "answer/*.jsonl"))
	text, err := os.ReadFile(parts[0])
	rxtest.Must(t, err)
	var best struct{ Label string }
	rxtest.Must(t, json.Unmarshal(text, &best))
	for i := range photos {
		class := best.Label
		if i%10 == 0 {
			class = "0"
		}
		for _, dir := range []string{"a", "b"} { // each command uploads and fetches its own photos
			f.write(fmt.Sprintf("%s/%s/%d.jpg", dir, class, i),
				fmt.Sprintf("%s\xff\xfe\x00\x0a%s%07d%s", original[:2], dir, i, original[2:]))
		}
	}

	batch := seconds(func() { ours.run(0, "batch m a rows") })
	first := seconds(func() { ours.run(0, "model evaluate m b") })
	again := seconds(func() { ours.run(0, "model evaluate m b --threshold 0.01") })
	rxtest.Must(t, p.interrupt())

	p, old := evaluator(t, f, rxtest.Path("out/tools/rxvision-0.3.0"), model)
	old.run(0, "model evaluate m b")
	old.run(0, "model push m --threshold 0.01", model)
	oldAgain := seconds(func() { old.run(0, "model evaluate m b") })
	rxtest.Must(t, p.interrupt())

	figures["evaluation_photos"] = float64(photos)
	for name, pair := range map[string][2]float64{
		"evaluation_rate":          {float64(photos) / first, float64(photos) / batch},
		"evaluation_again_seconds": {again, oldAgain},
	} {
		figures[name+"_rxvision"], figures[name+"_peer"], figures[name+"_ratio"] = pair[0], pair[1], pair[0]/pair[1]
	}
}

// benchEvaluationMemory measures the processes of the task, for some photos and for ten times as many.
func benchEvaluationMemory(t *testing.T, figures map[string]float64) {
	photo := readFashion(t, "images/0002-1.png")
	f := newFolder(t, nil, "first/rare/a.png", photo)
	p, f := evaluator(t, f, binary, damaged("classify-original.onnx")) // tiny, so that it hides no growth
	measure := func(photos int) float64 {
		for i := range photos { // decoders ignore what follows the image
			f.write(fmt.Sprintf("%d/rare/%d.png", photos, i), fmt.Sprint(photo, photos, i))
		}
		job := f.run(0, "model evaluate m --detach", fmt.Sprint(photos)).find(t, `evaluate-m-1-\w+`)

		c := f.start("job wait", job)
		peak := sampleMemory(c, 200*time.Millisecond, p.pids)
		c.end(0).has(t, fmt.Sprint(photos, " computed"))
		return peak.evaluation
	}

	photos := countFromEnv(t, "BATCH_CLASSIFIED", "100000")
	few, many := measure(photos/10), measure(photos)
	figures["evaluation_memory_photos"] = float64(photos)
	figures["evaluation_mib_few"], figures["evaluation_mib_many"], figures["evaluation_mib_ratio"] = few, many, many/few
}

// isEvaluation reports whether a process is the script of an evaluation, or its worker.
func isEvaluation(pid int) bool {
	line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // it may have ended
	args := strings.Split(string(line), "\x00")
	return slices.Contains(args, "evaluate.py") || slices.Contains(args, "--batch-list")
}
