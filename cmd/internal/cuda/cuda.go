// Package cuda installs the GPU build of ONNX Runtime, with the NVIDIA libraries that it needs, in one directory. They
// come from the Python wheels that their makers publish, which are ZIP files.
package cuda

import (
	"archive/zip"
	"context"
	"crypto/sha256"
	_ "embed" // for the pins
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/worker/ort"
)

// Library is the file name of ONNX Runtime in an installation.
const Library = "libonnxruntime.so.1"

const (
	attempts     = 3           // per download
	stallTimeout = time.Minute // how long a download may receive nothing
)

//go:embed pins.txt
var pins string

// A Wheel is a pinned archive.
type Wheel struct {
	Name, SHA256 string
	Size         int64 // bytes
}

// Pinned returns the wheels for an architecture, amd64 or arm64.
func Pinned(arch string) (wheels []Wheel, err error) {
	for line := range strings.Lines(pins) {
		var w Wheel
		if _, err := fmt.Sscanf(line, arch+" %d %s %s", &w.Size, &w.SHA256, &w.Name); err == nil {
			wheels = append(wheels, w)
		}
	}
	if wheels == nil {
		return nil, fmt.Errorf("there is no CUDA runtime for the architecture %q: use amd64 or arm64", arch)
	}
	return wheels, nil
}

// An Installer fetches and unpacks wheels.
type Installer struct {
	Wheels []Wheel
	From   string // directory or URL of a folder that holds the wheels; "" means the indexes
	// Indexes returns the URLs of the package indexes to try, in order. It is called only if one is needed.
	Indexes func() ([]string, error)
	// Progress is called before wheel i is fetched, and returns a function that receives the bytes done so far.
	Progress func(i int) func(done int64)
}

// manifest describes a complete installation.
type manifest struct {
	Wheels []Wheel
	Files  map[string]int64 // bytes, by name
}

// Current reports whether dir holds all the files of these wheels.
func Current(dir string, wheels []Wheel) bool {
	var m manifest
	text, err := os.ReadFile(filepath.Join(dir, ort.InstalledCUDA))
	same := func(a, b Wheel) bool { return a.SHA256 == b.SHA256 }
	if err != nil || json.Unmarshal(text, &m) != nil || !slices.EqualFunc(m.Wheels, wheels, same) {
		return false
	}
	for name, size := range m.Files {
		if info, err := os.Stat(filepath.Join(dir, name)); err != nil || info.Size() != size {
			return false
		}
	}
	return true
}

// Install fills dir, and replaces an earlier installation there in one step. If it fails, dir is unchanged.
func (in *Installer) Install(ctx context.Context, dir string) error {
	// 1. Refuse to replace anything else, and keep a second installer out.
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	old, _ := os.ReadDir(dir) // if it cannot be read, it cannot be replaced either
	if len(old) > 0 && !slices.ContainsFunc(old, func(e fs.DirEntry) bool { return e.Name() == ort.InstalledCUDA }) {
		return fmt.Errorf("%s holds other files: choose an empty or new directory with --dir", dir)
	}
	if err := os.MkdirAll(filepath.Dir(dir), 0o755); err != nil {
		return err
	}
	parent, err := os.Open(filepath.Dir(dir))
	if err != nil {
		return err
	}
	defer parent.Close()
	if err := unix.Flock(int(parent.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		return fmt.Errorf("another installation is running in %s: %w", parent.Name(), err)
	}

	// 2. Unpack beside the directory. Workers run as other users, so the umask must not apply.
	stage := dir + ".partial"
	defer os.RemoveAll(stage)
	if err := os.RemoveAll(stage); err != nil {
		return err
	}
	if err := os.Mkdir(stage, 0o755); err != nil {
		return err
	}
	if err := os.Chmod(stage, 0o755); err != nil {
		return err
	}
	m := manifest{Wheels: in.Wheels, Files: map[string]int64{}}
	for i, w := range in.Wheels {
		file := filepath.Join(stage, w.Name)
		if err := in.fetch(ctx, i, file); err != nil {
			return err
		}
		if err := errors.Join(unpack(ctx, file, m.Files), os.Remove(file)); err != nil {
			return fmt.Errorf("unpack %s: %w", w.Name, err)
		}
	}
	text, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return err
	}
	if err := save(filepath.Join(stage, ort.InstalledCUDA), strings.NewReader(string(text))); err != nil {
		return err
	}

	// 3. Swap the two. Not every file system can do that in one step.
	if unix.Renameat2(unix.AT_FDCWD, stage, unix.AT_FDCWD, dir, unix.RENAME_EXCHANGE) != nil {
		if err := os.RemoveAll(dir); err != nil {
			return err
		}
		if err := os.Rename(stage, dir); err != nil {
			return err
		}
	}
	return parent.Sync()
}

// Download stores the wheels in dir, from where Install can take them later. It keeps those that are already there.
func (in *Installer) Download(ctx context.Context, dir string) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for i, w := range in.Wheels {
		file := filepath.Join(dir, w.Name)
		if w.verify(file) == nil {
			continue
		}
		if err := in.fetch(ctx, i, file); err != nil {
			_ = os.Remove(file) // it may not exist
			return err
		}
	}
	return nil
}

// fetch copies wheel i to file and verifies the copy.
func (in *Installer) fetch(ctx context.Context, i int, file string) error {
	w := in.Wheels[i]
	report := in.Progress(i)
	var err error
	for range attempts {
		var source string
		if source, err = in.locate(ctx, w); err == nil {
			err = copyFrom(ctx, source, file, w.Size, report)
		}
		isLocal := in.From != "" && !isURL(in.From)
		if err == nil || ctx.Err() != nil || isLocal {
			break
		}
	}
	if err != nil {
		return fmt.Errorf(`get %s: %w; "rxvision runtime download cuda DIR" on any machine with a package index `+
			"fills a folder for --from", w.Name, err)
	}
	return w.verify(file)
}

func isURL(s string) bool { return strings.HasPrefix(s, "https://") || strings.HasPrefix(s, "http://") }

// copyFrom copies a file or a URL. It reads at most one byte more than size.
func copyFrom(ctx context.Context, source, file string, size int64, report func(done int64)) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stalled := time.AfterFunc(stallTimeout, func() { cancel(fmt.Errorf("no data for %s", stallTimeout)) })
	defer stalled.Stop()
	body, err := open(ctx, source)
	if err != nil {
		return err
	}
	defer body.Close()

	var done int64
	return save(file, io.TeeReader(io.LimitReader(body, size+1), observer(func(n int) error {
		stalled.Reset(stallTimeout)
		done += int64(n)
		report(min(done, size))
		return context.Cause(ctx)
	})))
}

func open(ctx context.Context, source string) (io.ReadCloser, error) {
	if !isURL(source) {
		return os.Open(source)
	}
	resp, err := get(ctx, source)
	if err != nil {
		return nil, err
	}
	return resp.Body, nil
}

// get requests a URL. Its errors name only the host, because the rest may hold credentials.
func get(ctx context.Context, address string) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil || !isURL(address) {
		return nil, errors.New("the address is not a valid HTTP or HTTPS URL")
	}
	req.Header.Set("Accept", "text/html, */*;q=0.1")
	resp, err := http.DefaultClient.Do(req)
	if failed, ok := errors.AsType[*url.Error](err); ok {
		return nil, fmt.Errorf("%s: %w", req.URL.Host, failed.Err)
	}
	if resp.StatusCode != http.StatusOK {
		resp.Body.Close()
		return nil, fmt.Errorf("%s returned %s", req.URL.Host, resp.Status)
	}
	return resp, nil
}

// observer is a writer that is told the size of each write, and can fail it.
type observer func(n int) error

func (o observer) Write(p []byte) (int, error) { return len(p), o(len(p)) }

// save writes a file durably, and lets everyone read it.
func save(file string, r io.Reader) error {
	f, err := os.Create(file)
	if err != nil {
		return err
	}
	_, err = io.Copy(f, r)
	return errors.Join(err, f.Chmod(0o644), f.Sync(), f.Close())
}

func (w Wheel) verify(file string) error {
	f, err := os.Open(file)
	if err != nil {
		return err
	}
	defer f.Close()
	sum := sha256.New()
	if _, err := io.Copy(sum, f); err != nil {
		return err
	}
	if got := hex.EncodeToString(sum.Sum(nil)); got != w.SHA256 {
		return fmt.Errorf("%s has the SHA-256 digest %s, not %s: get the file again", w.Name, got, w.SHA256)
	}
	return nil
}

// unpack extracts a wheel's libraries and licenses beside it, and records their sizes.
func unpack(ctx context.Context, wheel string, sizes map[string]int64) error {
	archive, err := zip.OpenReader(wheel)
	if err != nil {
		return err
	}
	defer archive.Close()
	project, _, _ := strings.Cut(filepath.Base(wheel), "-")
	for _, f := range archive.File {
		name := installedName(project, path.Base(f.Name))
		if name == "" || f.FileInfo().IsDir() {
			continue
		}
		r, err := f.Open()
		if err != nil {
			return err
		}
		if err := errors.Join(save(filepath.Join(filepath.Dir(wheel), name), r), r.Close(), ctx.Err()); err != nil {
			return err
		}
		sizes[name] = int64(f.UncompressedSize64)
	}
	return nil
}

// installedName returns the name that a file of a wheel gets in the installation, or "" if it is not needed.
func installedName(project, name string) string {
	switch {
	case strings.HasPrefix(name, Library):
		return Library
	case strings.HasPrefix(strings.ToUpper(name), "LICENSE"), name == "ThirdPartyNotices.txt":
		return project + "." + name
	case strings.HasPrefix(name, "lib") && strings.Contains(name, ".so") && !strings.Contains(name, ".alt."):
		return name
	}
	return ""
}
