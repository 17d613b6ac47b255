package pyenv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/agent/dircache"
	"github.com/rxvision/rxvision/cluster"
)

// anyPython is the range for a project that states none. uv supports no older version in full.
const anyPython = ">=3.8"

// CheckChannels returns an error unless each of conda's channels is a name, or a URL without credentials.
func CheckChannels(channels []string) error {
	for _, channel := range channels {
		u, err := url.Parse(channel)
		if err != nil || u.Path == "" {
			return errors.New("expected a name such as conda-forge, or a URL such as https://HOST/conda-forge")
		}
		if u.User != nil || u.RawQuery != "" || strings.HasPrefix(u.Path, "/t/") {
			return errors.New("tasks can read the address of a channel: use a mirror that needs no password or token")
		}
	}
	return nil
}

func (s Sources) channels() []string {
	if len(s.Channels) == 0 {
		return []string{"conda-forge"}
	}
	return s.Channels
}

// channel returns the operator's channel that a project means by a name, or "".
func (s Sources) channel(name string) string {
	for _, channel := range s.channels() {
		if strings.HasSuffix("/"+strings.TrimSuffix(channel, "/"), "/"+strings.TrimSuffix(name, "/")) {
			return channel
		}
	}
	return ""
}

// condaArgs returns micromamba's arguments for packages, and the wanted channels that the operator has not set. The
// others come first, in the project's order.
func (s Sources) condaArgs(wanted, specs []string) (args, skipped []string, _ error) {
	for _, name := range slices.Concat(wanted, s.channels()) {
		channel := s.channel(name)
		if channel == "" && name != "nodefaults" {
			skipped = append(skipped, name)
		} else if arg := "--channel=" + channel; channel != "" && !slices.Contains(args, arg) {
			args = append(args, arg)
		}
	}

	for _, spec := range specs {
		if name, rest, found := strings.Cut(spec, "::"); found {
			if s.channel(name) == "" {
				return nil, nil, cluster.Errorf(cluster.CodeInvalid,
					"the node does not use the channel of %s: ask its operator to add it with --conda-channel", spec)
			}
			spec = s.channel(name) + "::" + rest
		}
		args = append(args, spec)
	}
	return args, skipped, nil
}

// getBase returns an environment with only Python, pip and the project's conda packages.
func (in *Installer) getBase(ctx context.Context) (result, error) {
	if in.project.Conda != nil {
		base, err := in.getCondaBase(ctx)
		if err == nil {
			err = checkCondaDigests(base.CondaDigests, in.project.Conda.Digests)
		}
		if err != nil {
			return base, fmt.Errorf("cannot install the conda packages of %s: %w", in.Request.File, err)
		}
		return base, nil
	}

	versions := cmp.Or(in.project.Python, anyPython)
	e := in.use("base", versions, in.channels(), os.Getenv("PATH"))
	base, err := in.fillBase(ctx, e, func(s *scratch) error {
		if err := s.runShell(ctx, "venv", versions); !errors.Is(err, errNoPython) {
			return err
		}
		in.Notice("The node has no Python " + versions + ", so micromamba gets one")
		args, _, _ := in.condaArgs(nil, nil) // only packages cause errors
		return s.runMicromamba(ctx, append([]string{"python", versions}, args...))
	})
	if err != nil {
		return base, fmt.Errorf("cannot install Python %s: %w", versions, err)
	}
	return base, nil
}

func (in *Installer) getCondaBase(ctx context.Context) (result, error) {
	conda := in.project.Conda
	args, skipped, err := in.condaArgs(conda.Channels, conda.Specs)
	if err != nil {
		return result{}, err
	}
	if skipped != nil {
		in.Notice(fmt.Sprintf("These channels of %s are not used, because the node's --conda-channel lacks them: %.200s",
			in.Request.File, strings.Join(skipped, ", ")))
	}

	e := in.use("base", args, in.CUDA)
	if present, _ := load(e); len(conda.Pins) > 0 && !slices.Equal(present.Conda, conda.Pins) { // it may be missing
		if args, _, err = in.condaArgs(conda.Channels, conda.Pins); err != nil {
			return result{}, err
		}
		e = in.use("base", args, in.CUDA)
	}
	return in.fillBase(ctx, e, func(s *scratch) error {
		in.Notice("Installing the conda packages of " + in.Request.File)
		return s.runMicromamba(ctx, append([]string{"conda"}, args...))
	})
}

// fillBase returns a base, and creates it if necessary. That happens in place, because conda's files hold their paths.
func (in *Installer) fillBase(ctx context.Context, e *dircache.Entry, create func(*scratch) error) (result, error) {
	unlock, err := e.Lock(ctx, in.waiting)
	if err != nil {
		return result{}, err
	}
	defer unlock()
	if _, err := os.Stat(filepath.Join(e.Dir(), "bin/python")); err == nil && e.Ready() { // the node's may have gone
		return load(e)
	}

	s, err := in.newScratch(ctx)
	if err != nil {
		return result{}, err
	}
	defer s.close()
	s.env = e.Dir()
	s.growing = append(s.growing, e)
	err = e.Fill(ctx, func() error {
		if err := os.Chown(e.Dir(), in.UID, in.GID); err != nil {
			return err
		}
		if err := create(s); err != nil {
			return err
		}
		if err := s.saveReport(ctx, e); err != nil {
			return err
		}
		if err := in.seal(ctx, e.Dir()); err != nil {
			return err
		}
		return in.shareEqual(ctx, e, "base")
	})
	if err != nil {
		return result{}, err
	}
	return load(e)
}
