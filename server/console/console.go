// Package console holds the web console: its files, and the summaries of a region that its pages show.
//
// The pages are written in TypeScript, in src. `make console` builds them into dist, which is committed and embedded.
// Package api authenticates requests and passes the caller's permissions to Views, which omits what they do not cover.
// DESIGN.md explains the decisions.
package console

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"embed"
	"fmt"
	"io/fs"
	"net/http"
	"path"
	"strings"
	"sync"
	"time"
)

//go:embed dist
var dist embed.FS

// policy is the content security policy, except for styles. Names, logs and model outputs come from other tenants.
const policy = "default-src 'none'; script-src 'self'; connect-src 'self'; img-src 'self' blob:; base-uri 'none'; " +
	"form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'"

// contentTypes does not depend on the host's mime.types.
var contentTypes = map[string]string{
	".html": "text/html; charset=utf-8",
	".js":   "text/javascript; charset=utf-8",
	".css":  "text/css; charset=utf-8",
	".jpg":  "image/jpeg",
	".png":  "image/png",
	".svg":  "image/svg+xml",
	".txt":  "text/plain; charset=utf-8",
}

type file struct {
	plain, compressed []byte
	digest            string
}

// files maps the names in dist to their contents. Each file is compressed when it is first requested.
var files = sync.OnceValue(func() map[string]func() file {
	all := map[string]func() file{}
	_ = fs.WalkDir(dist, "dist", func(name string, entry fs.DirEntry, _ error) error { // embedded files cannot fail
		if !entry.IsDir() {
			all[strings.TrimPrefix(name, "dist/")] = sync.OnceValue(func() file { return load(name) })
		}
		return nil
	})
	return all
})

func load(name string) file {
	plain, _ := dist.ReadFile(name) // the name comes from the same file system
	var compressed bytes.Buffer
	z := gzip.NewWriter(&compressed)
	_, _ = z.Write(plain) // a buffer accepts every write
	_ = z.Close()
	return file{plain, compressed.Bytes(), fmt.Sprintf("%.8x", sha256.Sum256(plain))}
}

// ServeFile responds with the file at /ui/NAME. Every name outside assets/ is a view, and gets the console's one page.
// ServeFile writes nothing and returns false if there is no such asset.
func ServeFile(w http.ResponseWriter, r *http.Request, name string, acceptsGzip bool) bool {
	styles := "; style-src 'self'"
	if strings.HasPrefix(name, "terminal/") {
		styles += " 'unsafe-inline'" // xterm.js writes style elements
	}
	caching := "public, max-age=31536000, immutable" // an asset's name includes a hash of its content
	if !strings.HasPrefix(name, "assets/") {
		caching = "no-cache"
		if files()[name] == nil {
			name = "index.html"
		}
	}
	open := files()[name]
	if open == nil {
		return false
	}

	f := open()
	h := w.Header()
	h.Set("Content-Type", contentTypes[path.Ext(name)])
	h.Set("Content-Security-Policy", policy+styles)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	h.Set("Cache-Control", caching)
	h.Set("Vary", "Accept-Encoding")
	h.Set("ETag", `W/"`+f.digest+`"`)
	body := f.plain
	if acceptsGzip {
		h.Set("Content-Encoding", "gzip")
		body = f.compressed
	}
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(body))
	return true
}
