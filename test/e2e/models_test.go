package e2e

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// photoAnswer holds the answer of rxvision or of a model's own library; see tools/models/vision/reference.py.
type photoAnswer struct {
	Embedding []float64
	Classes   []photoClass
}

type photoClass struct {
	Index       int
	Probability float64
	Box         []float64
}

// deviation holds the largest differences from the reference answers.
type deviation struct{ probability, pixels, cosineLoss float64 }

func (d *deviation) addEmbedding(got, want []float64) error {
	if len(got) != len(want) {
		return fmt.Errorf("got %d values, want %d", len(got), len(want))
	}
	var dot, a, b float64
	for i, v := range want {
		dot += v * got[i]
		a += v * v
		b += got[i] * got[i]
	}
	d.cosineLoss = max(d.cosineLoss, 1-dot/math.Sqrt(a*b))
	return nil
}

// add compares one answer. Each reference result is matched with the nearest one of the same class.
func (d *deviation) add(got, want photoAnswer) error {
	if want.Embedding != nil {
		return d.addEmbedding(got.Embedding, want.Embedding)
	}
	detects := len(want.Classes) == 0 || want.Classes[0].Box != nil
	if detects && len(got.Classes) != len(want.Classes) || !detects && got.Classes[0].Index != want.Classes[0].Index {
		return fmt.Errorf("got %v, want %v", got.Classes, want.Classes)
	}
	for _, w := range want.Classes {
		distance := func(c photoClass) (pixels float64) {
			if c.Index != w.Index {
				return math.Inf(1)
			}
			for i, v := range w.Box {
				pixels = max(pixels, math.Abs(v-c.Box[i]))
			}
			return pixels
		}
		nearest := slices.MinFunc(got.Classes, func(a, b photoClass) int { return cmp.Compare(distance(a), distance(b)) })
		d.pixels = max(d.pixels, distance(nearest))
		d.probability = max(d.probability, math.Abs(nearest.Probability-w.Probability))
	}
	return nil
}

// servePretrained pushes a folder as the libraries wrote it, and runs the model as a job of the same name.
func (p *platform) servePretrained(name, folder string, flags ...string) {
	p.t.Helper()
	p.rxvision(0, append([]string{"model", "push", name, folder}, flags...)...)
	p.rxvision(0, "job", "run", write(p.t, "job.hcl", pretrainedJob(name)))
}

func pretrainedJob(name string) string {
	return fmt.Sprintf(`job %q {
  group "serve" {
    network {
      port "http" {}
    }
    update { min_healthy_time = "1s" }
    task "serve" {
      driver = "onnx"
      config { model = %[1]q }
      resources { memory = 2048 }
    }
  }
}`, name)
}

// answer sends a photo through the gateway.
func (p *platform) answer(model, photo string, topK int) photoAnswer {
	p.t.Helper()
	var got []photoAnswer
	args := []string{"infer", model, "--json", photo}
	if !strings.HasPrefix(model, "dinov2") { // an embedding has no options
		args = append(args, "--top-k", strconv.Itoa(topK))
	}
	printed := p.rxvision(0, args...)
	rxtest.Must(p.t, json.Unmarshal([]byte(printed.text), &got))
	return got[0]
}

// TestPretrainedModels compares answers for real photos with those of the models' own libraries.
func TestPretrainedModels(t *testing.T) {
	rxtest.Require(t, rxtest.Part("models"))
	dir := rxtest.Path("out/models")
	photos, _ := filepath.Glob(filepath.Join(dir, "photos/*"))
	p := newPlatform(t)
	p.start()
	for _, model := range []string{"resnet18", "resnet50", "vit", "dinov2", "detr"} {
		var answers map[string]photoAnswer
		text, err := os.ReadFile(filepath.Join(dir, model+".json"))
		rxtest.Must(t, err)
		rxtest.Must(t, json.Unmarshal(text, &answers))
		if len(photos) < 12 || len(photos) != len(answers) {
			t.Fatalf("got %d photos and %d answers, want at least 12 of each", len(photos), len(answers))
		}

		p.servePretrained(model, filepath.Join(dir, model))
		var d deviation
		for _, photo := range photos {
			if err := d.add(p.answer(model, photo, 100), answers[filepath.Base(photo)]); err != nil {
				t.Errorf("%s, %s: %v", model, filepath.Base(photo), err)
			}
		}
		t.Logf("MEASURED %s on %d photos: probabilities within %.5f, boxes within %.2f pixels, cosine at least %.6f",
			model, len(photos), d.probability, d.pixels, 1-d.cosineLoss)
		if d.probability > 0.01 || d.pixels > 1 || d.cosineLoss > 0.0001 {
			t.Errorf("%s: got %+v, want probabilities within 0.01, boxes within a pixel and a cosine of 0.9999", model, d)
		}
		if model != "detr" {
			measureReducedScale(t, p, dir, model)
		}
		p.rxvision(0, "job", "stop", model)
	}
}

// measureReducedScale logs how decoding at reduced scale changes a running model's answers for large photos.
func measureReducedScale(t *testing.T, p *platform, dir, model string) {
	photos, _ := filepath.Glob(filepath.Join(dir, "large/*"))
	reduced := model + "-reduced"
	p.servePretrained(reduced, filepath.Join(dir, model), "--decode", "reduced")
	var d deviation
	others := 0
	for _, photo := range photos {
		if d.add(p.answer(reduced, photo, 100), p.answer(model, photo, 5)) != nil {
			others++
		}
	}
	p.rxvision(0, "job", "stop", reduced)
	t.Logf("MEASURED %s at reduced scale on %d large photos: %d other top classes, probabilities within %.4f, "+
		"cosine at least %.5f", model, len(photos), others, d.probability, 1-d.cosineLoss)
	if d == (deviation{}) {
		t.Errorf("%s: --decode reduced changed no answer", model)
	}
}

// TestVisionTasks sends photos through a gateway, and mirrors them to a version that rounds otherwise.
// tools/models/vision/check.py compares all of these models with their libraries.
func TestVisionTasks(t *testing.T) {
	rxtest.Require(t, rxtest.Part("models"))
	dir := rxtest.Path("out/models")
	photo := filepath.Join(dir, "scenes/vga.jpg")
	p := newPlatform(t)
	p.start()
	for _, tc := range []struct {
		folder, want string
		flags        []string
	}{
		{"yolo-segment-0", `"counts"`, nil},
		{"yolo-pose-3", `"keypoints"`, nil},
		{"yolo-obb-20", `"corners"`, nil},
		{"segformer", `"segments"`, nil},
		{"dpt", `"values"`, nil},
		{"clip", `"label": "a cat"`, []string{"--labels", "a cat,a dog"}},
	} {
		name, folder := tc.folder, filepath.Join(dir, "tasks", tc.folder)
		p.servePretrained(name, folder)
		infer := append([]string{"infer", name, photo, "--json", "--draw", filepath.Join(dir, name+".png")}, tc.flags...)
		if got := p.rxvision(0, infer...).text; !strings.Contains(got, tc.want) {
			t.Errorf("%s: got %.200s, want %s", name, got, tc.want)
		}

		// The second version sees slightly other pixels.
		p.rxvision(0, "model", "push", name, folder, "--scale", "0.00392157")
		canary := strings.NewReplacer(`min_healthy_time = "1s"`, "\nmin_healthy_time = \"1s\"\ncanary = 1\n",
			"network {", "meta { rx_canary_shadow = \"100%\" }\nnetwork {").Replace(pretrainedJob(name))
		p.rxvision(0, "job", "run", "-detach", write(t, "canary.hcl", canary))
		compared := regexp.MustCompile(
			`shadow_requests_total.*model="` + name + `".*outcome="(same|different|failed)".* [1-9]`)
		var outcomes [][]string
		rxtest.Await(t, "a copy reaches the canary", func() bool {
			p.rxvision(0, infer...)
			outcomes = compared.FindAllStringSubmatch(p.fetch("/metrics").text, -1)
			return outcomes != nil
		})
		if len(outcomes) != 1 || outcomes[0][1] != "same" {
			t.Errorf("%s: got the outcomes %q, want only same", name, outcomes)
		}
		p.rxvision(0, "job", "stop", name)
	}
}
