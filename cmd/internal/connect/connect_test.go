package connect

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// isolate replaces the developer's settings with a saved login, and with variables in the form NAME=VALUE.
func isolate(t *testing.T, saved login.Login, env ...string) {
	t.Helper()
	t.Setenv("HOME", t.TempDir())
	for _, name := range []string{
		"XDG_CONFIG_HOME", "NOMAD_ADDR", "NOMAD_UNIX_ADDR", "NOMAD_TOKEN", "NOMAD_NAMESPACE", "NOMAD_CACERT",
	} {
		t.Setenv(name, "")
	}
	for _, entry := range env {
		name, value, _ := strings.Cut(entry, "=")
		t.Setenv(name, value)
	}
	_, err := saved.Save()
	rxtest.Must(t, err)
}

func TestAddr(t *testing.T) {
	for _, tc := range []struct{ name, flag, env, saved, want string }{
		{"default", "", "", "", "http://" + local.DefaultHTTPAddr},
		{"login", "", "", "https://saved:1", "https://saved:1"},
		{"variable before login", "", "env:2", "https://saved:1", "http://env:2"},
		{"flag before variable", "[::1]:3", "env:2", "https://saved:1", "http://[::1]:3"},
		{"URL without a port", "https://flag", "", "", "https://flag"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			isolate(t, login.Login{Address: tc.saved}, "NOMAD_ADDR="+tc.env)
			if got := (&Flags{Address: tc.flag}).Addr(); got != tc.want {
				t.Errorf("got %q, want %q", got, tc.want)
			}
		})
	}
}

func TestTokenAndNamespace(t *testing.T) {
	// The server reports that the namespace "owner" owns the model, and describes the request in its answer.
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		seen := r.Header.Get("X-Nomad-Token") + "@" + r.URL.Query().Get("namespace")
		fmt.Fprintf(w, `{"Namespace":"owner","Description":%q}`, seen)
	}))
	defer server.Close()

	for _, tc := range []struct {
		name, loginAt, namespace string
		env                      []string
		want                     string // TOKEN@NAMESPACE
	}{
		{"saved token and the model's namespace", server.URL, "", nil, "saved@owner"},
		{"token of another server", "https://other:1", "", nil, "@owner"},
		{"variables", server.URL, "", []string{"NOMAD_TOKEN=env", "NOMAD_NAMESPACE=env"}, "env@env"},
		{"flag before variable", server.URL, "flag", []string{"NOMAD_NAMESPACE=env"}, "saved@flag"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			isolate(t, login.Login{Address: tc.loginAt, Token: "saved"}, tc.env...)
			api, err := (&Flags{Address: server.URL}).ClientForModel(t.Context(), tc.namespace, "m")
			rxtest.Must(t, err)
			m, err := api.Model(t.Context(), "m")
			rxtest.Must(t, err)

			if m.Description != tc.want {
				t.Errorf("got %q, want %q", m.Description, tc.want)
			}
		})
	}
}

func TestServerNameAppliesWithSystemCAs(t *testing.T) {
	isolate(t, login.Login{})
	names := make(chan string, 1)
	server := httptest.NewUnstartedServer(nil)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.TLS = &tls.Config{GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		select {
		case names <- hello.ServerName:
		default:
		}
		return nil, errors.New("only the name matters")
	}}
	server.StartTLS()
	defer server.Close()

	const want = "server.example.com"
	api, err := (&Flags{Address: server.URL, ServerName: want}).Client()
	rxtest.Must(t, err)
	_, err = api.Region(t.Context())
	if len(names) == 0 {
		t.Fatalf("the server saw no handshake: %v", err)
	}
	if got := <-names; got != want {
		t.Errorf("got the name %q, want %q", got, want)
	}
}

func TestCompletionOffersOnlyPlainNames(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `[{"ID":"train-1"},{"ID":"train$(id)"},{"ID":"train 2"},{"ID":"serve"}]`)
	}))
	defer server.Close()
	isolate(t, login.Login{Address: server.URL})

	got, _ := completeArgument(&cobra.Command{Use: "status [JOB]"}, nil, "tr")
	if want := []string{"train-1"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestUnknownTokenHasANextStep(t *testing.T) {
	for _, tc := range []struct{ name, token, answer, wantEnd string }{
		{"saved login", "", "ACL token not found", "and run `rxvision login`"},
		{"variable", "old", "ACL token not found", "check NOMAD_TOKEN, which overrides `rxvision login`"},
		{"another error", "old", "Permission denied", "Permission denied"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				w.WriteHeader(http.StatusForbidden)
				fmt.Fprint(w, tc.answer)
			}))
			defer server.Close()
			isolate(t, login.Login{Address: server.URL, Token: "saved"}, "NOMAD_TOKEN="+tc.token)
			cmd := Command(&cobra.Command{Use: "list"}, func(_ *Flags, api *client.Client, _ []string) error {
				_, err := api.Jobs(t.Context(), "")
				return err
			})
			ApplyConventions(cmd)

			if got := fmt.Sprint(cmd.RunE(cmd, nil)); !strings.HasSuffix(got, tc.wantEnd) {
				t.Errorf("got %q, want it to end with %q", got, tc.wantEnd)
			}
		})
	}
}
