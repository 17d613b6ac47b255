// Package local locates the parts of a platform on this machine: their addresses, files, processes and logs.
// It also supervises them for `rxvision dev`. The rxlab command observes them from outside.
package local

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
)

// Default addresses and data directory, the same for `rxvision dev` and the individual processes.
const (
	DefaultHTTPAddr       = "127.0.0.1:7646"
	DefaultRPCAddr        = "127.0.0.1:7647"
	DefaultRaftAddr       = "127.0.0.1:7648"
	DefaultAgentAddr      = "127.0.0.1:7656"
	DefaultAutoscalerAddr = "127.0.0.1:7657"
	DefaultGatewayAddr    = "127.0.0.1:8080"
	DefaultGatewayRPCAddr = "127.0.0.1:8081"
	DefaultWorkerAddr     = "127.0.0.1:8000"
	DefaultDataDir        = "rxvision-data"
)

// The sample model and its images, relative to the project's directory.
const (
	SampleModel  = "examples/fashion/fashion.onnx"
	SampleImages = "examples/fashion/images/*.png"
)

// BootstrapResetFile names a file in the server's data directory. As in Nomad, operators use the file to regain access
// when all management tokens are lost. When the server rejects a repeated ACL bootstrap, the error includes a number
// called the reset index. Writing that index to the file allows one more bootstrap.
const BootstrapResetFile = "acl-bootstrap-reset"

// ORTLibrary returns the ONNX Runtime library to load. It prefers the chosen path, then the one in CUDADir, then
// the one installed with this program. It falls back to a bare name for the dynamic loader to resolve.
func ORTLibrary(chosen string) string {
	if chosen != "" {
		return chosen
	}
	if path := filepath.Join(CUDADir(), "libonnxruntime.so.1"); filepath.IsAbs(path) && FileExists(path) {
		return path
	}
	if self, err := os.Executable(); err == nil {
		for _, p := range []string{"../lib/libonnxruntime.so.1", "lib/libonnxruntime.so.1", "libonnxruntime.so.1"} {
			if path := filepath.Join(filepath.Dir(self), p); FileExists(path) {
				return path
			}
		}
	}
	return "libonnxruntime.so.1"
}

// CUDADir returns the default directory of "rxvision runtime install cuda".
func CUDADir() string {
	self, _ := os.Executable() // fails only without /proc
	return filepath.Join(filepath.Dir(self), "../lib/cuda")
}

// FindProgram returns the real path of a program on the PATH, or "".
func FindProgram(name string) string {
	path, err := exec.LookPath(name)
	if err != nil {
		return ""
	}
	path, _ = filepath.EvalSymlinks(path) // "" if it has just vanished
	return path
}

// FileExists reports whether path is a regular file.
func FileExists(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular()
}

const pollInterval = 100 * time.Millisecond

// Pause waits for one polling interval, or until ctx is done.
func Pause(ctx context.Context) error {
	sleep.For(ctx, pollInterval)
	return ctx.Err()
}
