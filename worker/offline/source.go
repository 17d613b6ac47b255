package offline

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path"
	"slices"
	"strings"
	"sync/atomic"
	"unicode/utf8"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/inference/batch"
)

// maxInput limits a photo or a row, in bytes. It is a worker's default limit for a request.
const maxInput = 64 << 20

// An input is a photo, or a row of a table.
type input struct {
	key, fingerprint string
	id               *string
	size             int64 // bytes
	// load returns the photo, or the JSON for the model. An error of type badInput is the input's own.
	load func(ctx context.Context) ([]byte, error)
}

// badInput is the reason why an input has no result.
type badInput struct{ error }

// A file is an entry in the list of a source.
type file struct {
	name, fingerprint string
	size              int64
}

// A source is a folder, or a prefix in a bucket.
type source struct {
	model   *model
	root    *os.Root // nil for a bucket
	bucket  *bucket
	only    string       // the name of the only file to read, if the input is one table
	skipped atomic.Int64 // files with other extensions
}

func openSource(ctx context.Context, location string, m *model, waiting func(error)) (s *source, err error) {
	s = &source{model: m}
	l, _ := batch.Locate(location) // the spec is checked
	if batch.TableFormat(l.Path) != "" && !strings.HasSuffix(location, "/") {
		l.Path, s.only = path.Split(l.Path)
	}
	if l.Kind == cluster.LocationLocal {
		s.root, err = os.OpenRoot(path.Clean(l.Path))
	} else {
		s.bucket, err = openBucket(ctx, l, waiting)
	}
	return s, err
}

func (s *source) close() {
	if s.root != nil {
		s.root.Close()
	} else {
		_ = s.bucket.Close() // it was only read
	}
}

// inputs yields the inputs of all shards in the order of their keys, and ends after an error. Unless withContent is
// set, only their keys are valid.
func (s *source) inputs(ctx context.Context, withContent bool) iter.Seq2[*input, error] {
	return func(yield func(*input, error) bool) {
		errStopped := errors.New("stopped")
		last := ""
		emit := func(in *input) error {
			if in.key <= last || !utf8.ValidString(in.key) {
				return fmt.Errorf("the input %q is not UTF-8, or is listed after %q: rename it", in.key, last)
			}
			last = in.key
			if !yield(in, nil) {
				return errStopped
			}
			return context.Cause(ctx)
		}

		err := s.files(ctx, func(f file) error {
			switch {
			case s.leavesOut(f.name, s.model.columns != nil):
				return nil
			case !slices.Contains(s.model.extensions, strings.ToLower(path.Ext(f.name))):
				if withContent {
					s.skipped.Add(1)
				}
				return nil
			case s.model.columns != nil:
				return s.rows(ctx, f, partitionOf(f.name), withContent, emit)
			}
			load := func(ctx context.Context) ([]byte, error) { return s.read(ctx, f) }
			return emit(&input{key: f.name, fingerprint: f.fingerprint, size: f.size, load: load})
		})
		if err == nil && last == "" {
			err = fmt.Errorf("the input has no rows, or no files with the extensions %s", strings.Join(s.model.extensions, " "))
			if s.model.columns != nil {
				err = fmt.Errorf("%w; photos need a version with image settings, and no --columns", err)
			}
		}
		if err != nil && !errors.Is(err, errStopped) {
			yield(nil, err)
		}
	}
}

// files visits the files in the order of their names.
func (s *source) files(ctx context.Context, visit func(file) error) error {
	if s.only != "" {
		return visit(file{name: s.only})
	}
	if s.root != nil {
		return s.walk(".", visit)
	}

	for after, more := "", true; more; {
		var page []blob.Object
		err := s.bucket.retry(ctx, func(ctx context.Context) (err error) {
			page, more, err = s.bucket.Page(ctx, after)
			return err
		})
		if err != nil {
			return err
		}
		if more && (len(page) == 0 || page[len(page)-1].Name <= after) {
			return fmt.Errorf("the bucket's list does not advance after %q", after)
		}
		for _, o := range page {
			after = o.Name
			if strings.HasSuffix("/"+o.Name, "/") { // the marker of a folder
				continue
			}
			version := strings.Trim(o.ETag, `"`)
			if version == "" {
				version = fmt.Sprint(o.ModTime.UnixNano())
			}
			if err := visit(file{o.Name, fmt.Sprint(o.Size, "-", version), o.Size}); err != nil {
				return err
			}
		}
	}
	return nil
}

func (s *source) walk(dir string, visit func(file) error) error {
	entries, err := fs.ReadDir(s.root.FS(), dir)
	if err != nil {
		return err
	}
	asKey := func(e fs.DirEntry) string {
		if e.IsDir() {
			return e.Name() + "/"
		}
		return e.Name()
	}
	entries = slices.DeleteFunc(entries, func(e fs.DirEntry) bool { return strings.HasPrefix(e.Name(), ".") })
	slices.SortFunc(entries, func(a, b fs.DirEntry) int { return strings.Compare(asKey(a), asKey(b)) })

	for _, e := range entries {
		f := file{name: path.Join(dir, e.Name())}
		switch info, statErr := s.root.Stat(f.name); {
		case e.IsDir():
			err = s.walk(f.name, visit)
		case statErr == nil && info.IsDir():
			err = fmt.Errorf("%q is a link to a folder: replace it with the folder", f.name)
		case statErr == nil:
			err = visit(file{f.name, fmt.Sprint(info.Size(), "-", info.ModTime().UnixNano()), info.Size()})
		default:
			err = visit(f) // reading it fails too
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// read returns the content of a photo.
func (s *source) read(ctx context.Context, f file) (content []byte, err error) {
	if f.size > maxInput {
		return nil, badInput{fmt.Errorf("the file has %d bytes, but the limit is %d", f.size, maxInput)}
	}
	if s.root != nil {
		content, err = s.root.ReadFile(f.name)
	} else {
		content, err = s.bucket.get(ctx, f.name)
	}
	if err != nil && ctx.Err() == nil && !errors.Is(err, errOutage) {
		err = badInput{err}
	}
	return content, err
}

// open opens a table. One in a bucket is first copied to a temporary file, which has no name.
func (s *source) open(ctx context.Context, name string) (*os.File, error) {
	if s.root != nil {
		return s.root.Open(name)
	}
	f, err := os.CreateTemp("", "table-")
	if err != nil {
		return nil, err
	}
	rewind := func() error {
		_, err := f.Seek(0, io.SeekStart)
		return err
	}
	download := func(ctx context.Context) error {
		if err := rewind(); err != nil {
			return err
		}
		if err := f.Truncate(0); err != nil {
			return err
		}
		if err := s.bucket.Download(ctx, name, f); err != nil {
			return err
		}
		return rewind()
	}
	err = os.Remove(f.Name())
	if err == nil {
		err = s.bucket.retry(ctx, download)
	}
	if err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}
