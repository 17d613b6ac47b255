package engine

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/registry"
	"github.com/moby/moby/client"
	"go.uber.org/goleak"

	"github.com/rxvision/rxvision/agent/enginetest"
	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/agent/unprivileged"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestMain(m *testing.M) {
	proc.Main()
	unprivileged.Main(nil)
	goleak.VerifyTestMain(m)
}

var alice = registry.AuthConfig{Username: enginetest.User, Password: enginetest.Password}

type fixture struct {
	*Engine
	t               *testing.T
	real            *enginetest.Engine
	public, private *enginetest.Registry
}

func TestImages(t *testing.T) {
	enginetest.Each(t, func(t *testing.T, e *enginetest.Engine) {
		public := e.StartRegistry(t, enginetest.Public)
		private := e.StartRegistry(t, enginetest.Private)
		for name, test := range map[string]func(*testing.T, *fixture){
			"cache": testCache, "private": testPrivate, "operator credentials": testOperatorCredentials,
			"shared pull": testSharedPull, "crash": testCrashDuringPull, "load": testLoad, "collect": testCollect,
			"foreign platform": testForeignPlatform, "refused source": testRefusedSource, "redirect": testRedirect,
		} {
			t.Run(name, func(t *testing.T) {
				f := &fixture{t: t, real: e, public: public, private: private}
				f.open(Options{Host: e.Host, LedgerFile: filepath.Join(t.TempDir(), "l"), Log: slog.New(slog.DiscardHandler)})
				test(t, f)
			})
		}
	})
}

func (f *fixture) open(o Options) {
	var err error
	f.Engine, err = Open(o)
	rxtest.Must(f.t, err)
	rxtest.Must(f.t, f.Probe(f.t.Context()).Err)
}

// version describes an image that can be recognized by its environment.
func version(name, v string) enginetest.ImageSpec {
	return enginetest.ImageSpec{Name: name, Config: map[string]any{"Env": []string{"NAME=" + name, "V=" + v}}}
}

// pull pulls an image and checks that it has version v. If v is empty, the pull must fail.
func (f *fixture) pull(r ImageRequest, v string) *Image {
	f.t.Helper()
	r.Notice = f.t.Logf
	img, err := f.Pull(f.t.Context(), r)
	if v == "" {
		if err == nil || strings.Contains(err.Error(), enginetest.Password) {
			f.t.Fatalf("pull of %s: got %v, want an error without the password", r.Name, err)
		}
		return nil
	}
	if err != nil || !slices.Contains(img.Env, "V="+v) {
		f.t.Fatalf("pull of %s: got %v, %v; want version %s", r.Name, img, err, v)
	}
	return img
}

func testCache(t *testing.T, f *fixture) {
	tag, digest := f.public.Push(t, version("app:stable", "1"))
	f.pull(ImageRequest{Name: tag}, "1")
	f.public.Push(t, version("app:stable", "2"))
	f.pull(ImageRequest{Name: tag, Namespace: "other"}, "1")
	f.pull(ImageRequest{Name: tag, Force: true}, "2")
	f.pull(ImageRequest{Name: digest}, "1")
	_, digest = f.public.Push(t, version("app:stable", "3"))
	f.pull(ImageRequest{Name: strings.Replace(digest, "@", ":ignored@", 1)}, "3")
	for _, v := range []string{"4", "5"} {
		f.public.Push(t, version("app:latest", v))
		f.pull(ImageRequest{Name: f.public.Address + "/app"}, v)
	}
	local := f.public.Address + "/local:latest"
	f.pull(ImageRequest{Name: local}, "")
	f.real.Build(t, version(local, "6"))
	f.pull(ImageRequest{Name: local}, "6")
	f.pull(ImageRequest{Name: local, Force: true}, "")
	f.pull(ImageRequest{Name: local, Platform: Platform{Arch: "mips"}}, "")
	if f.Status().Podman {
		f.real.Build(t, version("localhost/built:1", "7"))
		f.pull(ImageRequest{Name: "built:1"}, "7")
	}
}

func testForeignPlatform(t *testing.T, f *fixture) {
	foreign := version(f.public.Address+"/multi:1", "foreign")
	foreign.Arch = "s390x"
	f.real.Build(t, foreign)
	f.pull(ImageRequest{Name: foreign.Name}, "foreign") // the node may have an emulator
	f.public.Push(t, version("multi:1", "native"))
	f.pull(ImageRequest{Name: foreign.Name, Platform: Platform{Arch: foreign.Arch}}, "foreign")
	f.pull(ImageRequest{Name: foreign.Name}, "native")
}

func testRefusedSource(t *testing.T, f *fixture) {
	want := "tls_verify = false needs Podman"
	if f.Status().Podman {
		want = "reserved for images built on the node"
	}
	_, err := f.Pull(t.Context(), ImageRequest{Name: "localhost/redis:7", SkipTLSVerify: true, Notice: t.Logf})
	if !errdefs.IsInvalidArgument(err) || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want a permanent error with %q", err, want)
	}
}

// testRedirect checks that a registry cannot have the engine read another server's response out to the job.
func testRedirect(t *testing.T, f *fixture) {
	listener, err := net.Listen("tcp", f.real.HostIP+":0")
	rxtest.Must(t, err)
	other := &httptest.Server{Listener: listener, Config: &http.Server{
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if strings.Contains(r.URL.Path, "/manifests/") {
				http.Redirect(w, r, "/internal", http.StatusFound)
			} else if r.URL.Path == "/internal" {
				http.Error(w, "marker", http.StatusNotFound)
			}
		}),
	}}
	other.Start()
	defer other.Close()

	r := ImageRequest{Name: listener.Addr().String() + "/a:1", SkipTLSVerify: f.Status().Podman, Notice: t.Logf}
	_, err = f.Pull(t.Context(), r)
	hidden, ok := errors.AsType[pullError](err)
	if !ok || !strings.Contains(hidden.cause.Error(), "marker") {
		t.Fatalf("got %v with the cause %v, want an engine's error that quotes the response", err, hidden.cause)
	}
	if strings.Contains(err.Error(), "marker") {
		t.Errorf("the error quotes the response: %v", err)
	}

	for name, want := range map[string]string{
		f.public.Address + "/missing:1": "the image does not exist", f.private.Address + "/a:1": "access is denied",
	} {
		if _, err := f.Pull(t.Context(), ImageRequest{Name: name, Notice: t.Logf}); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %s", name, err, want)
		}
	}
}

func testPrivate(t *testing.T, f *fixture) {
	tag, digest := f.private.Push(t, version("secret:1", "1"))
	f.pull(ImageRequest{Name: tag}, "")
	img := f.pull(ImageRequest{Name: tag, Auth: alice}, "1")
	f.open(f.opts) // as after an agent restart
	for _, name := range []string{tag, digest, strings.Replace(digest, f.private.Address, f.public.Address, 1)} {
		f.pull(ImageRequest{Name: name}, "")
	}
	for _, name := range []string{img.ID, img.ID[len("sha256:"):][:12], "secret:1"} { // parsed as Docker Hub names
		f.pull(ImageRequest{Name: name, Timeout: 300 * time.Millisecond}, "")
	}
	f.pull(ImageRequest{Name: tag, Auth: registry.AuthConfig{Username: alice.Username}, AuthSoftFail: true}, "")
	f.pull(ImageRequest{Name: tag, Auth: alice, Namespace: "other"}, "1")
	f.private.Push(t, version("secret:1", "2"))
	f.pull(ImageRequest{Name: tag, Auth: alice}, "1")
	if f.Status().Podman {
		tag, _ := f.real.StartRegistry(t, enginetest.Untrusted).Push(t, version("untrusted:1", "1"))
		f.pull(ImageRequest{Name: tag, Auth: alice}, "")
		f.pull(ImageRequest{Name: tag, Auth: alice, SkipTLSVerify: true}, "1")
	}
}

func testOperatorCredentials(t *testing.T, f *fixture) {
	f.opts.AuthFile = filepath.Join(t.TempDir(), "config.json")
	open, _ := f.public.Push(t, version("open:1", "1"))
	f.pull(ImageRequest{Name: open}, "") // the file is missing
	f.pull(ImageRequest{Name: open, AuthSoftFail: true}, "1")
	pair := base64.StdEncoding.EncodeToString([]byte(alice.Username + ":" + alice.Password))
	text := fmt.Appendf(nil, `{"auths": {"https://%s/v2/": {"auth": %q}}}`, f.private.Address, pair)
	rxtest.Must(t, os.WriteFile(f.opts.AuthFile, text, 0o600))
	tag, _ := f.private.Push(t, version("company:1", "1"))
	f.pull(ImageRequest{Name: tag, SkipTLSVerify: true}, "")
	f.pull(ImageRequest{Name: tag}, "1")
}

func TestCredentialHelpers(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	rxtest.Must(t, os.WriteFile(dir+"/docker-credential-test", []byte(`#!/bin/sh
case "$1 $(cat)" in
"get https://index.docker.io/v1/") echo '{"Username": "u", "Secret": "p"}' ;;
"get token.example") echo '{"Username": "<token>", "Secret": "t"}' ;;
*) echo credentials not found in native keychain; exit 1
esac`), 0o700))
	file := dir + "/config.json"
	rxtest.Must(t, os.WriteFile(file, []byte(`{"credsStore": "test", "credHelpers": {"bad.example": "missing"}}`), 0o600))
	for server, want := range map[string]registry.AuthConfig{
		hubServer: {Username: "u", Password: "p"}, "token.example": {IdentityToken: "t"}, "x.example": {}, "bad.example": {},
	} {
		got, err := readAuthFile(t.Context(), file, server)
		if got != want || (err != nil) != (server == "bad.example") {
			t.Errorf("%s: got %v, %v; want %v", server, got, err, want)
		}
	}
}

func testSharedPull(t *testing.T, f *fixture) {
	tag, _ := f.public.Push(t, version("slow:1", "1"))
	stalled, resume := context.WithCancel(t.Context())
	var pulls atomic.Int32
	f.public.Observe(t, func(r *http.Request) {
		if r.Method == "GET" && strings.Contains(r.URL.Path, "/slow/manifests/") {
			pulls.Add(1)
			<-stalled.Done()
		}
	})
	var waiting, finished sync.WaitGroup
	for range 5 {
		waiting.Add(1)
		reported := sync.OnceFunc(waiting.Done)
		finished.Go(func() {
			defer reported()
			_, err := f.Pull(t.Context(), ImageRequest{Name: tag, Notice: func(format string, _ ...any) {
				if strings.Contains(format, "progress") {
					reported()
				}
			}})
			if err != nil {
				t.Error(err)
			}
		})
	}
	waiting.Wait()
	_, err := f.Pull(t.Context(), ImageRequest{Name: tag, Timeout: time.Millisecond, Notice: t.Logf})
	if err == nil || !strings.Contains(err.Error(), "increase image_pull_timeout") {
		t.Errorf("got %v, want a timeout", err)
	}
	resume()
	finished.Wait()
	if n := pulls.Load(); n != 1 {
		t.Errorf("the image was pulled %d times, want 1", n)
	}
}

func testCrashDuringPull(t *testing.T, f *fixture) {
	tag, digest := f.private.Push(t, version("crash:1", "1"))
	before := f.opts
	after := f.opts
	after.LedgerFile += ".during"
	after.ImageBytes = 1
	f.private.Observe(t, func(r *http.Request) {
		if strings.Contains(r.URL.Path, "/crash/") {
			_ = os.Link(before.LedgerFile, after.LedgerFile)
		}
	})
	f.pull(ImageRequest{Name: tag, Auth: alice}, "1")
	f.open(after)
	f.pull(ImageRequest{Name: tag}, "")
	f.pull(ImageRequest{Name: digest}, "")
	rxtest.Must(t, f.CollectImages(t.Context(), time.Now().Add(2*intentLifetime)))
	if f.real.HasImage(tag) {
		t.Error("the image of the interrupted pull was not collected")
	}
}

func testLoad(t *testing.T, f *fixture) {
	f.real.Build(t, version("victim:1", "genuine"))
	plain := enginetest.Archive(t, version("victim:1", "forged"))
	var zipped bytes.Buffer
	w, _ := gzip.NewWriterLevel(&zipped, gzip.NoCompression)
	_, _ = w.Write(plain)
	rxtest.Must(t, w.Close())
	archives := [][]byte{plain, zipped.Bytes()}
	if f.Status().Podman {
		f.real.Build(t, version("layout:1", "forged"))
		file := filepath.Join(t.TempDir(), "oci.tar")
		rxtest.Must(t, f.real.Command("podman", "save", "--format=oci-archive", "-o", file, "layout:1").Run())
		f.real.Call(t, "DELETE", "/images/layout:1", nil)
		oci, err := os.ReadFile(file)
		rxtest.Must(t, err)
		archives = append(archives, oci)
	}
	r := ImageRequest{Name: "victim:1", Notice: t.Logf}
	r.Helpers = helper.NewPool(proc.Probe(t.Context(), ""), helper.DefaultLimits)
	load := func(archive []byte) (*Image, error) {
		file, err := os.Create(filepath.Join(t.TempDir(), "archive"))
		rxtest.Must(t, err)
		defer file.Close()
		_, err = file.Write(archive)
		rxtest.Must(t, err)
		return f.Load(t.Context(), file, r)
	}
	for _, archive := range archives {
		img, err := load(archive)
		if err != nil || !slices.Contains(img.Env, "V=forged") {
			t.Fatalf("got %v, %v; want the archive's image", img, err)
		}
		f.pull(r, "genuine")
		f.pull(ImageRequest{Name: img.tags[0], Timeout: 100 * time.Millisecond}, "")
	}
	if _, err := load([]byte("<html>")); !errdefs.IsInvalidArgument(err) {
		t.Errorf("got %v, want an invalid argument", err)
	}
}

func testCollect(t *testing.T, f *fixture) {
	f.real.Build(t, version("preloaded:1", "1"))
	images := map[string]*Image{}
	for _, name := range []string{"preloaded", "used", "tagged", "old", "new"} {
		ref, digest := f.public.Push(t, version(name+":1", "1"))
		if name == "old" {
			ref = digest
		}
		images[name] = f.pull(ImageRequest{Name: ref}, "1")
	}
	_, err := f.ContainerCreate(t.Context(), client.ContainerCreateOptions{Image: images["used"].ID})
	rxtest.Must(t, err)
	f.real.Call(t, "POST", "/images/"+images["tagged"].ID+"/tag?repo=keep&tag=1", nil)
	collect := func(budget int64, now time.Time, removed ...string) {
		t.Helper()
		f.opts.ImageBytes = budget
		f.open(f.opts)
		rxtest.Must(t, f.CollectImages(t.Context(), now))
		for name, img := range images {
			if exists := f.real.HasImage(img.ID); exists == slices.Contains(removed, name) {
				t.Errorf("with a budget of %d bytes, image %q exists: %v", budget, name, exists)
			}
		}
	}
	records, _ := f.ledger.snapshot()
	collect(1, records[images["old"].ID].Used)
	later := time.Now().Add(time.Hour)
	collect(images["new"].size*7/2, later, "old")
	collect(1, later, "old", "new")
}
