package e2e

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestTasksUseTheProxyOnlyByGrant(t *testing.T) {
	rxtest.Require(t, rxtest.Root, rxtest.Programs("curl"))
	t.Parallel()
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.Header.Set("Authorization", r.Header.Get("Proxy-Authorization"))
		if _, password, _ := r.BasicAuth(); password == "swordfish" {
			fmt.Fprintln(w, "fetched", r.Host)
		}
	}))
	defer proxy.Close()
	r := &runRegion{region: newRegion(t, 1, 1, "--min-heartbeat-ttl", "1m")}
	r.start()
	r.bootstrapACL()
	r.agentFlags = []string{"--allow-proxy", "granted"}
	r.agentEnv = []string{"HTTP_PROXY=http://lab:swordfish@" + proxy.Listener.Addr().String(), "NO_PROXY=none"}
	r.addNode(t, "one")

	const script = `env; if [ "$http_proxy" ]; then curl -sS http://192.0.2.1; else echo without a proxy; fi`
	for namespace, want := range map[string]string{"granted": "fetched 192.0.2.1", "other": "without a proxy"} {
		t.Run(namespace, func(t *testing.T) {
			_, _, err := r.call(http.MethodPut, 0, "/v1/namespace/"+namespace, map[string]string{"Name": namespace})
			rxtest.Must(t, err)
			env := append(r.clientEnv(0), "NOMAD_NAMESPACE="+namespace)
			out := newFolder(t, env, "get.sh", script).run(0, "run --memory 100 -- sh get.sh")
			out.has(t, want)
			if strings.Contains(out.text, "swordfish") {
				t.Errorf("the task sees the proxy's password:\n%s", out.text)
			}
		})
	}
}
