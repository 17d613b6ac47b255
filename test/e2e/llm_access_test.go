package e2e

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestLLMThroughCDN streams through the jobs of the CDN and the load balancer. The server has one slot, and sends
// nothing more until the client has read the first event.
func TestLLMThroughCDN(t *testing.T) {
	rxtest.Require(t, rxtest.Part("llm"), rxtest.Root, rxtest.Programs("/usr/sbin/varnishd"))
	b := startBalancer(t)
	b.dev.rxvision(0, "job", "run",
		testModelJob(t, "raw_exec", ownHost, "rx_model_protocol = \"openai\"\nrx_model_slots = \"1\"", ""))
	gateways := b.startGateways(1, "0s")
	b.deploy()
	b.awaitState("UP", addrsOf(gateways)...)

	rxtest.Must(t, os.Chmod(filepath.Dir(t.TempDir()), 0o755)) // Varnish reads its files as another user
	cdn := freeAddr(t)
	pem := func(name string) string { return tail(b.region.path(name+".pem"), 1<<20) }
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	run := exec.CommandContext(ctx, rxtest.Nomad(t), "job", "run", "-address", b.nomad, "-var", "cdn_ca="+pem("ca"),
		"-var", "cdn_cert_file="+write(t, "edge.pem", pem("gateway")+pem("gateway-key")), "-var", "cdn_cache_mb=64",
		"-var", "cdn_origin="+b.api, "-var", "cdn_origin_name=rxvision-haproxy.service.consul",
		"-var", "cdn_bind=127.0.0.1", "-var", "cdn_port="+freePort(t),
		"-var", "port="+portOf(b.addr), "-var", "cdn_inference_port="+portOf(cdn), "cdn.nomad.hcl")
	run.Dir = rxtest.Path("jobs/platform")
	if out, err := run.CombinedOutput(); err != nil {
		t.Fatalf("nomad job run: %v\n%s", err, out)
	}

	for major := 1; major <= 2; major++ {
		for _, tc := range []struct{ name, want string }{
			{"abandoned", ""}, // the next request needs its slot
			{"complete", "data: [DONE]"},
			{"broken", `data: {"error":`},
		} {
			t.Run(fmt.Sprintf("%s over HTTP %d", tc.name, major), func(t *testing.T) {
				ctx, leave := context.WithTimeout(t.Context(), 45*time.Second) // before the gateway would free the slot
				defer leave()
				file := filepath.Join(t.TempDir(), "finish")
				body, err := newLLMClient("https://"+cdn, major).chat(ctx,
					map[string]any{"model": "own", "stream": true, "file": file, "break": tc.name == "broken"})
				rxtest.Must(t, err)
				defer body.Close()
				events := bufio.NewReader(body)
				first, err := events.ReadString('\n')
				rxtest.Must(t, err)
				result{text: first}.has(t, `"content":"first"`)
				if tc.want == "" {
					return
				}

				rxtest.Must(t, os.WriteFile(file, nil, 0o600))
				rest, err := io.ReadAll(events)
				rxtest.Must(t, err)
				result{text: string(rest)}.has(t, tc.want)
			})
		}
	}
}

// TestLLMWithACLs calls the OpenAI API with the tokens of a real region.
func TestLLMWithACLs(t *testing.T) {
	rxtest.Require(t, rxtest.Part("llm"), rxtest.Root, rxtest.Programs("nft"))
	r, gateway, _ := startServingRegion(t)
	const meta = "rx_model_protocol = \"openai\"\nrx_model_engine = \"llama.cpp\"" // this server only streams
	r.run("job", "run", "--detach", testModelJob(t, "exec", ownHost, meta, ""))
	issue := func(model, capability string) (accessor, secret string) {
		rules := fmt.Sprintf("model %q { capabilities = [%q] }", model, capability)
		r.nomad(0, 0, "acl", "policy", "apply", model+capability, write(t, "policy.hcl", rules))
		out := r.nomad(0, 0, "acl", "token", "create", "-policy", model+capability).text
		ids := regexp.MustCompile(`[0-9a-f-]{36}`).FindAllString(out, 2)
		return ids[0], ids[1]
	}
	accessor, caller := issue("own", "infer")
	_, reader := issue("own", "read")
	_, stranger := issue("other", "infer")
	ask := func(method, path, secret, body string) result {
		header := map[string]string{}
		if secret != "" {
			header["Authorization"] = "Bearer " + secret
		}
		status, text, _ := send(method, "http://"+gateway+path, header, strings.NewReader(body))
		return result{fmt.Sprint(status, " ", text), status}
	}
	const request = `{"model":"own","file":"/"}`
	chat := func(secret string) result { return ask(http.MethodPost, "/v1/chat/completions", secret, request) }
	r.await("the model answers", func() bool { return chat(caller).code == http.StatusOK })
	chat(caller).has(t, `"content":"firstlast"`)

	for _, route := range []string{"chat/completions", "completions", "responses", "embeddings"} {
		t.Run(route, func(t *testing.T) {
			for secret, status := range map[string]string{"": "401", "sk-unknown": "401", reader: "403", stranger: "403"} {
				ask(http.MethodPost, "/v1/"+route, secret, request).has(t, status+` {"error":{`)
			}
			ask(http.MethodPost, "/v1/"+route, stranger, `{"model":"absent"}`).has(t, "403 ")
		})
	}
	t.Run("models", func(t *testing.T) {
		ask(http.MethodGet, "/v1/models", caller, "").has(t, `"data":[{"id":"own"`)
		ask(http.MethodGet, "/v1/models/own", caller, "").has(t, `"id":"own"`)
		ask(http.MethodGet, "/v1/models", stranger, "").has(t, "403 ", `for model \"NAME\" the token needs`)
		ask(http.MethodGet, "/v1/models/own", stranger, "").has(t, "403 ")
	})
	t.Run("only operators see a client's tokens", func(t *testing.T) {
		ask(http.MethodGet, "/metrics", r.token, "").has(t, `model_tokens_total{client="`+accessor)
		if got := ask(http.MethodGet, "/metrics", stranger, "").text; strings.Contains(got, accessor) {
			t.Errorf("another tenant sees the client %s", accessor)
		}
	})

	r.nomad(0, 0, "acl", "token", "delete", accessor)
	r.await("the deleted token is refused", func() bool { return chat(caller).code == http.StatusUnauthorized })
}

// TestLLMWeightsInBucket passes a file of hundreds of parts through a real S3 server to a node, which verifies it.
func TestLLMWeightsInBucket(t *testing.T) {
	rxtest.Require(t, rxtest.Part("llm"), rxtest.Root, rxtest.Programs("nft"))
	bucket, _ := startRealS3(t, false)
	r, _, _ := startServingRegion(t, "--blobs", bucket)
	r.nomad(0, 0, "namespace", "apply", write(t, "ns.hcl", "name = \"default\"\nmeta { rx_max_model_gb = \"3\" }"))

	slowly := func(args ...string) result { // without the time limit of r.run
		cmd := exec.CommandContext(t.Context(), binary, args...)
		cmd.Env = append(os.Environ(), r.clientEnv(0)...)
		out, _ := cmd.CombinedOutput()
		return result{string(out), cmd.ProcessState.ExitCode()}
	}
	push := func(zeros int64) result {
		f, err := os.Create(r.path("m.gguf"))
		rxtest.Must(t, err)
		_, err = f.WriteAt([]byte("end"), zeros)
		rxtest.Must(t, errors.Join(err, f.Close()))
		return slowly("model", "push", "large", f.Name())
	}
	push(2<<30).has(t, "model large version 1")
	push(1<<30).has(t, "leave 1073741821 bytes of 3 GiB")

	program, err := os.Executable()
	rxtest.Must(t, err)
	run := slowly("job", "run", write(t, "large.hcl", fmt.Sprintf(`job "large" {
  update { min_healthy_time = "1ms" }
  task "t" {
    driver = "exec"
    config {
      command = "sh"
      args = ["-c", "tail -c 3 /model/m.gguf | grep end && exec $0 $@", %q, %q, "${RX_MODEL_HOST}:${RX_MODEL_PORT}"]
    }
    resources { memory = 512 }
    meta {
      rx_model          = "large"
      rx_model_protocol = "openai"
    }
  }
}`, program, modelServerCommand)))
	if run.code != 0 {
		t.Fatalf("job run: %s", run.text)
	}
	readyReplica(t, func(path string, out any) { r.get(0, path, out) }, "large")
}
