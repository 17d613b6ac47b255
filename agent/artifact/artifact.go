// Package artifact downloads the artifacts of tasks: files, archives, git repositories and S3 objects.
//
// Each download runs go-getter in a separate process, with limits on its memory, time and size. If the host can isolate
// processes, the process sees only a scratch directory and has no network. It reaches the world through an
// egress.Proxy in the agent. The agent then moves the result into the task's directory.
//
// The code of that process is in agent/unprivileged/download.
package artifact

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/disk"
	"github.com/rxvision/rxvision/agent/egress"
	"github.com/rxvision/rxvision/agent/grant"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Default values of Limits.
const (
	DefaultMaxBytes = 16 << 30
	DefaultMaxFiles = 250_000
	DefaultTimeout  = 30 * time.Minute
)

const (
	// MaxMemory is the limit of a download process in bytes, on top of the memory used at startup.
	MaxMemory = 1 << 30
	// slack allows for protocol headers on the network, and for partly used blocks on disk.
	slack      = 1 << 20
	maxMessage = 1000 // bytes of an error from the download process
)

// DownloadArg is the command-line argument that selects the download process. Its working directory is the scratch
// directory. It prints nothing if it succeeds, and otherwise the reason.
const DownloadArg = "__rx-download"

// Names in the scratch directory.
const (
	RequestFile    = "request.json"
	ProxySocket    = "proxy.sock"
	KnownHostsFile = "known_hosts"
	ResultDir      = "result"

	isolatedDir = "/download" // where an isolated process sees the scratch directory
)

// Limits apply to each artifact. A zero field selects the default.
type Limits struct {
	MaxBytes int64 // both as downloaded and as unpacked
	MaxFiles int   // files, directories and links
	Timeout  time.Duration
}

// TooLarge returns the error for exceeding MaxBytes.
func (l Limits) TooLarge() error {
	return fmt.Errorf("larger than the limit of %d bytes: use a smaller artifact, or raise the agent's "+
		"--artifact-max-bytes", l.MaxBytes)
}

// TooMany returns the error for exceeding MaxFiles.
func (l Limits) TooMany() error {
	return fmt.Errorf("more than the limit of %d files: use a smaller artifact, or raise the agent's "+
		"--artifact-max-files", l.MaxFiles)
}

// A Downloader downloads artifacts. It is safe for concurrent use.
type Downloader struct {
	Limits     Limits
	Networks   grant.List // loopback, link-local or multicast networks that are allowed as sources
	KnownHosts string     // SSH host keys, in addition to /etc/ssh/ssh_known_hosts; the file need not exist
	Host       proc.Capabilities
	Policy     egress.Policy // may be nil
	Cache      *Cache        // may be nil
	// CountMemory is helper.Pool.Count, or nil.
	CountMemory func(ctx context.Context, namespace string, measure func() int64) error
}

func (d *Downloader) rules(namespace string) egress.Rules {
	return egress.Rules{Namespace: namespace, Allowed: d.Networks.Networks(namespace), Policy: d.Policy}
}

// Transport returns a transport that connects only to the addresses from which a namespace may download.
func (d *Downloader) Transport(namespace string) *http.Transport {
	return egress.NewTransport(d.rules(namespace))
}

// A Request describes one artifact. Its variables are already expanded.
type Request struct {
	Source   string
	Options  map[string]string
	Headers  map[string]string
	Mode     string // any, file or dir
	Name     string // name of the file in mode "file"
	Insecure bool   // do not verify TLS certificates

	Namespace string // of the job
	Secret    bool   // no copy of the files may stay on the disk
	HostFiles bool   // the source may be a file of the host
	User      int    // ID of a dedicated user for the process; 0 means nobody
	Scratch   string // directory that Get creates and removes; no task may have access to its parent
}

// Job is the input of the download process. It is passed in a file, because it holds credentials.
type Job struct {
	Request
	Limits Limits
}

// Get downloads an artifact, and calls install with a directory that holds the result. That directory is untrusted. No
// error contains the request's credentials.
func (d *Downloader) Get(ctx context.Context, r Request, install func(*taskfs.Dir) error) error {
	src, err := ParseSource(r.Source, r.Options)
	if err != nil {
		return err
	}
	if src.Getter == GetterFile {
		if err := checkHostFile(src.URL.Path, r.HostFiles); err != nil {
			return err
		}
	}
	parent := filepath.Dir(r.Scratch)
	if err := disk.Remove(ctx, r.Scratch); err != nil {
		return err
	}
	if err := os.MkdirAll(parent, 0o700); err != nil {
		return err
	}
	if err := os.Mkdir(r.Scratch, 0o700); err != nil {
		return err
	}
	defer disk.Remove(ctx, r.Scratch) //nolint:errcheck // after a stop, the directory is removed with its allocation
	scratch, err := taskfs.Open(r.Scratch)
	if err != nil {
		return err
	}
	defer scratch.Close()
	j := Job{r, Limits{
		MaxBytes: cmp.Or(d.Limits.MaxBytes, DefaultMaxBytes), MaxFiles: cmp.Or(d.Limits.MaxFiles, DefaultMaxFiles),
		Timeout: cmp.Or(d.Limits.Timeout, DefaultTimeout),
	}}
	download := func() error { return d.run(ctx, j, scratch, src.Getter != GetterFile) }
	if key := cacheKey(r, src); key != "" && d.Cache != nil {
		err = d.Cache.fill(ctx, key, scratch, download)
	} else {
		err = download()
	}
	if err != nil {
		return errors.New(errtext.ClipTo(src.redact(err.Error(), r.Headers), maxMessage))
	}
	result, err := scratch.Sub(ResultDir)
	if err != nil {
		return err
	}
	defer result.Close()
	return install(result)
}

func checkHostFile(path string, allowed bool) error {
	if !allowed {
		return errors.New("host files may be read only by raw_exec tasks that run as the agent's user: use http(s)")
	}
	info, err := os.Stat(path)
	if err == nil && !info.Mode().IsRegular() {
		return errors.New("not a regular file")
	}
	return err
}

// run runs the download process and enforces its limits.
func (d *Downloader) run(ctx context.Context, j Job, scratch *taskfs.Dir, isolate bool) error {
	spec, err := d.prepare(j, scratch, isolate && d.Host.Isolation)
	if err != nil {
		return err
	}
	listener, err := listen(j.Scratch)
	if err != nil {
		return err
	}
	var helpers sync.WaitGroup
	defer helpers.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	ctx, stop := context.WithTimeoutCause(ctx, j.Limits.Timeout, fmt.Errorf(
		"not finished after %v: check the server, or raise the agent's --artifact-timeout", j.Limits.Timeout))
	defer stop()
	proxy := egress.NewProxy(d.rules(j.Namespace), j.Limits.MaxBytes+j.Limits.MaxBytes/100+slack)
	helpers.Go(func() { proxy.Serve(ctx, listener) })
	helpers.Go(func() { cancel(watchDisk(ctx, scratch, j.Limits)) })

	message, err := proc.WatchOutput(ctx, spec, func(p *proc.Process) {
		if d.CountMemory != nil {
			helpers.Go(func() { cancel(d.CountMemory(ctx, j.Namespace, func() int64 { return memoryOf(p) })) })
		}
	})
	var exit *proc.ExitError
	switch cause := proxy.Err(); {
	case err == nil && len(message) == 0:
		return nil
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case errors.Is(cause, egress.ErrTooLarge):
		return j.Limits.TooLarge()
	case cause != nil:
		return cause
	case errors.As(err, &exit):
		return fmt.Errorf("the download process ended with %v, probably at its memory limit of %d MiB: "+
			"pack the artifact with less compression", exit.Status, MaxMemory>>20)
	case err != nil:
		return fmt.Errorf("start the download process: %w", err)
	}
	return errors.New(string(message))
}

// memoryOf returns the bytes of memory of a download, which may have started git.
func memoryOf(p *proc.Process) (bytes int64) {
	usage, _ := p.Usage() // it may have exited
	for _, pid := range usage.PIDs {
		bytes += proc.PrivateMemory(pid)
	}
	return bytes
}

// prepare fills the scratch directory and returns the process's settings.
func (d *Downloader) prepare(j Job, scratch *taskfs.Dir, isolate bool) (proc.Spec, error) {
	spec := proc.Spec{
		Path: "/proc/self/exe", Args: []string{DownloadArg}, Dir: j.Scratch,
		// GORACE avoids a 1 s exit delay in builds with the race detector.
		Env:     []string{"GOMAXPROCS=2", "GORACE=atexit_sleep_ms=0", "PATH=" + os.Getenv("PATH")},
		Rlimits: proc.Rlimits{FileBytes: uint64(j.Limits.MaxBytes), OpenFiles: 512},
		// Downloads do not count toward any task's memory, so they must be the first to go when the node runs out.
		OOMScoreAdj: 1000,
	}
	spec.Rlimits.FileBytes += slack
	uid := -1
	if isolate {
		const nobody = 65534
		uid = cmp.Or(j.User, nobody)
		spec.User = strconv.Itoa(uid) + ":" + strconv.Itoa(uid)
		spec.Dir = isolatedDir
		spec.Isolation = &proc.Isolation{Mounts: []proc.Mount{{Source: j.Scratch, Target: isolatedDir, Writable: true}}}
		spec.NoNetwork = d.Host.NoNetwork
	}
	input, err := json.Marshal(j)
	if err != nil {
		return spec, err
	}
	hosts, _ := os.ReadFile(d.KnownHosts) // without it, ssh reports that it does not know the host
	files := map[string][]byte{RequestFile: input, KnownHostsFile: hosts}
	if roots, err := os.ReadFile(os.Getenv("SSL_CERT_FILE")); err == nil {
		files["roots.pem"] = roots
		path := filepath.Join(spec.Dir, "roots.pem")
		spec.Env = append(spec.Env, "SSL_CERT_FILE="+path, "GIT_SSL_CAINFO="+path)
	}
	for name, data := range files {
		if err := scratch.WriteFile(name, data, 0o600, uid, uid); err != nil {
			return spec, err
		}
	}
	return spec, scratch.Own(0o700, uid, uid)
}

// listen creates the proxy's socket in dir, whose path may be too long for a socket address.
func listen(dir string) (net.Listener, error) {
	handle, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	defer handle.Close()
	path := fmt.Sprintf("/proc/self/fd/%d/%s", handle.Fd(), ProxySocket)
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: path})
	if err != nil {
		return nil, err
	}
	l.SetUnlinkOnClose(false)                     // the path is valid only until this function returns
	if err := os.Chmod(path, 0o666); err != nil { // the directory keeps other users out
		return nil, errors.Join(err, l.Close())
	}
	return l, nil
}

// watchDisk returns an error if the scratch directory outgrows the limits, and nil when ctx is done. It stops what the
// download process cannot count in advance, such as the files that git checks out.
func watchDisk(ctx context.Context, scratch *taskfs.Dir, l Limits) error {
	const blockSize = 4096
	limit := 2*l.MaxBytes + int64(l.MaxFiles)*blockSize + slack // an archive and its contents
	for pause := time.Second; ; {
		if !sleep.For(ctx, pause) {
			return nil
		}
		start := time.Now()
		if used, _ := scratch.Usage(ctx); used > limit { // files may vanish during the walk
			return l.TooLarge()
		}
		pause = max(time.Second, 10*time.Since(start))
	}
}
