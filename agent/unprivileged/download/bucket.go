package download

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"path"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/agent/unprivileged/data"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob/s3store"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/tree"
)

const (
	parallelObjects = 16
	objectAttempts  = 3
	maxETag         = 256  // bytes
	maxMessage      = 1000 // bytes of an error
	// maxAnswer limits a response other than an object, in bytes. A page of 1,000 of the longest keys is far smaller.
	maxAnswer = 8 << 20
	// stallTimeout is how long a response may send nothing.
	stallTimeout = time.Minute
)

// A bucket reads the objects below a prefix, as the data of a task. It uses only the credentials that it is given.
type bucket struct {
	*s3store.Folder
	objects []listed
}

type listed struct {
	tree.Item
	etag     string
	modified time.Time
}

// OpenBucket returns the objects at a location, given the task's variables. It takes over the transport, and calls
// progress for each response.
func OpenBucket(
	l cluster.Location, env map[string]string, transport *http.Transport, progress func(),
) (data.Source, error) {
	transport.DisableCompression = true
	transport.ResponseHeaderTimeout = stallTimeout
	folder, err := s3store.Open(l, func(name string) string { return env[name] }, boundedTransport{transport, progress})
	return &bucket{Folder: folder}, err
}

// Origin returns a text that identifies the server, the bucket and the prefix.
func (b *bucket) Origin() string {
	return fmt.Sprintf("%s %s %s", aws.ToString(b.Client.Options().BaseEndpoint), b.Bucket, b.Prefix)
}

// Items lists the objects. An error with cluster.CodeInvalid is permanent.
func (b *bucket) Items(ctx context.Context) (items []tree.Item, _ error) {
	b.objects = nil
	input := &s3.ListObjectsV2Input{Bucket: &b.Bucket, Prefix: aws.String(b.Prefix)}
	const maxPages = cluster.MaxDataFiles / 10
	pages := s3.NewListObjectsV2Paginator(b.Client, input)
	for n := 0; pages.HasMorePages() && len(items) <= cluster.MaxDataFiles; n++ {
		page, err := pages.NextPage(ctx)
		if err != nil || n == maxPages {
			return nil, bucketError("list the objects", cmp.Or(err, errors.New("the list does not end")))
		}
		for _, o := range page.Contents {
			name := strings.TrimPrefix(aws.ToString(o.Key), b.Prefix)
			if name == "" || strings.HasSuffix(name, "/") { // the marker of a folder
				continue
			}
			isPath := fs.ValidPath(name) && name != "." && !strings.Contains(name, "\x00")
			if !isPath || len(name) > cluster.MaxCheckpointPath || aws.ToInt64(o.Size) < 0 {
				return nil, cluster.Errorf(cluster.CodeInvalid, "key %.300q cannot be a path: rename it", aws.ToString(o.Key))
			}
			if len(aws.ToString(o.ETag)) > maxETag {
				return nil, cluster.Errorf(cluster.CodeInvalid, "the ETag of %.300q exceeds %d bytes: check the server",
					name, maxETag)
			}
			next := newListed(name, aws.ToString(o.ETag), min(aws.ToInt64(o.Size), 1<<43), aws.ToTime(o.LastModified))
			b.objects = append(b.objects, next)
			items = append(items, next.Item)
		}
	}
	if len(items) == 0 {
		return nil, cluster.Errorf(cluster.CodeInvalid, "the bucket has no objects below this prefix: name a folder in it")
	}
	return items, nil
}

// CheckAccess asks the server whether the credentials may read those objects of the last list for which wanted returns
// true.
func (b *bucket) CheckAccess(ctx context.Context, wanted func(path string) bool) error {
	g, running := errgroup.WithContext(ctx)
	g.SetLimit(parallelObjects)
	for _, o := range b.objects {
		if !wanted(o.Path) || running.Err() != nil {
			continue
		}
		g.Go(func() error {
			if _, err := b.Client.HeadObject(running, &s3.HeadObjectInput{Bucket: &b.Bucket, Key: b.keyOf(o)}); err != nil {
				return bucketError(fmt.Sprintf("read %.300q", o.Path), err)
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	return context.Cause(ctx)
}

// newListed describes an object. Its time has only whole seconds, so the fraction is derived from its contents.
func newListed(name, etag string, size int64, modified time.Time) listed {
	identity := etag
	if etag == "" {
		identity = modified.String()
	}
	sum := sha256.Sum256(fmt.Appendf(nil, "%s %d", identity, size))
	fraction := time.Duration(binary.BigEndian.Uint32(sum[:])) % time.Second
	return listed{
		Item: tree.Item{Path: name, Size: size, Version: fmt.Sprintf("%x", sum[:12]), Regular: true},
		etag: etag, modified: modified.Truncate(time.Second).Add(fraction),
	}
}

func (b *bucket) keyOf(o listed) *string { return aws.String(b.Prefix + o.Path) }

// Write downloads those objects of the last list for which wanted returns true.
func (b *bucket) Write(ctx context.Context, to tree.Target, wanted func(path string) bool) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelObjects)
	parent := "."
	for _, o := range b.objects {
		if !wanted(o.Path) || ctx.Err() != nil {
			continue
		}
		if path.Dir(o.Path) != parent {
			parent = path.Dir(o.Path)
			if err := to.Dir.Mkdir(parent, to.Perm, to.UID, to.GID); err != nil {
				err = cluster.Errorf(cluster.CodeInvalid, "cannot create the folder %.300q: %v", parent, err)
				return cmp.Or(g.Wait(), err)
			}
		}
		g.Go(func() (err error) {
			for range objectAttempts { // the SDK retries only until the body starts
				if err = b.download(ctx, to, o); err == nil || ctx.Err() != nil || cluster.CodeOf(err) == cluster.CodeInvalid {
					break
				}
			}
			return err
		})
	}
	stopped := context.Cause(ctx) // Wait cancels ctx
	return cmp.Or(g.Wait(), stopped)
}

func (b *bucket) download(ctx context.Context, to tree.Target, o listed) error {
	what := fmt.Sprintf("read %.300q", o.Path)
	out, err := b.Client.GetObject(ctx, &s3.GetObjectInput{Bucket: &b.Bucket, Key: b.keyOf(o)})
	if err != nil {
		return bucketError(what, err)
	}
	defer out.Body.Close()
	if strings.Trim(aws.ToString(out.ETag), `"`) != strings.Trim(o.etag, `"`) {
		return cluster.Errorf(cluster.CodeInvalid, "%.300q has changed while the data was fetched: run the job again", o.Path)
	}

	f, err := to.Dir.Create(o.Path, to.Perm&^0o111, to.UID, to.GID)
	if err != nil {
		return err
	}
	n, err := io.Copy(struct{ io.Writer }{f}, io.LimitReader(out.Body, o.Size+1))
	if err = errors.Join(err, f.Close()); err != nil || n != o.Size {
		_ = to.Dir.Remove(o.Path) // otherwise, the next attempt reports it
		return bucketError(what, cmp.Or(err, fmt.Errorf("got %d bytes instead of %d", n, o.Size)))
	}
	to.Progress(n)
	return to.Dir.SetModTime(o.Path, o.modified)
}

// bucketError returns an error with cluster.CodeInvalid if the server has refused a request.
func bucketError(what string, err error) error {
	var refused smithy.APIError
	var response interface{ HTTPStatusCode() int }
	if errors.As(err, &refused) && errors.As(err, &response) && response.HTTPStatusCode() < http.StatusTooManyRequests {
		return cluster.Errorf(cluster.CodeInvalid, "cannot %s, because S3 answered %s: check the source, and the task's "+
			"AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION", what, errtext.Clip(refused.ErrorCode()))
	}
	if sending, ok := errors.AsType[*url.Error](err); ok {
		err = sending.Err
	}
	return fmt.Errorf("cannot %s: %s", what, errtext.ClipTo(err.Error(), maxMessage))
}

// boundedTransport limits the responses that the SDK reads into memory, and ends those that stall.
type boundedTransport struct {
	http.RoundTripper
	progress func()
}

func (t boundedTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	res, err := t.RoundTripper.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	t.progress()
	body := res.Body
	if res.StatusCode != http.StatusOK || req.URL.Query().Has("list-type") {
		body = http.MaxBytesReader(nil, body, maxAnswer)
	}
	original := res.Body
	res.Body = watchedBody{body, time.AfterFunc(stallTimeout, func() { original.Close() })}
	return res, nil
}

type watchedBody struct {
	io.ReadCloser
	stalled *time.Timer
}

func (b watchedBody) Read(p []byte) (int, error) {
	b.stalled.Reset(stallTimeout)
	return b.ReadCloser.Read(p)
}

func (b watchedBody) Close() error {
	b.stalled.Stop()
	return b.ReadCloser.Close()
}
