package vision

import (
	"os"
	"path/filepath"
	"time"
)

// DecoderLibrary returns the libvips library with which workers decode images. It looks beside the ONNX Runtime library
// and then among the libraries installed with this program. It falls back to a bare name for the dynamic loader.
func DecoderLibrary(ortLibrary string) string {
	const name = "libvips.so.42"
	var dirs []string
	if filepath.Base(ortLibrary) != ortLibrary {
		dirs = append(dirs, filepath.Dir(ortLibrary))
	}
	if self, err := os.Executable(); err == nil {
		bin := filepath.Dir(self)
		dirs = append(dirs, filepath.Join(bin, "../lib"), filepath.Join(bin, "lib"), bin)
	}
	for _, dir := range dirs {
		if path, err := filepath.Abs(filepath.Join(dir, name)); err == nil {
			if _, err := os.Stat(path); err == nil {
				return path
			}
		}
	}
	return name
}

// Planning figures for the processes that decode images.
const (
	DecodersPerGPU = 16
	DecoderMiB     = 32 // for one process that decodes a camera's JPEG files
)

// DecoderShortage explains that the decoders limit a worker's throughput, and what helps.
const DecoderShortage = "photos spend most of their time waiting for a decoder: raise the replica's --cpu and " +
	"--memory, add replicas, send smaller photos, or give the model --decode reduced"

// EventDecodersBusy is the type of the task event with DecoderShortage. It is repeated every DecodersBusyInterval while
// the shortage lasts.
const (
	EventDecodersBusy    = "Decoders Busy"
	DecodersBusyInterval = time.Hour
)
