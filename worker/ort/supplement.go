//go:build cgo && unix

package ort

/*
#cgo CFLAGS: -O2 -Wall
#cgo LDFLAGS: -ldl
#include <stdlib.h>
#include "supplement.h"
*/
import "C"

import (
	"context"
	"errors"
	"log/slog"
	"reflect"
	"runtime"
	"strings"
	"unsafe"

	onnxruntime "github.com/yalue/onnxruntime_go"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// sessionHandle returns the OrtSession of s, which the binding does not export. If a new version of the binding renames
// a field, sessionHandle panics in every test that opens a model.
func sessionHandle(s *onnxruntime.DynamicAdvancedSession) unsafe.Pointer {
	return reflect.ValueOf(s).Elem().FieldByName("s").Elem().FieldByName("ortSession").UnsafePointer()
}

// runOptionsHandle returns the OrtRunOptions of o; see sessionHandle.
func runOptionsHandle(o *onnxruntime.RunOptions) unsafe.Pointer {
	return reflect.ValueOf(o).Elem().FieldByName("o").UnsafePointer()
}

// rxLog receives ONNX Runtime's log lines, on any thread.
//
//export rxLog
func rxLog(severity C.int, category, message *C.char) {
	level := slog.LevelInfo
	switch {
	case severity >= 3:
		level = slog.LevelError
	case severity == 2:
		level = slog.LevelWarn
	}
	text := C.GoString(message)
	// The run returns an operator's failure too, and only its caller knows whether the client is at fault.
	if log := logTo.Load(); log != nil && !strings.Contains(text, operatorFailed) {
		log.Log(context.Background(), level, "onnxruntime", "text", oneLine(text), "category", C.GoString(category))
	}
}

// loadSupplement loads the library, checks its version and directs its log to rxLog.
func loadSupplement(path string) error {
	p := C.CString(path)
	defer C.free(unsafe.Pointer(p))
	if msg := C.rx_load(p); msg != nil {
		defer C.free(unsafe.Pointer(msg))
		return errors.New(C.GoString(msg))
	}
	return nil
}

func telemetryOff() bool { return C.rx_telemetry_off() == 1 }

// TrimHeap returns the memory that ONNX Runtime has freed to the system. The C library would keep most of it.
func TrimHeap() { C.rx_trim() }

// flushSubnormals sets whether the calling goroutine treats subnormal numbers as zero, until restore is called.
func flushSubnormals(on bool) (restore func()) {
	runtime.LockOSThread()
	before := C.rx_flush_subnormals(cBool(on))
	return func() {
		C.rx_flush_subnormals(before)
		runtime.UnlockOSThread()
	}
}

func cBool(b bool) C.int {
	if b {
		return 1
	}
	return 0
}

// statusError converts an ONNX Runtime status to an error and releases the status.
func statusError(status unsafe.Pointer) error {
	if status == nil {
		return nil
	}
	var code C.int
	text := C.rx_error(status, &code)
	defer C.free(unsafe.Pointer(text))
	return &runtimeError{code: int(code), text: C.GoString(text)}
}

// lines splits a C string into lines and frees it.
func lines(text *C.char) []string {
	defer C.free(unsafe.Pointer(text))
	return strings.FieldsFunc(C.GoString(text), func(r rune) bool { return r == '\n' })
}

func nativeProviders() []string {
	var text *C.char
	if statusError(C.rx_providers(&text)) != nil {
		return nil
	}
	return lines(text)
}

// nodeAssignments returns "provider operator" for each node of a session.
func nodeAssignments(s *onnxruntime.DynamicAdvancedSession) ([]string, error) {
	var text *C.char
	err := statusError(C.rx_nodes(sessionHandle(s), &text))
	return lines(text), err
}

// portList holds the inputs or outputs of a session in C memory, so that runs can reuse their names.
type portList struct {
	first *C.rx_port
	count C.size_t
}

// readPorts fills in the session's port lists. The caller frees them, even after an error.
func (n *native) readPorts() error {
	read := func(list C.int, l *portList) error {
		return statusError(C.rx_ports(sessionHandle(n.session), list, &l.first, &l.count))
	}
	return errors.Join(read(C.RX_INPUTS, &n.inputs), read(C.RX_OUTPUTS, &n.outputs), read(C.RX_OPTIONAL, &n.optional))
}

func (l portList) free() { C.rx_free_ports(l.first, l.count) }

// ports returns a copy of l in Go memory.
func (l portList) ports() []port {
	var out []port
	for _, p := range unsafe.Slice(l.first, l.count) {
		g := port{name: C.GoString(p.name), kind: int(p.kind), element: int(p._type), rank: int(p.rank)}
		for i := range min(g.rank, oip.MaxRank) {
			g.shape = append(g.shape, int64(p.shape[i]))
		}
		out = append(out, g)
	}
	return out
}
