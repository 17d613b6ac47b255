//go:build !laptop

package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/engine"
)

// The standard sockets of the container engines.
const (
	defaultDockerHost = "unix:///var/run/docker.sock"
	defaultPodmanHost = "unix:///run/podman/podman.sock"
)

// engineFlags holds the settings of the container engines. The agent and dev commands share them.
type engineFlags struct {
	docker, podman, authFile string
	imageBytes               int64
}

func (e *engineFlags) add(f *pflag.FlagSet) {
	f.StringVar(&e.docker, "docker-host", "",
		`socket of the engine for docker tasks, or "none" (default: $DOCKER_HOST or `+defaultDockerHost+")")
	f.StringVar(&e.podman, "podman-host", "",
		`socket of the engine for podman tasks, or "none" (default: $CONTAINER_HOST or `+defaultPodmanHost+")")
	f.StringVar(&e.authFile, "registry-auth-file", "",
		"absolute path of a Docker config.json with registry credentials that all jobs may use (default: none)")
	f.Int64Var(&e.imageBytes, "image-cache-bytes", engine.DefaultImageBytes,
		"size of each engine's container image cache, in bytes; above this size, unused images are removed")
}

// options validates the flags and applies their defaults.
func (e *engineFlags) options() (driver.EngineOptions, error) {
	o := driver.EngineOptions{Hosts: map[string]string{}, AuthFile: e.authFile, ImageBytes: e.imageBytes}
	var errs []error
	choose := func(drv, flag, variable, standard string) {
		switch {
		case flag == "none":
		case flag != "":
			o.Hosts[drv] = flag
			if _, err := engine.SocketPath(flag); err != nil {
				errs = append(errs, fmt.Errorf("--%s-host: %w", drv, err))
			}
		default:
			// Do not validate the environment variable here. An invalid value disables the driver but is not an error.
			o.Hosts[drv] = cmp.Or(os.Getenv(variable), standard)
		}
	}
	choose(driver.DriverDocker, e.docker, "DOCKER_HOST", defaultDockerHost)
	choose(driver.DriverPodman, e.podman, "CONTAINER_HOST", defaultPodmanHost)
	if e.authFile != "" && !filepath.IsAbs(e.authFile) {
		errs = append(errs, fmt.Errorf("--registry-auth-file %q: want an absolute path", e.authFile))
	}
	if e.imageBytes < 1 {
		errs = append(errs, fmt.Errorf("--image-cache-bytes %d: want at least 1", e.imageBytes))
	}
	return o, errors.Join(errs...)
}
