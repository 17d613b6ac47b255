package login

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/pki"
)

// Files beside the saved login, for other programs.
const (
	browserCAFile = "ca.pem"
	fullCAFile    = "region-ca.pem"
	tokenFile     = "token"
)

const probeTimeout = 3 * time.Second

// Delete removes the saved login, and the files of Export.
func Delete() error {
	path, err := Path()
	if err != nil {
		return err
	}
	return removeFiles(filepath.Dir(path), filepath.Base(path), browserCAFile, fullCAFile, tokenFile)
}

func removeFiles(dir string, names ...string) error {
	for _, name := range names {
		if err := os.Remove(filepath.Join(dir, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// Export writes the files that browsers, curl and OpenAI's clients need into dir, and prints how to use them. It never
// prints the token. The region's browser CA may be "".
func (l Login) Export(ctx context.Context, out io.Writer, dir, browserCA string) error {
	if err := removeFiles(dir, browserCAFile, fullCAFile, tokenFile); err != nil {
		return err
	}
	target := l.Address + "/v1/jobs"
	if l.Gateway != "" {
		target = l.Gateway + "/v1/models"
	}
	quoted := func(name string) string { return shellWord(filepath.Join(dir, name)) }

	files := map[string]string{browserCAFile: browserCA, tokenFile: l.Token}
	curl := "curl"
	variables := "OPENAI_BASE_URL=" + shellWord(l.Gateway+"/v1")
	if ca := l.chooseCA(ctx, target, browserCA); ca != "" {
		name := fullCAFile
		if ca == browserCA {
			name = browserCAFile
		}
		files[name] = ca
		curl += " --cacert " + quoted(name)
		variables += " SSL_CERT_FILE=" + quoted(name)
	}
	key := "none"
	if l.Token != "" {
		key = "$(cat " + quoted(tokenFile) + ")"
		curl += ` -H @<(echo "Authorization: Bearer ` + key + `")` // keeps the token out of the process list
	}

	for name, text := range files {
		if text == "" {
			continue
		}
		if err := pki.Replace(filepath.Join(dir, name), []byte(text), pki.ModeKey); err != nil {
			return err
		}
	}

	fmt.Fprintf(out, "\nThe console is at %s/ui/\n", l.Address)
	if browserCA != "" {
		fmt.Fprintf(out, "If your browser warns, import %s as an authority.\n", quoted(browserCAFile))
	}
	fmt.Fprintf(out, "\nWith curl:\n  %s %s\n", curl, shellWord(target))
	if l.Gateway != "" {
		fmt.Fprintf(out, "With the openai package:\n  %s OPENAI_API_KEY=%s python app.py\n", variables, key)
	}
	return nil
}

// chooseCA returns the narrowest CA with which other programs can verify a URL, or "" for the system's CAs. If the URL
// is unreachable, it returns the region's.
func (l Login) chooseCA(ctx context.Context, url, browserCA string) string {
	if !strings.HasPrefix(url, "https://") {
		return ""
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	for _, ca := range []string{browserCA, "", l.CA} {
		if verifies(ctx, url, ca) {
			return ca
		}
	}
	return cmp.Or(browserCA, l.CA)
}

// verifies reports whether a URL answers a client that trusts the CA.
func verifies(ctx context.Context, url, ca string) bool {
	request, err := http.NewRequestWithContext(ctx, http.MethodHead, url, nil)
	if err != nil {
		return false
	}
	config := Login{CA: ca}.TLS()
	if config != nil {
		config.NextProtos = nil // other programs do not announce their CA
	}
	response, err := newTransport(config).RoundTrip(request)
	if err != nil {
		return false
	}
	response.Body.Close()
	return true
}

func shellWord(word string) string { return show.ShellWords([]string{word}) }
