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

// keptFileBytes is the size of the largest file whose memory a decoder process keeps for the next one.
const keptFileBytes = 16 << 20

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

	var file []byte
	for err := send(response{Limits: limits}); err == nil; {
		var q request
		line, _ := in.ReadBytes('\n') // an incomplete line is no valid JSON
		if json.Unmarshal(line, &q) != nil {
			return
		}
		if q.Bytes > cap(file) {
			file = make([]byte, q.Bytes)
		}
		if _, err := io.ReadFull(in, file[:q.Bytes]); err != nil {
			return
		}
		pixels, h, refusal := decode(file[:q.Bytes], q.Settings, q.MaxPixels)
		if refusal != nil {
			err = send(response{Status: oip.StatusOf(refusal), Error: refusal.Error()})
		} else if err = send(response{Original: h.upright(), Flaw: h.flaw}); err == nil {
			_, err = out.Write(pixels)
		}
		if len(pixels)+cap(file) > keptFileBytes {
			file = nil
			debug.FreeOSMemory()
		}
	}
}
