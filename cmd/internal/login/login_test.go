package login

import (
	"crypto/x509"
	"encoding/json"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestTokenGoesOnlyToItsAddresses(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	path, err := Login{Address: "https://a:7646", Gateway: "https://a:8080", Token: "secret"}.Save()
	rxtest.Must(t, err)
	info, err := os.Stat(path)
	rxtest.Must(t, err)
	if info.Mode().Perm() != 0o600 {
		t.Errorf("the file has the mode %v, want 0600", info.Mode())
	}

	saved, err := Load()
	rxtest.Must(t, err)
	for address, want := range map[string]string{
		"https://a:7646/": "secret", "https://a:8080": "secret", "http://a:7646": "", "https://a:76460": "", "": "",
	} {
		if got := saved.For(address).Token; got != want {
			t.Errorf("%q gets the token %q, want %q", address, got, want)
		}
	}
}

func TestURL(t *testing.T) {
	for address, want := range map[string]string{
		"10.0.0.1": "https://10.0.0.1:7646", "a:1": "https://a:1", "fd00::1": "https://[fd00::1]:7646",
		"http://127.0.0.1:7646/": "http://127.0.0.1:7646", "http://10.0.0.1:7646": "", "https://u:p@a": "",
	} {
		if got, err := URL(address); got != want {
			t.Errorf("%s: got %q (error: %v), want %q", address, got, err, want)
		}
	}
}

func TestDiscover(t *testing.T) {
	var offered [][]byte
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_ = json.NewEncoder(w).Encode(apitype.Region{CA: string(pki.EncodeChain(offered))})
	}))
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	own := server.Certificate()
	other, err := pki.NewCA("global", time.Hour, time.Now())
	rxtest.Must(t, err)

	for name, c := range map[string]struct {
		offered [][]byte
		pinned  *x509.Certificate
		trusted bool
	}{
		"the pinned CA":                {[][]byte{own.Raw}, own, true},
		"another region":               {[][]byte{own.Raw}, other.Cert, false},
		"an impostor that offers both": {[][]byte{own.Raw, other.Cert.Raw}, other.Cert, false},
	} {
		t.Run(name, func(t *testing.T) {
			offered = c.offered
			if _, err := Discover(t.Context(), server.URL, Pin(c.pinned)); (err == nil) != c.trusted {
				t.Errorf("got the error %v, want trusted = %v", err, c.trusted)
			}
		})
	}
}
