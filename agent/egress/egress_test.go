package egress

import (
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// allowing returns the rules of the namespace shop.
func allowing(network string) Rules {
	return Rules{Namespace: "shop", Allowed: []netip.Prefix{netip.MustParsePrefix(network)}}
}

func TestArtifactAddresses(t *testing.T) {
	for address, want := range map[string]bool{
		"127.0.0.1": false, "127.8.9.1": false, "::1": false, "::ffff:127.0.0.1": false, "0.0.0.0": false, "::": false,
		"169.254.169.254": false, "::ffff:169.254.169.254": false, "64:ff9b::a9fe:a9fe": false, "fe80::1%eth0": false,
		"fd00:ec2::254": false, "168.63.129.16": false, "224.0.0.1": false, "ff02::1": false,
		"10.0.0.1": true, "192.0.2.1": true, "fd00::1": true, "2001:db8::1": true, "64:ff9b::c000:201": true,
		"169.254.7.7": true, // allowed below
	} {
		c := allowing("169.254.7.0/24")
		dialer := guardDialer(&net.Dialer{}, c.mayFetchFrom)
		if err := dialer.Control("tcp", net.JoinHostPort(address, "80"), nil); (err == nil) != want {
			t.Errorf("%s: got error %v, want allowed = %t", address, err, want)
		}
	}
}

// TestOperatorProxy checks that tunnels pass through the proxy in the agent's environment, with its credentials.
func TestOperatorProxy(t *testing.T) {
	operator := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		conn, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			t.Error(err)
			return
		}
		defer conn.Close()
		_, _ = io.WriteString(conn, "HTTP/1.1 200 OK\r\n\r\n"+r.Host+" "+r.Header.Get("Proxy-Authorization"))
	}))
	defer operator.Close()
	p := NewProxy(allowing("127.0.0.1/32"), 1000)
	p.upstream = http.ProxyURL(&url.URL{
		Scheme: "http", Host: operator.Listener.Addr().String(), User: url.UserPassword("a", "b"),
	})
	conn, err := p.connect(t.Context(), "git.example:22")
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if got, err := io.ReadAll(conn); string(got) != "git.example:22 Basic YTpi" {
		t.Errorf("received %q, %v", got, err)
	}
	if _, err := p.connect(t.Context(), "169.254.169.254:80"); err == nil || !strings.Contains(err.Error(), "link-local") {
		t.Errorf("got error %v, want the metadata service to be refused", err)
	}
}

func TestCheckAddresses(t *testing.T) {
	alloc := &cluster.Allocation{AllocatedResources: &cluster.AllocatedResources{}}
	alloc.AllocatedResources.Shared.Ports = []cluster.PortMapping{{Label: "http", Value: 8080, HostIP: "192.0.2.2"}}
	rules := allowing("198.51.100.0/24")
	rules.Policy = func(namespace string, to netip.AddrPort, _ bool) error {
		if namespace == "shop" && to.Port() == 1 {
			return nil
		}
		return errors.New("another tenant")
	}
	for address, want := range map[string]string{
		"127.0.0.1:8080": "", "[::1]:8080": "", "192.0.2.1:8080": "", "192.0.2.2:8080": "",
		"127.0.0.1:8081": "own ports only", "192.0.2.3:8080": "this node only", "169.254.169.254:8080": "link-local",
		"[fe80::1%lo]:8080": "link-local", "203.0.113.2:1": "", "198.51.100.7:1": "", "198.51.100.7:2": "another tenant",
		"203.0.113.3:1": "--allow-check-network shop=203.0.113.3/32",
	} {
		dialer := CheckDialer(alloc, "192.0.2.1", "203.0.113.2", rules)
		err := dialer.Control("tcp", address, nil)
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got error %v, want %q", address, err, want)
		}
	}
}

func TestTaskAddressCannotLeadToHost(t *testing.T) {
	for _, ip := range []string{"127.0.0.1", "0.0.0.0", "169.254.169.254"} {
		if CheckDialer(&cluster.Allocation{}, "192.0.2.1", ip, Rules{}).Control("tcp", ip+":80", nil) == nil {
			t.Errorf("a task that claims the address %s may check it", ip)
		}
	}
}

func TestRelayHidesThePasswordAndKeepsTheRules(t *testing.T) {
	operator := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/error" {
			w.Header().Set("X-Squid-Error", "ERR_DNS_FAIL 0")
		} else if r.Header.Get("Proxy-Authorization") != "Basic YTpi" {
			w.WriteHeader(http.StatusForbidden)
		}
	}))
	defer operator.Close()
	p := NewProxy(Rules{}, 1<<20)
	p.upstream = http.ProxyURL(&url.URL{
		Scheme: "http", Host: operator.Listener.Addr().String(), User: url.UserPassword("a", "b"),
	})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	rxtest.Must(t, err)
	go p.relay(t.Context(), l, "secret")

	for name, c := range map[string]struct {
		secret, method, url string
		want                int
	}{
		"a download":             {"secret", "GET", "http://192.0.2.1", http.StatusOK},
		"another task":           {"guess", "GET", "http://192.0.2.1", http.StatusProxyAuthRequired},
		"an echo of the request": {"secret", "TRACE", "http://192.0.2.1", http.StatusMethodNotAllowed},
		"the proxy's error page": {"secret", "GET", "http://192.0.2.1/error", http.StatusBadGateway},
		"the proxy itself":       {"secret", "GET", operator.URL, http.StatusBadGateway},
		"the metadata service":   {"secret", "GET", "http://169.254.169.254", http.StatusBadGateway},
		"a name for the node":    {"secret", "GET", "http://a.localhost", http.StatusBadGateway},
	} {
		t.Run(name, func(t *testing.T) {
			relay := &url.URL{Scheme: "http", Host: l.Addr().String(), User: url.UserPassword(relayUser, c.secret)}
			request, err := http.NewRequestWithContext(t.Context(), c.method, c.url, nil)
			rxtest.Must(t, err)
			response, err := (&http.Transport{Proxy: http.ProxyURL(relay), DisableKeepAlives: true}).RoundTrip(request)
			rxtest.Must(t, err)
			defer response.Body.Close()
			if response.StatusCode != c.want {
				t.Errorf("got the status %d, want %d", response.StatusCode, c.want)
			}
		})
	}
}
