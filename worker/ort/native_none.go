//go:build !cgo || !unix

package ort

import (
	"context"
	"errors"
	"unsafe"
)

var errNoCgo = errors.New(
	"this program was built without cgo, so it cannot load ONNX Runtime: build it with CGO_ENABLED=1 and a C compiler")

type native struct{ arena string }

// TrimHeap does nothing without cgo.
func TrimHeap() {}

func loadNative(string) (string, error) { return "", errNoCgo }

func telemetryOff() bool { return true }

func nativeProviders() []string { return nil }

func openNative(string, Options, []Provider, int, bool) (*native, *description, error) {
	return nil, nil, errNoCgo
}

func (*native) close() {}

type call struct{ arguments }

func (*native) take() (*call, error) { return nil, errNoCgo }

func (*native) shrinkingCall(string) (*call, error) { return nil, errNoCgo }

func (*native) put(*call) {}

func (*native) run(context.Context, *call) (*Result, error) { return nil, errNoCgo }

func releaseValues([]unsafe.Pointer) {}
