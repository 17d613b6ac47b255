package pyenv

import (
	"archive/tar"
	"compress/bzip2"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/agent/dircache"
)

// A tool is a pinned program. A node takes it from its PATH or downloads it, and accepts it only by its digest.
type tool struct {
	name, version string
	digests       []string // SHA-256 of its builds for Linux
}

var (
	uv = tool{"uv", "0.13.15", []string{ // from its wheels
		"47c768c92ed361f861eb2dad29f78737499b32cb5c4580cbac094fcba02d68b4", // x86-64
		"f42a13c183802fdcafae6c972b9c0ed23a62a198c6421b9235561c8c732a5d11", // Arm
		"a4c4f6c41e233c74432c56cb0cdf178c0702d723fc208d7164ee1df14fef63a7", // Arm, before glibc 2.28
	}}
	micromamba = tool{"micromamba", "2.9.0", []string{ // from conda-forge
		"366cd9cd8be14df1ab8ed50352a82111082a36686b2d389fdb79a92c3fafb3e3", // x86-64
		"9f93b974adcb4d166996af969b6cd371287d1a3e52733704727884d9b74cb7a7", // Arm
	}}
)

const (
	maxToolBytes    = 128 << 20
	downloadTimeout = 5 * time.Minute
)

// save writes the program to bin/ in a directory. After an error, that file must not be used.
func (t tool) save(program io.Reader, dir string) error {
	if err := os.MkdirAll(filepath.Join(dir, "bin"), 0o755); err != nil {
		return err
	}
	f, err := os.OpenFile(filepath.Join(dir, "bin", t.name), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o755)
	if err != nil {
		return err
	}
	sum := sha256.New()
	_, err = io.Copy(io.MultiWriter(f, sum), io.LimitReader(program, maxToolBytes))
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}
	if got := fmt.Sprintf("%x", sum.Sum(nil)); !slices.Contains(t.digests, got) {
		return fmt.Errorf("the program has the unknown SHA-256 digest %s", got)
	}
	return nil
}

// copyFromPath saves the program if the agent's PATH has its pinned version, and reports whether it has.
func (t tool) copyFromPath(dir string) bool {
	return slices.ContainsFunc(filepath.SplitList(os.Getenv("PATH")), func(folder string) bool {
		f, err := os.Open(filepath.Join(folder, t.name))
		if err != nil {
			return false
		}
		defer f.Close()
		return t.save(f, dir) == nil
	})
}

// getTool returns an entry with the program in bin/.
func (in *Installer) getTool(ctx context.Context, t tool, download func(dir string) error) (*dircache.Entry, error) {
	e := in.use("tool-"+t.name, t.version)
	return e, e.FillOnce(ctx, func() {}, func() error {
		if !t.copyFromPath(e.Dir()) {
			in.Notice(fmt.Sprintf("Downloading %s %s", t.name, t.version))
			if err := download(e.Dir()); err != nil {
				return fmt.Errorf("cannot get %s %s: %w; the operator can put that version on the agent's PATH",
					t.name, t.version, err)
			}
		}
		return in.seal(ctx, e.Dir())
	})
}

// getUV gets uv from the package index. It needs pip for that, which micromamba supplies if the node lacks it.
func (in *Installer) getUV(ctx context.Context) (*dircache.Entry, error) {
	return in.getTool(ctx, uv, func(dir string) error {
		s, err := in.newScratch(ctx)
		if err != nil {
			return err
		}
		defer s.close()
		err = s.runShell(ctx, "uv", uv.version)
		if errors.Is(err, errNoPython) {
			args, _, _ := in.condaArgs(nil, []string{"python=3.12"}) // it names no channel
			err = s.runMicromamba(ctx, append([]string{"uv", uv.version}, args...))
		}
		if err != nil {
			return err
		}

		program, _, err := s.dir.OpenFile("build/uv/bin/uv")
		if err != nil {
			return err
		}
		defer program.Close()
		return uv.save(program, dir)
	})
}

// getMicromamba gets micromamba from a channel that the operator has given as a URL, or else from its makers.
func (in *Installer) getMicromamba(ctx context.Context) (*dircache.Entry, error) {
	platform := map[string]string{"amd64": "linux-64", "arm64": "linux-aarch64"}[runtime.GOARCH]
	release := micromamba.version + "-0"
	var sources []string
	for _, channel := range in.Channels {
		if strings.HasPrefix(channel, "http") {
			sources = append(sources, strings.TrimSuffix(channel, "/")+"/"+platform+"/micromamba-"+release+".tar.bz2")
		}
	}
	sources = append(sources,
		"https://github.com/mamba-org/micromamba-releases/releases/download/"+release+"/micromamba-"+platform+".tar.bz2")

	return in.getTool(ctx, micromamba, func(dir string) error {
		var failures []string
		for _, source := range sources {
			err := micromamba.download(ctx, source, dir)
			if err == nil {
				return nil
			}
			failures = append(failures, err.Error())
		}
		return errors.New(strings.Join(failures, "; "))
	})
}

// download saves the program from a conda package in the format tar.bz2.
func (t tool) download(ctx context.Context, source, dir string) error {
	ctx, cancel := context.WithTimeout(ctx, downloadTimeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, source, nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s returned %s", source, response.Status)
	}

	archive := tar.NewReader(io.LimitReader(bzip2.NewReader(response.Body), maxToolBytes))
	for {
		file, err := archive.Next()
		if err != nil {
			return fmt.Errorf("find the program in %s: %w", source, err)
		}
		if file.Name == "bin/"+t.name {
			return t.save(archive, dir)
		}
	}
}
