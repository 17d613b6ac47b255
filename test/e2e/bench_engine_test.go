package e2e

import (
	"bufio"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/rxtest"
)

const (
	benchGGUF    = "out/llm/smol.gguf"
	engineRounds = 5
)

// An engineBench compares a GGUF file that is deployed with the defaults with the same command, started by hand.
type engineBench struct {
	*deployer
	args    []string // of the deployed llama-server
	figures map[string]float64
}

func benchEngine(t *testing.T) {
	rxtest.Require(t, rxtest.Part("bench-llm"), rxtest.Root, rxtest.Programs("micromamba"))
	b := &engineBench{deployer: startForEngines(t, nil, nil).deployer(t), figures: map[string]float64{}}
	s := b.deploy(t, "smol", rxtest.Path(benchGGUF))
	pid := b.findServer(s)

	t.Run("tokens", b.measureTokens)
	t.Run("memory", func(t *testing.T) {
		converse(t, b.gateway(), 1000, 2)
		peak := float64(peakMemory(pid)) / 1024
		if peak == 0 {
			t.Fatal("the server has ended")
		}
		b.figures["peak_mib"] = peak
		b.figures["peak_against_reservation"] = peak / s.reservedMiB
	})
	t.Run("start", b.measureStart)
	t.Logf("MEASURED %v", b.figures)
	writeFigures(t, "llm-engine", b.figures)
}

// findServer sets b.args.
func (b *engineBench) findServer(s deployedServer) (pid int) {
	port := s.url[strings.LastIndex(s.url, ":")+1:]
	files, _ := filepath.Glob("/proc/[0-9]*/cmdline")
	for _, file := range files {
		words := strings.Split(strings.TrimSuffix(tail(file, 1<<16), "\x00"), "\x00")
		if filepath.Base(words[0]) == "llama-server" && slices.Contains(words, port) {
			b.args = words[1:]
			_, err := fmt.Sscanf(file, "/proc/%d/", &pid)
			rxtest.Must(b.t, err)
			return pid
		}
	}
	b.t.Fatalf("no llama-server listens at %s", s.url)
	return 0
}

// serveByHand starts a program, and waits until a URL answers.
func serveByHand(t *testing.T, url, program string, env []string, args ...string) (stop func()) {
	cmd := exec.Command(rxtest.Path(program), args...)
	cmd.Env = append(os.Environ(), env...)
	rxtest.Must(t, cmd.Start())
	stop = sync.OnceFunc(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		_ = cmd.Wait()
	})
	t.Cleanup(stop)
	rxtest.Await(t, url+" answers", func() bool {
		status, _, _ := send(http.MethodGet, url, nil, nil)
		return status == http.StatusOK
	})
	return stop
}

func (b *engineBench) argument(flag string) *string { return &b.args[slices.Index(b.args, flag)+1] }

func (b *engineBench) startLlama(t *testing.T) (url string, stop func()) {
	*b.argument("--port") = freePort(t)
	*b.argument("--model") = rxtest.Path(benchGGUF)
	url = "http://" + net.JoinHostPort(*b.argument("--host"), *b.argument("--port"))
	return url, serveByHand(t, url+"/health", "out/tools/llama/bin/llama-server", nil, b.args...)
}

func (b *engineBench) startOllama(t *testing.T) (url string) {
	const program = "out/tools/ollama/bin/ollama"
	url = "http://" + freeAddr(t)
	env := []string{
		"HOME=" + t.TempDir(), "OLLAMA_HOST=" + url, "OLLAMA_NO_CLOUD=1", "OLLAMA_CONTEXT_LENGTH=4096",
		"OLLAMA_NUM_PARALLEL=" + *b.argument("--parallel"),
	}
	serveByHand(t, url, program, env, "serve")
	file := write(t, "Modelfile", "FROM "+rxtest.Path(benchGGUF)+"\nPARAMETER num_thread "+*b.argument("--threads"))
	b.must("env", append(env, rxtest.Path(program), "create", "smol", "-f", file)...)
	return url
}

// converse has eight clients start conversations that all differ. It returns the generated tokens per second.
func converse(t *testing.T, url string, conversations, tokens int) float64 {
	var generated atomic.Int64
	var clients errgroup.Group
	clients.SetLimit(8)
	start := time.Now()
	for range conversations {
		clients.Go(func() error {
			body, err := newLLMClient(url, 1).chat(t.Context(), map[string]any{
				"model": "smol", "max_tokens": tokens, "temperature": 0, "messages": []map[string]string{
					{"role": "system", "content": rand.Text()[:8]}, {"role": "user", "content": "Tell a long story."},
				},
			})
			if err != nil {
				return err
			}
			var reply struct {
				Usage struct {
					Tokens int64 `json:"completion_tokens"`
				}
			}
			err = json.NewDecoder(body).Decode(&reply)
			generated.Add(reply.Usage.Tokens)
			return errors.Join(err, body.Close())
		})
	}
	rxtest.Must(t, clients.Wait())
	return float64(generated.Load()) / time.Since(start).Seconds()
}

// takeTurns stores the median of each measurement, after one round that warms up.
func (b *engineBench) takeTurns(measurements map[string]func() float64) {
	results := map[string][]float64{}
	for range 1 + engineRounds {
		for name, measure := range measurements {
			results[name] = append(results[name], measure())
		}
	}
	for name, values := range results {
		b.t.Logf("MEASURED %s: %.2f", name, values[1:])
		b.figures[name] = slices.Sorted(slices.Values(values[1:]))[engineRounds/2]
	}
}

func (b *engineBench) measureTokens(t *testing.T) {
	rate := func(url string) func() float64 { return func() float64 { return converse(t, url, 16, 32) } }
	direct, _ := b.startLlama(t)
	b.takeTurns(map[string]func() float64{
		"tokens_per_second":        rate(b.gateway()),
		"direct_tokens_per_second": rate(direct),
		"ollama_tokens_per_second": rate(b.startOllama(t)),
	})
	b.figures["tokens_against_direct"] = b.figures["tokens_per_second"] / b.figures["direct_tokens_per_second"]
}

func (b *engineBench) measureStart(t *testing.T) {
	firstToken := func(url string, start time.Time) float64 {
		body, err := newLLMClient(url, 1).chat(t.Context(), map[string]any{"model": "smol", "stream": true, "max_tokens": 1})
		rxtest.Must(t, err)
		defer body.Close()
		for lines := bufio.NewScanner(body); !strings.HasPrefix(lines.Text(), "data: {"); {
			if !lines.Scan() {
				t.Fatalf("%s sent no token (error: %v)", url, lines.Err())
			}
		}
		return time.Since(start).Seconds()
	}
	b.must(binary, "model", "deploy", "smol", "--replicas", "0:1")
	b.takeTurns(map[string]func() float64{
		"start_seconds": func() float64 {
			b.scaleToZero(t)
			return firstToken(b.gateway(), time.Now())
		},
		"direct_start_seconds": func() float64 {
			start := time.Now()
			url, stop := b.startLlama(t)
			defer stop()
			return firstToken(url, start)
		},
	})
	b.figures["start_added_seconds"] = b.figures["start_seconds"] - b.figures["direct_start_seconds"]
}

func (b *engineBench) scaleToZero(t *testing.T) {
	type alloc struct{ TaskGroup, ClientStatus string }
	b.await("no replica runs", func() bool {
		var list []alloc
		b.get("/v1/job/smol/allocations", &list)
		i := slices.IndexFunc(list, func(a alloc) bool { return a.ClientStatus != "complete" })
		if i >= 0 { // this is refused during a deployment
			request := fmt.Sprintf(`{"Count": 0, "Target": {"Group": %q}}`, list[i].TaskGroup)
			_, _, err := send(http.MethodPost, b.http()+"/v1/job/smol/scale", nil, strings.NewReader(request))
			rxtest.Must(t, err)
			time.Sleep(2 * time.Second)
		}
		return i < 0
	})
}
