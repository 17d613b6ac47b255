package e2e

import (
	"encoding/json"
	"math"
	"os"
	"slices"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestLLMUltralytics deploys the checkpoint that a run has trained, and compares its answers with the library's.
func TestLLMUltralytics(t *testing.T) {
	rxtest.Require(t, rxtest.Part("llm"), rxtest.Root)
	p := newPlatform(t)
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http(), "RXVISION_GATEWAY=" + p.gateway()})
	// With the packages of the conversion, the node downloads them once.
	rxtest.Must(t, os.CopyFS(f.dir, os.DirFS(rxtest.Path("internal/jobgen/ultralytics"))))
	rxtest.Must(t, os.CopyFS(f.dir, os.DirFS(rxtest.Path("test/e2e/testdata/ultralytics"))))

	type object struct {
		Label       string
		Probability float64
		Box         []float64
	}
	var want []object
	trained := f.run(0, "run --name train --memory 2G --env YOLO_OFFLINE=true --env YOLO_VERBOSE=false "+
		"--with ultralytics==8.4.190 -- python train.py")
	rxtest.Must(t, json.Unmarshal([]byte(trained.find(t, `\[\{"label".*`)), &want))

	f.run(0, "model deploy pills job/train/runs/detect/train/weights/best.pt").
		has(t, "with Ultralytics 8.4.190", "serves version 1")
	f.run(0, "model show pills").has(t, "train version 0")

	f.run(0, "checkpoint get train --output results")
	var got []struct{ Classes []object }
	answer := f.run(0, "infer --json --threshold 0.001 --top-k 3 pills results/photo.png")
	rxtest.Must(t, json.Unmarshal([]byte(answer.text), &got))
	isNear := func(a, b float64) bool { return math.Abs(a-b) < 0.1 }
	if !slices.EqualFunc(got[0].Classes, want, func(a, b object) bool {
		return a.Label == b.Label && math.Abs(a.Probability-b.Probability) < 0.001 && slices.EqualFunc(a.Box, b.Box, isNear)
	}) {
		t.Errorf("got %s, want %v", answer.text, want)
	}
	t.Logf("found %v", got[0].Classes)
}
