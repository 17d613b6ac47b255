package photo

import (
	"bufio"
	"encoding/json"
	"errors"
	"io"
	"os"
	"os/signal"
	"runtime/debug"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// argDecoder is the first argument of a decoder process. The second is the path of libvips.
const argDecoder = "__rx-decode"

// decoderMemory limits the memory of a decoder process, in bytes. Most files need little, because they are decoded in
// strips. A progressive JPEG needs up to 8 bytes per pixel.
const decoderMemory = 2 << 30

// setPipeSize is Linux's F_SETPIPE_SZ. Other systems reject it.
const setPipeSize = 1031

// keptBytes limits the size of the workspace that a decoder process keeps for the next file.
const keptBytes = 16 << 20

// If sharedVariable is set, a decoder process finds the file of its sharedMemory at sharedDescriptor.
const (
	sharedVariable   = "RXVISION_SHARED_MEMORY"
	sharedDescriptor = 3
)

// Any program that links this package can act as its decoder process. This includes tests. During initialization the
// goroutine is locked to its thread, as libvips requires.
func init() {
	if len(os.Args) != 3 || os.Args[1] != argDecoder {
		return
	}
	// A draining worker still needs its decoders. They exit when it closes their input.
	signal.Ignore(syscall.SIGINT, syscall.SIGTERM)
	// If the task runs out of memory, the kernel should kill this process and not the worker.
	// All these settings are best effort.
	_ = os.WriteFile("/proc/self/oom_score_adj", []byte("1000"), 0)
	_ = syscall.Setrlimit(syscall.RLIMIT_DATA, &syscall.Rlimit{Cur: decoderMemory, Max: decoderMemory})
	_ = syscall.Setrlimit(syscall.RLIMIT_CORE, &syscall.Rlimit{})
	debug.SetGCPercent(40)
	for _, pipe := range []uintptr{0, 1} { // with larger pipes, a file takes fewer context switches
		_, _ = unix.FcntlInt(pipe, setPipeSize, 1<<20)
	}
	serve(os.Args[2], bufio.NewReader(os.Stdin), os.Stdout)
	os.Exit(0)
}

// serve answers requests until its input or output is closed.
func serve(library string, in *bufio.Reader, out io.Writer) {
	send := json.NewEncoder(out).Encode
	if err := loadLibrary(library); err != nil {
		_ = send(response{Error: err.Error()}) // the process exits anyway
		return
	}
	shared, err := inheritShared()
	if err != nil {
		_ = send(response{Error: err.Error()}) // the process exits anyway
		return
	}
	var limits Limits
	if errNoHEIC = loadHEIC(library); errNoHEIC != nil {
		limits.NoHEIC = errNoHEIC.Error()
	}
	switch err := seal(); {
	case errors.Is(err, errors.ErrUnsupported):
		limits.NoSandbox = err.Error()
	case err != nil:
		_ = send(response{Error: err.Error()}) // the process exits anyway
		return
	}

	w := &workspace{shared: shared}
	for err := send(response{Limits: limits}); err == nil; {
		var q request
		line, _ := in.ReadBytes('\n') // an incomplete line is no valid JSON
		if json.Unmarshal(line, &q) != nil {
			return
		}
		file := shared.file(q.Bytes)
		if file == nil {
			file = w.file.take(q.Bytes)
			if _, err := io.ReadFull(in, file); err != nil {
				return
			}
		}

		pixels, h, refusal := decode(file, target{w, q.Settings, q.MaxPixels})
		if refusal != nil {
			err = send(response{Status: oip.StatusOf(refusal), Error: refusal.Error()})
		} else {
			err = send(response{Original: h.upright(), Flaw: h.flaw})
			if err == nil && shared.pixels(len(pixels)) == nil {
				_, err = out.Write(pixels)
			}
		}
		if w.size() > keptBytes {
			*w = workspace{shared: shared}
			debug.FreeOSMemory()
		}
	}
}

// inheritShared maps the memory that the worker shares with this process, if any, and closes its file.
func inheritShared() (sharedMemory, error) {
	if os.Getenv(sharedVariable) == "" {
		return nil, nil
	}
	f := os.NewFile(sharedDescriptor, "shared memory")
	defer f.Close()
	return mapShared(f)
}
