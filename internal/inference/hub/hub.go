// Package hub downloads ONNX models from the Hugging Face Hub into a local cache, and streams folders of other weights.
package hub

import (
	"cmp"
	"context"
	"crypto/sha1"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
	"github.com/rxvision/rxvision/internal/inference/onnxfile"
	"github.com/rxvision/rxvision/internal/origin"
)

// Scheme starts the address of a model on the hub.
const Scheme = "hf://"

// Limits on the hub's responses.
const (
	maxJSON  = 32 << 20 // bytes
	maxPages = 100      // of a repository's list of files
)

var (
	addressForm = regexp.MustCompile(`^` + Scheme + `(\w[\w.-]*/\w[\w.-]*)(?:@(refs/\w+/[^/]+|[^/]+))?(?:/(.*))?$`)
	commitForm  = regexp.MustCompile(`^[0-9a-f]{40}$`)
	nextPage    = regexp.MustCompile(`<[^>?]*\?([^>]*)>;\s*rel="next"`)
)

// Address names a model on the hub.
type Address struct {
	Repository string // ORG/MODEL
	Revision   string // a branch, a tag, a commit or a reference such as refs/pr/1
	Path       string // a file or folder in the repository; may be empty
}

// Parse parses hf://ORG/MODEL[@REVISION][/PATH]. The default revision is main. A slash in a branch name is written %2F.
func Parse(text string) (Address, error) {
	if m := addressForm.FindStringSubmatch(text); m != nil {
		if revision, err := url.PathUnescape(cmp.Or(m[2], "main")); err == nil {
			return Address{Repository: m[1], Revision: revision, Path: strings.Trim(m[3], "/")}, nil
		}
	}
	return Address{}, fmt.Errorf("%q: expected %sORG/MODEL, optionally followed by @REVISION and /FILE.onnx", text, Scheme)
}

func (a Address) String() string { return Scheme + path.Join(a.Repository+"@"+a.Revision, a.Path) }

// Client downloads models.
type Client struct {
	Endpoint   string        // URL of the hub or a mirror
	Token      string        // sent only to the endpoint; may be empty
	Timeout    time.Duration // longest time without progress
	Cache      string        // directory for the downloads
	CacheBytes int64         // size above which the least recently used downloads are removed
	// Progress is called for each file that must be downloaded. The result is called with the bytes received so far.
	Progress func(name string) func(done, total int64)
}

// FromEnvironment returns a client that follows the variables of Hugging Face's own: HF_ENDPOINT, HF_TOKEN and
// HF_HUB_DOWNLOAD_TIMEOUT. Without HF_TOKEN, it uses the token that `hf auth login` has saved. The caller sets
// Progress.
func FromEnvironment() (*Client, error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		return nil, fmt.Errorf("no directory for downloads: %w", err)
	}
	c := &Client{
		Endpoint: strings.TrimRight(cmp.Or(os.Getenv("HF_ENDPOINT"), "https://huggingface.co"), "/"),
		Token:    strings.TrimSpace(os.Getenv("HF_TOKEN")),
		Cache:    filepath.Join(cache, "rxvision", "hub"), CacheBytes: 20 << 30,
	}
	seconds := cmp.Or(os.Getenv("HF_HUB_DOWNLOAD_TIMEOUT"), "60")
	if c.Timeout, err = time.ParseDuration(seconds + "s"); err != nil || c.Timeout <= 0 {
		return nil, fmt.Errorf("HF_HUB_DOWNLOAD_TIMEOUT: expected a number of seconds, got %q", seconds)
	}

	if c.Token == "" {
		home := cmp.Or(os.Getenv("HF_HOME"), filepath.Join(cache, "huggingface"))
		saved, _ := os.ReadFile(cmp.Or(os.Getenv("HF_TOKEN_PATH"), filepath.Join(home, "token"))) // optional
		c.Token = strings.TrimSpace(string(saved))
	}
	return c, nil
}

// entry is a file or folder of a repository, as the hub lists it.
type entry struct {
	Type, Path string
	Size       int64
	OID        string                // Git's object ID
	LFS        *struct{ OID string } // the SHA-256 of a large file
}

// Download fetches a model's ONNX file with its weights and its companions; see modeldir.Companions. Every file is
// verified against the hub's digest, also when it is already in the cache. A cached model whose address names a commit
// needs no network.
//
// Download returns the local ONNX file, and its address with the commit and the path filled in. It also writes that
// address beside the file; see modelconfig.SourceSuffix.
func (c *Client) Download(ctx context.Context, from Address) (file string, exact Address, err error) {
	exact = from
	if exact.Revision, err = c.resolve(ctx, from); err == nil {
		file, err = c.download(ctx, &exact)
	}
	if err != nil {
		return "", exact, fmt.Errorf("%s: %w", from, err)
	}
	return file, exact, nil
}

// DownloadPinned fetches one file of a commit, whose SHA-256 and size the caller knows, and returns its local path. A
// cached copy needs no network.
func (c *Client) DownloadPinned(ctx context.Context, from Address, digest string, size int64) (string, error) {
	dir := c.directory(from)
	file := filepath.Join(dir, "files", from.Path)
	pinned := entry{Path: from.Path, Size: size, LFS: &struct{ OID string }{digest}}
	if err := c.fetch(ctx, from, pinned, file); err != nil {
		return "", fmt.Errorf("%s: %w", from.Repository, err)
	}
	return file, c.trim(dir)
}

// resolve returns the commit of a's revision.
func (c *Client) resolve(ctx context.Context, a Address) (string, error) {
	if commitForm.MatchString(a.Revision) {
		return a.Revision, nil
	}
	var info struct{ SHA string }
	if _, err := c.getJSON(ctx, "/api/models/"+a.Repository+"/revision/"+url.PathEscape(a.Revision), &info); err != nil {
		return "", err
	}
	if !commitForm.MatchString(info.SHA) {
		return "", fmt.Errorf("expected a commit from the hub, got %q", errtext.Clip(info.SHA))
	}
	return info.SHA, nil
}

// listFile holds the list of a commit's files, in the commit's directory.
const listFile = "files.json"

// directory returns the cache's directory for a's commit.
func (c *Client) directory(a Address) string {
	// The endpoint is part of the name, so that a mirror cannot plant files for another.
	endpoint := sha256.Sum256([]byte(c.Endpoint))
	return filepath.Join(c.Cache, fmt.Sprintf("%s-%s-%x", path.Base(a.Repository), a.Revision, endpoint[:4]))
}

// download fetches the model at a commit, and sets a.Path to its ONNX file.
func (c *Client) download(ctx context.Context, a *Address) (file string, err error) {
	dir := c.directory(*a)
	entries, err := c.list(ctx, *a, filepath.Join(dir, listFile))
	if err != nil {
		return "", err
	}
	if a.Path, err = choose(entries, a.Path); err != nil {
		return "", err
	}
	if err := os.Chtimes(dir, time.Now(), time.Now()); err != nil { // see trim
		return "", err
	}

	local := func(name string) string { return filepath.Join(dir, "files", name) }
	file = local(a.Path)
	if err := c.fetch(ctx, *a, entries[a.Path], file); err != nil {
		return "", err
	}
	others, err := needed(entries, a.Path, file)
	if err != nil {
		return "", err
	}
	for _, name := range others {
		if err := c.fetch(ctx, *a, entries[name], local(name)); err != nil {
			return "", err
		}
	}

	if err := writeText(file+modelconfig.SourceSuffix, a.String()+"\n"); err != nil {
		return "", err
	}
	return file, c.trim(dir)
}

// list returns the files of a commit by path. It saves them in the given file, and reads them from there next time.
func (c *Client) list(ctx context.Context, a Address, saved string) (map[string]entry, error) {
	entries := map[string]entry{}
	if text, err := os.ReadFile(saved); err == nil && json.Unmarshal(text, &entries) == nil {
		return entries, nil
	}

	query := "recursive=true"
	for range maxPages {
		var page []entry
		header, err := c.getJSON(ctx, "/api/models/"+a.Repository+"/tree/"+a.Revision+"?"+query, &page)
		if err != nil {
			return nil, err
		}
		for _, e := range page {
			if e.Type == "file" && filepath.IsLocal(e.Path) {
				entries[e.Path] = e
			}
		}
		next := nextPage.FindStringSubmatch(header.Get("Link"))
		if next == nil {
			text, _ := json.Marshal(entries) // cannot fail for these types
			return entries, writeText(saved, string(text))
		}
		query = next[1]
	}
	return nil, fmt.Errorf("the list of files has more than %d pages: download the model with `hf download`", maxPages)
}

// choose returns the ONNX file that a path stands for. The path is the file itself, a folder, or empty.
func choose(entries map[string]entry, from string) (string, error) {
	if _, isFile := entries[from]; isFile {
		return from, nil
	}
	var names []string
	for name := range entries {
		if rest, inside := strings.CutPrefix(name, from+"/"); inside || from == "" {
			names = append(names, rest)
		}
	}
	slices.Sort(names)
	if len(names) == 0 && from != "" {
		all := slices.Sorted(maps.Keys(entries))
		all = slices.DeleteFunc(all, func(name string) bool { return path.Ext(name) != ".onnx" })
		return "", fmt.Errorf("the repository has no %q; its ONNX files are %q", from, all[:min(20, len(all))])
	}

	name, err := modeldir.Choose(names)
	if errors.Is(err, modeldir.ErrNoModel) {
		return "", fmt.Errorf("%w: export the model with torch.onnx.export or Optimum, or use a repository that has "+
			"an export, such as those of onnx-community", err)
	}
	return path.Join(from, name), err
}

// needed returns the paths of the other files that belong to a model. The model's own file is already downloaded.
func needed(entries map[string]entry, model, downloaded string) (names []string, err error) {
	weights, err := onnxfile.WeightFiles(downloaded)
	if err != nil {
		return nil, err
	}
	dir := path.Dir(model)
	for _, name := range weights {
		name = path.Join(dir, name)
		if _, found := entries[name]; !found {
			return nil, fmt.Errorf("%s needs the weights file %q, which the repository lacks", model, errtext.Clip(name))
		}
		names = append(names, name)
	}

	patterns := modeldir.Companions(dir)
	for name := range entries {
		rel, _ := filepath.Rel(dir, name) // cannot fail for local paths
		if slices.ContainsFunc(patterns, func(pattern string) bool {
			matches, _ := path.Match(pattern, rel)
			return matches
		}) {
			names = append(names, name)
		}
	}
	if len(names) >= modelconfig.MaxFiles {
		return nil, fmt.Errorf("%s has more than %d files with its weights and samples", model, modelconfig.MaxFiles)
	}
	slices.Sort(names)
	return names, nil
}

// fetch downloads a file, unless the local copy has the right digest.
func (c *Client) fetch(ctx context.Context, a Address, e entry, file string) error {
	if cached, err := os.Open(file); err == nil {
		err = e.copy(io.Discard, cached, func(int64, int64) {})
		if cached.Close(); err == nil {
			return nil
		}
	}

	err := c.get(ctx, a.route(e), func(_ http.Header, body io.Reader) error {
		return writeFile(file, func(w io.Writer) error { return e.copy(w, body, c.Progress(e.Path)) })
	})
	if err != nil {
		return fmt.Errorf("download %s: %w", e.Path, err)
	}
	return nil
}

// copy copies the file's content and verifies its size and digest.
func (e entry) copy(to io.Writer, from io.Reader, progress func(done, total int64)) error {
	sum := sha1.New() // Git's object ID
	fmt.Fprintf(sum, "blob %d\x00", e.Size)
	want := e.OID
	if e.LFS != nil {
		sum = sha256.New()
		want = e.LFS.OID
	}

	size, err := io.Copy(io.MultiWriter(to, sum), &watchedReader{
		Reader: io.LimitReader(from, e.Size+1), report: func(done int64) { progress(min(done, e.Size), e.Size) },
	})
	if got := hex.EncodeToString(sum.Sum(nil)); err == nil && got != want {
		return fmt.Errorf("expected %d bytes with the digest %s, got %d bytes with %s: try again",
			e.Size, errtext.Clip(want), size, got)
	}
	return err
}

// watchedReader reports the number of bytes read so far.
type watchedReader struct {
	io.Reader
	done   int64
	report func(done int64)
}

func (r *watchedReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if n > 0 {
		r.done += int64(n)
		r.report(r.done)
	}
	return n, err
}

func (c *Client) getJSON(ctx context.Context, route string, to any) (header http.Header, err error) {
	err = c.get(ctx, route, func(h http.Header, body io.Reader) error {
		header = h
		if err := json.NewDecoder(io.LimitReader(body, maxJSON)).Decode(to); err != nil {
			return fmt.Errorf("read the hub's response: %w", err)
		}
		return nil
	})
	return header, err
}

// get sends a request, and passes a successful response to read. It gives up after c.Timeout without progress.
func (c *Client) get(ctx context.Context, route string, read func(http.Header, io.Reader) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stalled := time.AfterFunc(c.Timeout, func() {
		cancel(fmt.Errorf("the hub sent nothing for %v: try again, or raise HF_HUB_DOWNLOAD_TIMEOUT", c.Timeout))
	})
	defer stalled.Stop()

	request, err := http.NewRequestWithContext(ctx, http.MethodGet, c.Endpoint+route, nil)
	if err != nil {
		return errors.New("HF_ENDPOINT: expected a URL such as https://huggingface.co")
	}
	if c.Token != "" {
		request.Header.Set("Authorization", "Bearer "+c.Token)
	}
	response, err := (&http.Client{CheckRedirect: origin.LeaveHeaders}).Do(request)
	if err != nil {
		// Unwrap drops the URL, which holds a signature after a redirect.
		return cmp.Or(context.Cause(ctx), fmt.Errorf("cannot reach %s: %w; set HF_ENDPOINT to use a mirror",
			request.URL.Host, errors.Unwrap(err)))
	}
	defer response.Body.Close()

	if response.StatusCode != http.StatusOK {
		return c.statusError(response)
	}
	stalled.Stop()
	body := timedReader{response.Body, stalled, c.Timeout}
	if err := read(response.Header, body); err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	return nil
}

// timedReader runs a timer during each read. The time that the consumer takes does not count.
type timedReader struct {
	io.Reader
	timer   *time.Timer
	timeout time.Duration
}

func (r timedReader) Read(p []byte) (int, error) {
	r.timer.Reset(r.timeout)
	defer r.timer.Stop()
	return r.Reader.Read(p)
}

// statusError explains an unsuccessful response. The hub hides whether a private repository exists.
func (c *Client) statusError(r *http.Response) error {
	text := fmt.Sprintf("the hub responded with status %d", r.StatusCode)
	if reason := r.Header.Get("X-Error-Message"); reason != "" {
		text += fmt.Sprintf(" (%.300q)", reason)
	}
	refused := slices.Contains([]int{http.StatusUnauthorized, http.StatusForbidden, http.StatusNotFound}, r.StatusCode)
	switch {
	case !refused:
		return errors.New(text + ": try again later")
	case c.Token == "":
		return errors.New(text + ": check the name and the revision; for a private or gated repository, set HF_TOKEN")
	}
	return errors.New(text + ": check the name and the revision, and that your token may read the repository")
}
