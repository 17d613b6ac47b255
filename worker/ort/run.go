//go:build cgo && unix

package ort

// #include "supplement.h"
import "C"

import (
	"bytes"
	"context"
	"fmt"
	"runtime"
	"slices"
	"unsafe"

	onnxruntime "github.com/yalue/onnxruntime_go"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/onnxfile"
)

// maxIdle limits the number of calls that a session keeps for reuse.
const maxIdle = 64

// call holds the state of one run. It is reused by later runs.
type call struct {
	arguments
	options    *onnxruntime.RunOptions
	c          *C.rx_call
	pin        runtime.Pinner
	terminate  func() // cancels the run, then signals the terminated channel
	terminated chan struct{}
	spent      bool // a run was canceled; the options stay canceled, so the call cannot be reused
}

// take returns an idle call or a new one.
func (n *native) take() (*call, error) {
	select {
	case c := <-n.idle:
		return c, nil
	default:
		return n.newCall(n.shrink)
	}
}

// shrinkingCall returns a call that computes nothing, and then frees the unused regions of an arena.
func (n *native) shrinkingCall(arena string) (*call, error) {
	c, err := n.newCall(arena)
	if err == nil {
		c.spent = true
		_ = c.options.Terminate() // only sets a flag
	}
	return c, err
}

// newCall returns a call that shrinks the given arenas after each run.
func (n *native) newCall(shrink string) (*call, error) {
	memory, err := onnxruntime.GetMemoryInfo()
	if err != nil {
		return nil, err
	}
	options, err := newRunOptions(shrink)
	if err != nil {
		return nil, err
	}
	c := &call{options: options, terminated: make(chan struct{}, 1)}
	c.inputs = make([]oip.Tensor, n.inputs.count)
	c.c = C.rx_new_call(sessionHandle(n.session), runOptionsHandle(options), unsafe.Pointer(memory),
		n.inputs.count+n.optional.count, n.outputs.count)
	c.c.flush = cBool(n.flush)
	c.terminate = func() {
		_ = options.Terminate() // only sets a flag
		c.terminated <- struct{}{}
	}
	return c, nil
}

// put keeps a finished call for reuse, or frees it.
func (n *native) put(c *call) {
	clear(c.inputs)
	c.inputs = c.inputs[:n.inputs.count]
	c.outputs = c.outputs[:0]
	if !c.spent {
		select {
		case n.idle <- c:
			return
		default:
		}
	}
	c.free()
}

func (c *call) free() {
	C.rx_free_call(c.c)
	destroy(c.options)
}

// run runs the model on the arguments in c. If ctx is done first, it cancels the run and returns the cause.
func (n *native) run(ctx context.Context, c *call) (*Result, error) {
	if ctx.Done() != nil {
		stop := context.AfterFunc(ctx, c.terminate)
		defer func() {
			if !stop() {
				<-c.terminated
				c.spent = true
			}
		}()
	}
	in := unsafe.Slice(c.c.in, len(c.inputs))
	defer func() {
		// Clear the Go pointers in C memory while they are still valid. When Go code overwrites a pointer, the garbage
		// collector may follow the old value. By the next run, that value could point to freed memory.
		for i := range in {
			in[i].data = nil
		}
		c.pin.Unpin()
	}()
	names := unsafe.Slice(c.c.names, c.c.n_in+C.size_t(len(c.outputs)))
	for i := range c.inputs {
		p := n.inputPort(i, c.inputs[i].Name)
		names[i] = p.name
		in[i]._type = p._type
		if err := c.input(&in[i], &c.inputs[i]); err != nil {
			return nil, err
		}
		if p.rank == 0 { // clients send a scalar with the shape [1]
			in[i].rank = 0
		}
	}
	outputs := unsafe.Slice(n.outputs.first, n.outputs.count)
	for i, o := range c.outputs {
		names[int(c.c.n_in)+i] = outputs[o].name
	}
	if err := statusError(C.rx_run(c.c, C.size_t(len(in)), C.size_t(len(c.outputs)))); err != nil {
		if ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
		return nil, err
	}
	return c.result()
}

// inputPort returns the port of a run's ith input.
func (n *native) inputPort(i int, name string) *C.rx_port {
	if i < int(n.inputs.count) {
		return &unsafe.Slice(n.inputs.first, n.inputs.count)[i]
	}
	return &unsafe.Slice(n.optional.first, n.optional.count)[n.optionalIndex[name]]
}

// input describes t to the C code, which reads the data in place.
func (c *call) input(in *C.rx_tensor, t *oip.Tensor) error {
	count, err := oip.Elements(t.Shape)
	if err != nil {
		return err
	}
	data := aligned(t)
	if len(data) > 0 {
		c.pin.Pin(&data[0])
		in.data = unsafe.Pointer(&data[0])
	}
	in.size = C.size_t(len(data))
	in.count = C.size_t(count)
	in.rank = C.int32_t(len(t.Shape))
	for i, d := range t.Shape {
		in.shape[i] = C.int64_t(d)
	}
	return nil
}

// result takes ownership of a run's outputs.
func (c *call) result() (*Result, error) {
	out := unsafe.Slice(c.c.out, len(c.outputs))
	r := &Result{Outputs: make([]oip.Tensor, len(out)), values: make([]unsafe.Pointer, len(out))}
	copy(r.values, unsafe.Slice(c.c.values, int(c.c.n_in)+len(out))[c.c.n_in:])
	ranks := 0
	for i := range out {
		ranks += int(out[i].rank)
	}
	// The garbage collector cannot track the output data, which is in C memory. Attach the cleanup to the shapes array
	// instead. The Shape slice of every output tensor points into this array, even after the tensor is copied. Once the
	// array is unreachable, no tensor is left and the data can be freed.
	//
	// Allocate at least 16 bytes. The Go runtime may pack smaller objects into one allocation, and an unrelated object
	// could then keep the array alive.
	r.shapes = make([]int64, max(ranks, 2))
	r.cleanup = runtime.AddCleanup(&r.shapes[0], releaseValues, r.values)
	shapes := r.shapes
	for i := range out {
		rank := int(out[i].rank)
		if err := read(&r.Outputs[i], &out[i], r.values[i], shapes[:rank:rank]); err != nil {
			r.Release()
			return nil, fmt.Errorf("output %d: %w", c.outputs[i], err)
		}
		// If an output points into an input's memory, copy the output. The caller will reuse the input's memory.
		data := r.Outputs[i].Data
		if slices.ContainsFunc(c.inputs, func(t oip.Tensor) bool { return within(data, t.Data) }) {
			r.Outputs[i].Data = bytes.Clone(data)
		}
		shapes = shapes[rank:]
	}
	return r, nil
}

// read converts an output to a tensor. Numbers stay in ONNX Runtime's memory; strings are copied.
func read(t *oip.Tensor, c *C.rx_tensor, value unsafe.Pointer, shape []int64) error {
	t.Datatype = onnxfile.Datatype(int(c._type))
	t.Shape = shape
	t.Data = []byte{}
	if t.Datatype == "" {
		return fmt.Errorf("the model returned an element type that the protocol does not support")
	}
	if len(shape) > oip.MaxRank {
		return fmt.Errorf("the model returned %d dimensions, but the limit is %d", len(shape), oip.MaxRank)
	}
	for i := range shape {
		shape[i] = int64(c.shape[i])
	}
	if t.Datatype != oip.BYTES {
		if c.size > 0 {
			t.Data = unsafe.Slice((*byte)(c.data), c.size)
		}
		return nil
	}
	if c.count == 0 {
		return nil
	}
	t.Data = make([]byte, c.size+4*c.count)
	return statusError(C.rx_strings(value, c.size, c.count, (*C.char)(unsafe.Pointer(&t.Data[0]))))
}

// within reports whether slice a starts inside slice b.
func within(a, b []byte) bool {
	if len(a) == 0 || len(b) == 0 {
		return false
	}
	at := uintptr(unsafe.Pointer(&a[0]))
	from := uintptr(unsafe.Pointer(&b[0]))
	return at >= from && at < from+uintptr(len(b))
}

// releaseValues frees output values. It may be called after their session is closed.
func releaseValues(values []unsafe.Pointer) {
	if len(values) > 0 {
		C.rx_release(&values[0], C.size_t(len(values)))
	}
}

// aligned returns the tensor's data, copying it if it is not aligned for its element type.
func aligned(t *oip.Tensor) []byte {
	size := uintptr(t.Datatype.Size())
	if size <= 1 || len(t.Data) == 0 || uintptr(unsafe.Pointer(&t.Data[0]))%size == 0 {
		return t.Data
	}
	// Round the capacity up to a multiple of 8, so that the allocation is 8-byte aligned.
	return append(make([]byte, 0, (len(t.Data)+7)&^7), t.Data...)
}
