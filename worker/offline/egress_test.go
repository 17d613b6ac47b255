package offline

import (
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/agent/egress"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestBucketFollowsTheNodesRules(t *testing.T) {
	private := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		t.Errorf("the node's own service got %s %s", r.Method, r.URL)
	}))
	defer private.Close()

	routes := http.NewServeMux()
	routes.HandleFunc("/bucket/here", func(http.ResponseWriter, *http.Request) {})
	routes.Handle("/bucket/moved", http.RedirectHandler(private.URL, http.StatusTemporaryRedirect))
	allowed, err := net.Listen("tcp", "127.0.0.2:0")
	rxtest.Must(t, err)
	public := &httptest.Server{Listener: allowed, Config: &http.Server{Handler: routes}}
	public.Start()
	defer public.Close()

	t.Chdir(t.TempDir())
	t.Setenv(batch.EgressVariable, batch.EgressSocket)
	socket, err := net.Listen("unix", batch.EgressSocket)
	rxtest.Must(t, err)
	go egress.Rules{Allowed: []netip.Prefix{netip.MustParsePrefix("127.0.0.2/32")}}.Answer(t.Context(), socket)

	get := func(endpoint, key string) error {
		b, err := openBucket(t.Context(), cluster.Location{
			Kind: cluster.LocationS3, Name: "bucket", Endpoint: endpoint,
		}, func(err error) {
			t.Fatalf("the worker waits after: %v", err)
		})
		rxtest.Must(t, err)
		defer b.Close()
		_, err = b.get(t.Context(), key)
		return err
	}

	rxtest.Must(t, get(public.URL, "here"))
	if get(public.URL, "moved") == nil {
		t.Error("a redirect has succeeded")
	}
	for _, host := range []string{"127.0.0.1", "localhost", "0.0.0.0", "[::ffff:127.0.0.1]", "169.254.169.254"} {
		if err := get(strings.Replace(private.URL, "127.0.0.1", host, 1), "here"); !errors.Is(err, errForbidden) {
			t.Errorf("%s: got %v, want a refusal", host, err)
		}
	}
}
