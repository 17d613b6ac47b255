// Package download fetches from the servers that a job names. It has the process that downloads and unpacks an
// artifact, and the reader of data in a bucket.
package download

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	getter "github.com/hashicorp/go-getter/v2"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/internal/origin"
	"github.com/rxvision/rxvision/internal/proc"
)

type job artifact.Job

// Main runs and exits if the process was started by an artifact.Downloader, or by git on its behalf. Otherwise it
// returns immediately.
func Main() {
	var err error
	switch {
	case len(os.Args) == 2 && os.Args[1] == artifact.DownloadArg:
		if err := download(); err != nil {
			fmt.Fprint(os.Stdout, err)
		}
	case len(os.Args) > 2 && os.Args[1] == sshArg:
		err = runSSH(os.Args[2:])
	case len(os.Args) == 3 && os.Getenv(tunnelVariable) != "":
		err = tunnel(os.Getenv(tunnelVariable), os.Args[1], os.Args[2])
	default:
		return
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1) //nolint:forbidigo // this is the main function of the child process
	}
	os.Exit(0) //nolint:forbidigo // this is the main function of the child process
}

func download() error {
	var j job
	input, err := os.ReadFile(artifact.RequestFile)
	if err != nil {
		return err
	}
	if err := errors.Join(json.Unmarshal(input, &j), os.Remove(artifact.RequestFile)); err != nil {
		return err
	}
	if err := proc.LimitMemory(artifact.MaxMemory); err != nil {
		return err
	}
	dir, err := os.Getwd()
	if err != nil {
		return err
	}
	syscall.Umask(0o022)
	if err := errors.Join(os.Setenv("TMPDIR", dir), os.Setenv("HOME", dir)); err != nil {
		return err
	}
	return j.explain(j.fetch(context.Background(), dir))
}

// fetch downloads the artifact and leaves it in artifact.ResultDir.
func (j *job) fetch(ctx context.Context, dir string) error {
	src, err := artifact.ParseSource(j.Source, j.Options)
	if err != nil {
		return err
	}
	tree := filepath.Join(dir, "tree")
	req := &getter.Request{Src: src.Getter + "::" + src.URL.String(), Dst: tree, GetMode: getter.ModeAny, Copy: true}
	single := j.Mode == "file"
	switch {
	case single && src.Subdir == "":
		req.GetMode = getter.ModeFile
		req.Dst = filepath.Join(tree, j.Name)
	case j.Mode == "dir":
		req.GetMode = getter.ModeDir
	}
	client := &getter.Client{Getters: j.getters(src), Decompressors: decompressors(j.Limits)}
	if _, err := client.Get(ctx, req); err != nil {
		return err
	}
	if err := checkSize(tree, j.Limits); err != nil {
		return err
	}
	if src.Subdir == "" {
		return os.Rename(tree, artifact.ResultDir)
	}
	part, err := getter.SubdirGlob(tree, src.Subdir)
	if err != nil {
		return fmt.Errorf("%w: check the path after // in the source", err)
	}
	if real, err := filepath.EvalSymlinks(part); err != nil || real != part {
		return fmt.Errorf("%q leads through a link: name the link's target", src.Subdir)
	}
	info, err := os.Lstat(part)
	switch {
	case err != nil:
		return err
	case info.IsDir() && single:
		return fmt.Errorf(`%q is a directory: remove mode = "file"`, src.Subdir)
	case info.IsDir():
		return os.Rename(part, artifact.ResultDir)
	case !single:
		j.Name = info.Name()
	}
	if err := os.Mkdir(artifact.ResultDir, 0o755); err != nil {
		return err
	}
	return os.Rename(part, filepath.Join(artifact.ResultDir, j.Name))
}

// getters returns the getter of the source, and the one for checksum files.
func (j *job) getters(src *artifact.Source) []getter.Getter {
	client := &http.Client{CheckRedirect: origin.LeaveHeaders, Transport: &http.Transport{
		Proxy: http.ProxyURL(&url.URL{Scheme: "http", Host: "agent"}),
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			return net.Dial("unix", artifact.ProxySocket)
		},
		TLSClientConfig: &tls.Config{InsecureSkipVerify: j.Insecure}, //nolint:gosec // the job asks for it
	}}
	web := &httpGetter{getter.HttpGetter{Client: client, Header: http.Header{}, DoNotCheckHeadFirst: true}}
	for name, value := range j.Headers {
		web.Header.Set(name, value)
	}
	switch src.Getter {
	case artifact.GetterGit:
		return []getter.Getter{&gitGetter{artifact.GetterGit, j.Insecure}, web}
	case artifact.GetterS3:
		return []getter.Getter{&s3Getter{artifact.GetterS3, client, j.Limits}, web}
	case artifact.GetterFile:
		return []getter.Getter{new(getter.FileGetter), web}
	}
	return []getter.Getter{web}
}

// httpGetter downloads files. It does not follow go-getter's protocol for directories, which Nomad also disables.
type httpGetter struct{ getter.HttpGetter }

func (*httpGetter) Get(context.Context, *getter.Request) error {
	return errors.New(`HTTP cannot list a directory: name a file or an archive, or set mode = "file" and a destination`)
}

// named makes a getter accept the sources that start with its name and "::".
type named string

func (n named) Detect(req *getter.Request) (bool, error) { return req.Forced == string(n), nil }

// checkSize returns an error if the files below dir exceed the limits.
func checkSize(dir string, l artifact.Limits) error {
	b := budget{Limits: l, files: -1} // dir itself does not count
	return filepath.WalkDir(dir, func(_ string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := entry.Info()
		if err != nil {
			return err
		}
		if info.Mode().IsRegular() {
			if b.bytes += info.Size(); b.bytes > l.MaxBytes {
				return l.TooLarge()
			}
		}
		return b.addFile()
	})
}

// explain adds a remedy to the errors of go-getter and the standard library.
func (j *job) explain(err error) error {
	var checksum *getter.ChecksumError
	var authority x509.UnknownAuthorityError
	switch {
	case errors.As(err, &checksum):
		return fmt.Errorf("checksums did not match: expected %x, got %x: check the source, or update options.checksum",
			checksum.Expected, checksum.Actual)
	case errors.Is(err, syscall.EFBIG):
		return j.Limits.TooLarge()
	case errors.As(err, &authority):
		return fmt.Errorf("%w: add the server's CA to the node, or set insecure = true", authority)
	case err != nil && strings.HasPrefix(err.Error(), "bad response code"):
		return fmt.Errorf("%w: check the source and its credentials", err)
	}
	return err
}
