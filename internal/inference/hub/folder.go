package hub

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// A Folder is a folder of a repository at one commit, or a single file. Its files are streamed, so that weights need
// no room on the local disk.
type Folder struct {
	Address Address // with the commit filled in

	client  *Client
	entries map[string]entry // by path relative to the folder
}

// Folder lists the files that an address names.
func (c *Client) Folder(ctx context.Context, from Address) (*Folder, error) {
	f := &Folder{Address: from, client: c, entries: map[string]entry{}}
	var all map[string]entry
	var err error
	if f.Address.Revision, err = c.resolve(ctx, from); err == nil {
		all, err = c.list(ctx, f.Address, filepath.Join(c.directory(f.Address), listFile))
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", from, err)
	}

	for name, e := range all {
		if rest, inside := strings.CutPrefix(name, from.Path+"/"); inside || from.Path == "" {
			f.entries[rest] = e
		} else if name == from.Path {
			f.entries[path.Base(name)] = e
		}
	}
	return f, nil
}

// Names returns the sorted paths of the files, relative to the folder.
func (f *Folder) Names() []string { return slices.Sorted(maps.Keys(f.entries)) }

// Stat returns a file's digest, as sha256:<hex>, and its size in bytes. The hub lists that digest only for large files.
// Stat reads the others, and verifies them.
func (f *Folder) Stat(ctx context.Context, name string) (digest string, size int64, err error) {
	e := f.entries[name]
	if e.LFS != nil {
		return "sha256:" + e.LFS.OID, e.Size, nil
	}
	sum := sha256.New()
	if err := f.Read(ctx, name, func(r io.Reader) error { return e.copy(sum, r, func(int64, int64) {}) }); err != nil {
		return "", 0, fmt.Errorf("download %s: %w", e.Path, err)
	}
	return fmt.Sprintf("sha256:%x", sum.Sum(nil)), e.Size, nil
}

// Read calls read with the content of a file. The caller must verify it against the digest from Stat.
func (f *Folder) Read(ctx context.Context, name string, read func(io.Reader) error) error {
	return f.client.get(ctx, f.Address.route(f.entries[name]), func(_ http.Header, body io.Reader) error {
		return read(body)
	})
}

// Size returns the size of a file, in bytes.
func (f *Folder) Size(name string) int64 { return f.entries[name].Size }

// Download fetches a file into the cache, unless it is there, and returns its local path. It verifies the content.
func (f *Folder) Download(ctx context.Context, name string) (string, error) {
	dir := f.client.directory(f.Address)
	file := filepath.Join(dir, "files", f.entries[name].Path)
	if err := f.client.fetch(ctx, f.Address, f.entries[name], file); err != nil {
		return "", fmt.Errorf("%s: %w", f.Address, err)
	}
	return file, f.client.Keep(dir)
}

// route returns the path of the URL that downloads a file of a's commit.
func (a Address) route(e entry) string {
	return (&url.URL{Path: "/" + a.Repository + "/resolve/" + a.Revision + "/" + e.Path}).EscapedPath()
}
