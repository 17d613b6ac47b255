package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// benchOptimize compares the online rates of two models before and after `model optimize`, and Triton's after.
func benchOptimize(t *testing.T, figures map[string]float64) {
	p := newPlatform(t)
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http(), "RXVISION_GATEWAY=" + p.gateway()})
	content, err := os.ReadFile(rxtest.Path("out/models/photos/1mp.jpg"))
	rxtest.Must(t, err)
	photo := string(content)
	sentences := guideSentences(t)
	var table strings.Builder
	for _, sentence := range sentences {
		fmt.Fprintf(&table, "{\"text\": %q}\n", sentence)
	}
	f.write("texts.jsonl", table.String())

	// optimize serves both versions, and returns a function that calls Triton with the second.
	optimize := func(name, model, data, peer, instances string) func(oip.Tensor) error {
		f.run(0, "model push "+name+"-float", model)
		f.run(0, "model push", name, model)
		printed := f.run(0, "model optimize "+name+" --data "+data)
		t.Log(printed.find(t, `(?s)RECIPE.*`))
		quality := strings.Fields(printed.find(t, `[01]\.\d{4} against [01]\.\d{4}`))
		figures[name+"_quality_after"], _ = strconv.ParseFloat(quality[0], 64)
		figures[name+"_quality_before"], _ = strconv.ParseFloat(quality[2], 64)
		f.run(0, "model deploy", name+"-float")
		f.run(0, "model deploy", name)

		f.run(0, "job download --output", name, printed.find(t, `optimize-`+name+`-1-\w+`))
		files, _ := filepath.Glob(filepath.Join(f.dir, name, "optimized/1/*.onnx"))
		return startTritonPeer(t, f, peer, files[0], instances)
	}
	post := func(path, body string) error {
		status, text, err := send("POST", p.gateway()+path, nil, strings.NewReader(body))
		if status != http.StatusOK {
			return errors.Join(err, fmt.Errorf("status %d: %s", status, text))
		}
		return nil
	}
	// compare records the median of rounds in which the three take turns. The first round warms them up.
	compare := func(name string, clients, inputs int, ours func(suffix string, i int) error, triton func(i int) error) {
		sides := []func(int) error{
			func(i int) error { return ours("-float", i) }, func(i int) error { return ours("", i) }, triton,
		}
		rates := make([][]float64, len(sides))
		for range 6 {
			for i, call := range sides {
				rates[i] = append(rates[i], float64(inputs)*callsPerSecond(t, clients, call))
			}
		}
		for i, side := range []string{"before", "after", "triton"} {
			t.Logf("MEASURED rounds of %s_rate_%s: %.1f", name, side, rates[i][1:])
			figures[name+"_rate_"+side] = slices.Sorted(slices.Values(rates[i][1:]))[2]
		}
		figures[name+"_rate_ratio"] = figures[name+"_rate_after"] / figures[name+"_rate_before"]
	}

	triton := optimize("resnet50", rxtest.Path("out/models/resnet50"), qualityData("crops"), "photos",
		fmt.Sprintf("instance_group [{ kind: KIND_CPU, count: %d }]\n", runtime.GOMAXPROCS(0)))
	compare("resnet50", 8, 1,
		func(suffix string, _ int) error { return post("/v1/models/resnet50"+suffix+"/classify", photo) },
		func(int) error { return triton(oip.FromStrings("image", []int64{1}, photo)) })

	// Triton gets token IDs. Each word of these sentences, which are plain, counts as 1.3 tokens.
	triton = optimize("minilm", rxtest.Path("out/embeddings/models/all-MiniLM-L6-v2"), "texts.jsonl", "tokens", "")
	for name, count := range map[string]int{"minilm": 1, "minilm_batched": 32} {
		texts := func(i int) []string { return sentences[i%(len(sentences)-count):][:count] }
		compare(name, 1, count, func(suffix string, i int) error {
			body, _ := json.Marshal(map[string]any{"model": "minilm" + suffix, "input": texts(i)})
			return post("/v1/embeddings", string(body))
		}, func(i int) error {
			tokens := 2 + len(strings.Fields(strings.Join(texts(i), " ")))*13/10/count
			shape, ids := []int64{int64(count), int64(tokens)}, make([]byte, 8*count*tokens)
			return triton(oip.Tensor{Name: "input_ids", Datatype: oip.INT64, Shape: shape, Data: ids})
		})
	}
}

// guideSentences returns a thousand plain sentences from the guides.
func guideSentences(t *testing.T) (sentences []string) {
	files, _ := filepath.Glob(rxtest.Path("docs/*/*.md"))
	for _, file := range files {
		text, err := os.ReadFile(file)
		rxtest.Must(t, err)
		sentences = append(sentences, regexp.MustCompile(`[A-Z][A-Za-z ,']{50,}\.`).FindAllString(string(text), -1)...)
	}
	slices.Sort(sentences)
	return slices.Compact(sentences)[:1000]
}

// callsPerSecond keeps some clients busy for two seconds. Each call gets its number.
func callsPerSecond(t *testing.T, clients int, call func(i int) error) float64 {
	var g errgroup.Group
	var calls atomic.Int64
	start := time.Now()
	for range clients {
		g.Go(func() (err error) {
			for err == nil && time.Since(start) < 2*time.Second {
				err = call(int(calls.Add(1)))
			}
			return err
		})
	}
	rxtest.Must(t, g.Wait())
	return float64(calls.Load()) / time.Since(start).Seconds()
}

// startTritonPeer serves an ONNX file with a model of tools/peers/triton, and returns a function that calls it.
func startTritonPeer(t *testing.T, f *folder, peer, file, moreConfig string) func(oip.Tensor) error {
	source, dir := rxtest.Path("tools/peers/triton/"+peer), filepath.Join(t.TempDir(), "m")
	config, err := os.ReadFile(filepath.Join(source, "config.pbtxt"))
	rxtest.Must(t, err)
	rxtest.Must(t, os.CopyFS(dir, os.DirFS(source)))
	rxtest.Must(t, os.WriteFile(filepath.Join(dir, "config.pbtxt"), append(config, moreConfig...), 0o600))
	rxtest.Must(t, os.Symlink(file, filepath.Join(dir, "1/model.onnx")))

	address := freeAddr(t)
	host, port, _ := net.SplitHostPort(address)
	c := f.with(rxtest.Path("out/triton/tritonserver")).start("--allow-grpc=false --allow-metrics=false",
		"--http-address", host, "--http-port", port, "--model-repository", filepath.Dir(dir))
	c.await("Started HTTPService")
	transport := &http.Transport{MaxIdleConnsPerHost: 8}
	client := &oip.Client{BaseURL: "http://" + address, HTTP: &http.Client{Transport: transport}}
	return func(input oip.Tensor) error {
		_, err := client.Infer(t.Context(), "m", "", &oip.Request{Inputs: []oip.Tensor{input}}, true)
		return err
	}
}
