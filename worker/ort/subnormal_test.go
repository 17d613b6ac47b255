//go:build cgo && amd64

package ort

import (
	"bytes"
	"runtime"
	"slices"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// subnormal is a variable, so that the compiler cannot compute with it.
var subnormal float32 = 0x1p-140

func TestSubnormalsAreFlushedOnlyInRuns(t *testing.T) {
	load(t)
	const width = 256
	path := onnxtest.Dense(width, subnormal).Write(t)
	filled := func(v float32) []byte { return raw(slices.Repeat([]float32{v}, width*width)) }
	x := oip.Tensor{Name: "x", Datatype: oip.FP32, Shape: []int64{width, width}, Data: filled(0x1p100)}

	for name, c := range map[string]struct {
		options Options
		want    float32
	}{
		"by default":            {Options{}, 0},
		"in the pool's threads": {Options{Threads: 3}, 0},
		"kept":                  {Options{KeepSubnormals: true, Threads: 3}, 0x1p-32},
	} {
		t.Run(name, func(t *testing.T) {
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			s, err := Open(path, c.options)
			rxtest.Must(t, err)
			defer s.Close()
			got, err := run(s, []oip.Tensor{x})
			rxtest.Must(t, err)

			if !bytes.Equal(got[0].Data, filled(c.want)) {
				t.Errorf("not all elements are %g", c.want)
			}
			if subnormal*0x1p100 == 0 {
				t.Error("the thread still flushes after the run")
			}
		})
	}
}

// The subnormal numbers of float16 are ordinary weights, down to 6e-8.
func TestSmallHalvesAreKept(t *testing.T) {
	const half = 10 // TensorProto.FLOAT16
	m := onnxtest.Identity(half, []int64{-1})
	m.Nodes = []onnxtest.Node{{Op: "Add", Inputs: []string{"x", "x"}, Outputs: []string{"y"}}}
	var x, want []uint16
	for bits := range uint16(511) {
		x = append(x, bits)
		want = append(want, 2*bits)
	}
	got, err := run(open(t, m), []oip.Tensor{{Name: "x", Datatype: oip.FP16, Shape: []int64{511}, Data: raw(x)}})
	rxtest.Must(t, err)
	if !bytes.Equal(got[0].Data, raw(want)) {
		t.Errorf("got %x, want %x", got[0].Data, raw(want))
	}
}
