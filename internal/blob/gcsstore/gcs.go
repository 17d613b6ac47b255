// Package gcsstore registers gs:// with package blob, for Google Cloud Storage.
package gcsstore

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	cloud "gocloud.dev/blob"
	"gocloud.dev/blob/driver"
	"gocloud.dev/gcerrors"
	"golang.org/x/oauth2"
	"golang.org/x/oauth2/google"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/origin"
)

const (
	gcsScheme   = "gs"
	gcsEndpoint = "https://storage.googleapis.com"
	gcsScope    = "https://www.googleapis.com/auth/devstorage.read_write"

	gcsTokenTimeout = 10 * time.Second
	gcsMaxErrorSize = 1 << 10  // bytes of an error response to keep
	gcsMaxJSONSize  = 16 << 20 // bytes; a page of a listing has at most 1,000 entries
)

func init() {
	backend := func(bucket *cloud.Bucket, _ *url.URL) (blob.Backend, error) {
		neverRetries := func(ctx context.Context, _ int32) context.Context { return ctx }
		return blob.DriverBackend(bucket, convertGCSError, neverRetries), nil
	}
	blob.Register(gcsScheme, blob.Provider{Open: openGCS, Backend: backend})
}

// gcsBucket is a gocloud driver for the JSON API of Google Cloud Storage. It implements only what this program uses,
// and never retries. ../DESIGN.md explains why it replaces gocloud's driver.
type gcsBucket struct {
	name      string
	endpoint  string
	emulated  bool
	client    *http.Client
	transport *http.Transport
}

// openGCS opens a gs:// URL with Application Default Credentials. Like Google's libraries, it uses the emulator at
// STORAGE_EMULATOR_HOST instead if that variable is set.
func openGCS(ctx context.Context, u *url.URL, _ blob.Credentials) (*cloud.Bucket, error) {
	if err := blob.CheckParameters(u); err != nil {
		return nil, err
	}
	host := os.Getenv("STORAGE_EMULATOR_HOST")
	if host == "" {
		b := newGCSBucket(u.Host, gcsEndpoint)
		if err := b.useDefaultCredentials(ctx); err != nil {
			return nil, err
		}
		return cloud.NewBucket(b), nil
	}
	if !strings.Contains(host, "://") {
		host = "http://" + host
	}
	b := newGCSBucket(u.Host, strings.TrimSuffix(host, "/"))
	b.emulated = true
	return cloud.NewBucket(b), nil
}

func newGCSBucket(name, endpoint string) *gcsBucket {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	client := &http.Client{Transport: transport, CheckRedirect: origin.Stay}
	return &gcsBucket{name: name, endpoint: endpoint, client: client, transport: transport}
}

func (b *gcsBucket) useDefaultCredentials(ctx context.Context) error {
	// The token source keeps this context for as long as the bucket is open.
	client := &http.Client{Transport: b.transport, Timeout: gcsTokenTimeout, CheckRedirect: origin.Stay}
	ctx = context.WithValue(context.WithoutCancel(ctx), oauth2.HTTPClient, client)
	tokens, err := google.DefaultTokenSource(ctx, gcsScope)
	if err != nil {
		return fmt.Errorf("%w; set GOOGLE_APPLICATION_CREDENTIALS", err)
	}
	b.client.Transport = &oauth2.Transport{Source: tokens, Base: b.transport}
	return nil
}

// gcsError is an error response.
type gcsError struct {
	status  int
	message string
	noKey   bool // the bucket exists, but the key does not
}

func (e *gcsError) Error() string { return fmt.Sprintf("status %d: %s", e.status, e.message) }

// HTTPStatusCode returns the status, for blob.CauseOf.
func (e *gcsError) HTTPStatusCode() int { return e.status }

// convertGCSError converts the two answers that callers depend on.
func convertGCSError(err error) error {
	e, ok := errors.AsType[*gcsError](err)
	switch {
	case ok && e.noKey:
		return blob.ErrNotFound
	case ok && e.status == http.StatusPreconditionFailed:
		return blob.ErrExists
	}
	return err
}

// ErrorCode implements driver.Bucket.
func (*gcsBucket) ErrorCode(err error) gcerrors.ErrorCode {
	if errors.Is(convertGCSError(err), blob.ErrNotFound) {
		return gcerrors.NotFound
	}
	return gcerrors.Unknown
}

func (b *gcsBucket) objectsPath() string { return "/storage/v1/b/" + url.PathEscape(b.name) + "/o" }

func (b *gcsBucket) objectPath(key string) string { return b.objectsPath() + "/" + url.PathEscape(key) }

// send sends a request. It returns a response only if it was successful.
func (b *gcsBucket) send(
	ctx context.Context, method, path string, header http.Header, body io.Reader,
) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, b.endpoint+path, body)
	if err != nil {
		return nil, err
	}
	if header != nil {
		req.Header = header
	}
	resp, err := b.client.Do(req)
	if err != nil || resp.StatusCode/100 == 2 {
		return resp, err
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(resp.Body, gcsMaxErrorSize)) // the status matters more
	e := &gcsError{status: resp.StatusCode, message: strings.Join(strings.Fields(string(text)), " ")}
	if e.status == http.StatusNotFound && strings.HasPrefix(path, b.objectPath("")) {
		// Only the message distinguishes a missing key from a missing bucket. Emulators use one message for both.
		e.noKey = strings.Contains(e.message, "No such object") ||
			b.emulated && b.getJSON(ctx, b.objectsPath()+"?maxResults=1", new(struct{})) == nil
	}
	return nil, e
}

func (b *gcsBucket) getJSON(ctx context.Context, path string, out any) error {
	resp, err := b.send(ctx, http.MethodGet, path, nil, nil)
	if err != nil {
		return err
	}
	return decodeResponse(resp, out)
}

// decodeResponse reads the whole body, so that the connection can be reused.
func decodeResponse(resp *http.Response, out any) error {
	defer resp.Body.Close()
	body, err := io.ReadAll(io.LimitReader(resp.Body, gcsMaxJSONSize))
	if err != nil {
		return err
	}
	return json.Unmarshal(body, out)
}

// gcsObject is an object's metadata.
type gcsObject struct {
	Name    string
	Size    int64 `json:",string"`
	Updated time.Time
}

// Attributes implements driver.Bucket.
func (b *gcsBucket) Attributes(ctx context.Context, key string) (*driver.Attributes, error) {
	var o gcsObject
	if err := b.getJSON(ctx, b.objectPath(key), &o); err != nil {
		return nil, err
	}
	return &driver.Attributes{Size: o.Size, ModTime: o.Updated}, nil
}

// ListPaged implements driver.Bucket. On each page, the directories follow the objects.
func (b *gcsBucket) ListPaged(ctx context.Context, opts *driver.ListOptions) (*driver.ListPage, error) {
	query := url.Values{}
	for name, value := range map[string]string{
		"prefix": opts.Prefix, "delimiter": opts.Delimiter, "pageToken": string(opts.PageToken),
	} {
		if value != "" {
			query.Set(name, value)
		}
	}
	var result struct {
		Items         []gcsObject
		Prefixes      []string
		NextPageToken string
	}
	if err := b.getJSON(ctx, b.objectsPath()+"?"+query.Encode(), &result); err != nil {
		return nil, err
	}
	page := &driver.ListPage{NextPageToken: []byte(result.NextPageToken)}
	for _, o := range result.Items {
		page.Objects = append(page.Objects, &driver.ListObject{Key: o.Name, Size: o.Size, ModTime: o.Updated})
	}
	for _, prefix := range result.Prefixes {
		page.Objects = append(page.Objects, &driver.ListObject{Key: prefix, IsDir: true})
	}
	return page, nil
}

// NewRangeReader implements driver.Bucket. It can only read to the end of the object.
func (b *gcsBucket) NewRangeReader(
	ctx context.Context, key string, offset, length int64, _ *driver.ReaderOptions,
) (driver.Reader, error) {
	if length >= 0 {
		return nil, errors.ErrUnsupported
	}
	header := http.Header{"Accept-Encoding": {"identity"}}
	if offset > 0 {
		header.Set("Range", "bytes="+strconv.FormatInt(offset, 10)+"-")
	}
	resp, err := b.send(ctx, http.MethodGet, b.objectPath(key)+"?alt=media", header, nil)
	if err != nil {
		return nil, err
	}
	if resp.ContentLength < 0 || offset > 0 && resp.StatusCode != http.StatusPartialContent {
		return nil, errors.Join(errors.New("the response has no length or ignores the range: "+
			"check that the object has no content encoding"), resp.Body.Close())
	}
	return &gcsReader{resp.Body, driver.ReaderAttributes{Size: offset + resp.ContentLength}}, nil
}

type gcsReader struct {
	io.ReadCloser
	attrs driver.ReaderAttributes
}

func (r *gcsReader) Attributes() *driver.ReaderAttributes { return &r.attrs }
func (*gcsReader) As(any) bool                            { return false }

// NewTypedWriter implements driver.Bucket.
func (b *gcsBucket) NewTypedWriter(
	ctx context.Context, key, contentType string, opts *driver.WriterOptions,
) (driver.Writer, error) {
	return &gcsWriter{upload: func(r io.Reader) error { return b.upload(ctx, key, contentType, opts.IfNotExist, r) }}, nil
}

// gcsWriter streams the argument of Upload. In contrast, it buffers the arguments of Write until Close.
type gcsWriter struct {
	upload   func(io.Reader) error
	buffer   bytes.Buffer
	uploaded bool
}

func (w *gcsWriter) Write(p []byte) (int, error) { return w.buffer.Write(p) }

// Upload implements driver.Uploader.
func (w *gcsWriter) Upload(r io.Reader) error {
	w.uploaded = true
	return w.upload(r)
}

func (w *gcsWriter) Close() error {
	if w.uploaded {
		return nil
	}
	return w.Upload(&w.buffer)
}

// upload writes an object with a single request. The service discards a request whose body is incomplete.
func (b *gcsBucket) upload(ctx context.Context, key, contentType string, exclusive bool, r io.Reader) error {
	metadata, err := json.Marshal(map[string]string{"name": key, "contentType": contentType})
	if err != nil {
		return err
	}
	path := "/upload" + b.objectsPath() + "?uploadType=multipart"
	if exclusive {
		path += "&ifGenerationMatch=0"
	}
	boundary := rand.Text()
	part := func(mediaType string) string { return "--" + boundary + "\r\nContent-Type: " + mediaType + "\r\n\r\n" }
	head := part("application/json") + string(metadata) + "\r\n" + part(contentType)
	tail := "\r\n--" + boundary + "--\r\n"
	body := &detachableReader{r: io.MultiReader(strings.NewReader(head), r, strings.NewReader(tail))}
	defer body.detach() // after an early response, the transport may still be reading
	header := http.Header{"Content-Type": {"multipart/related; boundary=" + boundary}}
	resp, err := b.send(ctx, http.MethodPost, path, header, body)
	if err != nil {
		return err
	}
	var stored gcsObject
	if err := decodeResponse(resp, &stored); err != nil {
		return err
	}
	if stored.Name != key { // for example, after a proxy has redirected the request
		return fmt.Errorf("the response describes the object %q", stored.Name)
	}
	return nil
}

// detachableReader lets its owner take r back from another goroutine.
type detachableReader struct {
	mu sync.Mutex
	r  io.Reader
}

func (d *detachableReader) Read(p []byte) (int, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.r == nil {
		return 0, io.ErrClosedPipe
	}
	return d.r.Read(p)
}

// detach waits for a running Read and makes later ones fail.
func (d *detachableReader) detach() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.r = nil
}

// Delete implements driver.Bucket.
func (b *gcsBucket) Delete(ctx context.Context, key string, _ *driver.DeleteOptions) error {
	resp, err := b.send(ctx, http.MethodDelete, b.objectPath(key), nil, nil)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

// Close implements driver.Bucket.
func (b *gcsBucket) Close() error {
	b.transport.CloseIdleConnections()
	return nil
}

func (*gcsBucket) As(any) bool             { return false }
func (*gcsBucket) ErrorAs(error, any) bool { return false }

func (*gcsBucket) Copy(context.Context, string, string, *driver.CopyOptions) error {
	return errors.ErrUnsupported
}

func (*gcsBucket) SignedURL(context.Context, string, *driver.SignedURLOptions) (string, error) {
	return "", errors.ErrUnsupported
}
