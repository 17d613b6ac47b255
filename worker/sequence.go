package worker

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
)

// Limits on sequences.
const (
	maxSequences       = 1 << 16
	maxState           = 1 << 30     // total state bytes per model
	defaultIdleTimeout = time.Second // idle time after which a sequence expires, as in Triton
)

// sequences carries a model's state from one request of a sequence to the next, like Triton's sequence_batching. A
// sequence is a series of requests with the same sequence_id. Clients never send or see the state. They only identify
// the sequence and mark its first request. Requests from different sequences are batched as usual.
type sequences struct {
	idle     time.Duration
	controls []control
	states   []state
	inputs   []oip.TensorMetadata // the model's inputs
	visible  []string             // outputs that clients may see

	mu    sync.Mutex
	open  map[string]*sequence
	bytes int64 // total state size of the open sequences
}

// control is a model input that the worker fills in. It carries the sequence ID or a flag, such as whether the request
// starts its sequence.
type control struct {
	kind    pb.ModelSequenceBatching_Control_Kind
	tensor  oip.Tensor // name, datatype and shape; Data is unset
	no, yes []byte
}

// state is an output that is fed back as an input to the sequence's next request.
type state struct {
	first  oip.Tensor // input for the first request
	output string
}

// sequence is an open sequence.
type sequence struct {
	turn   chan struct{} // semaphore that serializes the sequence's requests
	values []oip.Tensor  // current value of each state
	expiry *time.Timer
}

// sequencePos is a request's position in a sequence.
type sequencePos struct {
	id         string
	start, end bool
	outputs    int // number of outputs that the client named
}

// newSequences parses the sequence_batching configuration, and removes the server-managed inputs and outputs from m.
// It returns nil if sequence_batching is not set.
func newSequences(c *pb.ModelConfig, m *oip.ModelMetadata, dir string, log *slog.Logger) (*sequences, error) {
	b := c.GetSequenceBatching()
	if b == nil {
		return nil, nil
	}
	s := &sequences{
		idle: cmp.Or(micros(b.MaxSequenceIdleMicroseconds), defaultIdleTimeout), inputs: m.Inputs,
		open: map[string]*sequence{},
	}
	var problems []error
	addProblem := func(format string, args ...any) {
		problems = append(problems, fmt.Errorf("sequence_batching: "+format, args...))
	}
	port := func(all []oip.TensorMetadata, name string) *oip.TensorMetadata {
		if i := slices.IndexFunc(all, func(t oip.TensorMetadata) bool { return t.Name == name }); i >= 0 {
			return &all[i]
		}
		return nil
	}
	var managed, hidden []string
	for _, in := range b.ControlInput {
		p := port(m.Inputs, in.Name)
		if p == nil {
			addProblem("control_input: the model has no input %q, only %s", errtext.Clip(in.Name), portNames(m.Inputs))
			continue
		}
		managed = append(managed, in.Name)
		for _, spec := range in.Control {
			ctl, err := newControl(spec, p)
			if err != nil {
				addProblem("control_input %q: %w", errtext.Clip(in.Name), err)
			}
			s.controls = append(s.controls, ctl)
		}
	}
	for _, spec := range b.State {
		in := port(m.Inputs, spec.InputName)
		out := port(m.Outputs, spec.OutputName)
		switch {
		case in == nil && out == nil: // harmless: there is no state to carry over
			log.Warn("the model's configuration names a state that the model does not have",
				"model", m.Name, "input_name", spec.InputName, "output_name", spec.OutputName)
			continue
		case in == nil:
			addProblem("state: the model has no input %q for its output %q, only %s",
				errtext.Clip(spec.InputName), errtext.Clip(spec.OutputName), portNames(m.Inputs))
			continue
		case out == nil:
			addProblem("state: the model has no output %q for its input %q, only %s",
				errtext.Clip(spec.OutputName), errtext.Clip(spec.InputName), portNames(m.Outputs))
			continue
		case in.Datatype != out.Datatype || spec.DataType != 0 && datatypeOf(spec.DataType) != in.Datatype:
			addProblem("state %q: data_type: the model's input has %s and its output %s, not %s",
				in.Name, in.Datatype, out.Datatype, datatypeOf(spec.DataType))
			continue
		}
		first, err := initialState(spec, in, c.MaxBatchSize > 0, dir)
		if err != nil {
			addProblem("state %q: %w", in.Name, err)
		}
		managed = append(managed, in.Name)
		s.states = append(s.states, state{first, out.Name})
		if !slices.ContainsFunc(c.Output, func(o *pb.ModelOutput) bool { return o.Name == out.Name }) {
			hidden = append(hidden, out.Name)
		}
	}
	without := func(all []oip.TensorMetadata, names []string) []oip.TensorMetadata {
		return slices.DeleteFunc(slices.Clone(all), func(t oip.TensorMetadata) bool {
			return slices.Contains(names, t.Name)
		})
	}
	m.Inputs, m.Outputs = without(m.Inputs, managed), without(m.Outputs, hidden)
	for _, out := range m.Outputs {
		s.visible = append(s.visible, out.Name)
	}
	return s, errors.Join(problems...)
}

// newControl returns the control for input p.
func newControl(c *pb.ModelSequenceBatching_Control, p *oip.TensorMetadata) (control, error) {
	ctl := control{kind: c.Kind, tensor: oip.Tensor{Name: p.Name, Datatype: p.Datatype, Shape: concreteShape(p.Shape)}}
	little := binary.LittleEndian
	given := oip.Datatype("")
	switch {
	case c.Kind == pb.ModelSequenceBatching_Control_CONTROL_SEQUENCE_CORRID:
		if given = p.Datatype; c.DataType != 0 {
			given = datatypeOf(c.DataType)
		}
		if _, err := correlation("1", p.Datatype); err != nil {
			return ctl, err
		}
	case len(c.Int32FalseTrue) == 2:
		given = oip.INT32
		ctl.no = little.AppendUint32(nil, uint32(c.Int32FalseTrue[0]))
		ctl.yes = little.AppendUint32(nil, uint32(c.Int32FalseTrue[1]))
	case len(c.Fp32FalseTrue) == 2:
		given = oip.FP32
		ctl.no = little.AppendUint32(nil, math.Float32bits(c.Fp32FalseTrue[0]))
		ctl.yes = little.AppendUint32(nil, math.Float32bits(c.Fp32FalseTrue[1]))
	case len(c.BoolFalseTrue) == 2:
		given = oip.BOOL
		value := map[bool]byte{true: 1}
		ctl.no = []byte{value[c.BoolFalseTrue[0]]}
		ctl.yes = []byte{value[c.BoolFalseTrue[1]]}
	default:
		return ctl, fmt.Errorf("%s: expected two values in int32_false_true, fp32_false_true or bool_false_true", c.Kind)
	}
	if given != p.Datatype {
		return ctl, fmt.Errorf("%s: the model has %s, not %s", c.Kind, p.Datatype, given)
	}
	return ctl, nil
}

// correlation encodes a sequence ID as a tensor element of type d.
func correlation(id string, d oip.Datatype) ([]byte, error) {
	little := binary.LittleEndian
	if d == oip.BYTES {
		return append(little.AppendUint32(nil, uint32(len(id))), id...), nil
	}
	bits := map[oip.Datatype]int{oip.UINT64: 64, oip.INT64: 63, oip.UINT32: 32, oip.INT32: 31}[d]
	if bits == 0 {
		return nil, fmt.Errorf("CONTROL_SEQUENCE_CORRID: expected an input of UINT64, INT64, UINT32, INT32 or BYTES, "+
			"the model has %s", d)
	}
	n, err := strconv.ParseUint(id, 10, bits)
	if err != nil {
		return nil, oip.Errorf(http.StatusBadRequest, "sequence_id: this model expects a %d-bit number, got %q",
			bits, errtext.Clip(id))
	}
	return little.AppendUint64(nil, n)[:d.Size()], nil
}

// initialState returns the state of a new sequence: initial_state if configured, otherwise zeros. As in Triton,
// variable dimensions are set to 1.
func initialState(
	spec *pb.ModelSequenceBatching_State, in *oip.TensorMetadata, batched bool, dir string,
) (t oip.Tensor, err error) {
	t = oip.Tensor{Name: in.Name, Datatype: in.Datatype, Shape: concreteShape(in.Shape)}
	dims := spec.Dims
	file := ""
	for _, first := range spec.InitialState {
		if len(first.Dims) > 0 {
			dims = first.Dims
		}
		file = first.GetDataFile()
	}
	if len(dims) > 0 {
		t.Shape = concreteShape(dims)
		if batched {
			t.Shape = slices.Insert(t.Shape, 0, 1)
		}
		if !slices.EqualFunc(t.Shape, in.Shape, func(own, model int64) bool { return model < 0 || own == model }) {
			return t, fmt.Errorf("dims: the model has %v, not %v", in.Shape, t.Shape)
		}
	}
	n, err := oip.Elements(t.Shape)
	size := int64(t.Datatype.Size())
	if size == 0 {
		size = 4 // an empty string is encoded as a 4-byte length
	}
	if err != nil || n > maxWarmUp/size {
		return t, fmt.Errorf("initial_state: %v has more than %d bytes", t.Shape, maxWarmUp)
	}
	if file == "" {
		t.Data = make([]byte, n*size)
		return t, nil
	}
	t.Data, err = readModelFile(dir, filepath.Join("initial_state", file))
	if err == nil && t.Datatype != oip.BYTES && int64(len(t.Data)) != n*size {
		err = fmt.Errorf("%s: expected %d bytes, got %d", file, n*size, len(t.Data))
	}
	if err != nil {
		return t, fmt.Errorf("initial_state: data_file: %w", err)
	}
	return t, nil
}

// concreteShape returns a copy of shape with every variable dimension set to 1.
func concreteShape(shape []int64) []int64 {
	shape = slices.Clone(shape)
	for i, n := range shape {
		if n < 0 {
			shape[i] = 1
		}
	}
	return shape
}

// complete returns a request's inputs plus the control and state inputs. The state inputs hold their initial values
// until s.infer fills in the current ones.
func (s *sequences) complete(r *oip.Request, j *job) ([]oip.Tensor, error) {
	if j.pos.id == "" {
		return nil, oip.Errorf(http.StatusBadRequest,
			"sequence_id is missing: it is required because the model keeps state between requests (sequence_batching)")
	}
	inputs := slices.Clone(r.Inputs)
	for i := range s.controls {
		c := &s.controls[i]
		t := c.tensor
		element := c.no
		err := error(nil)
		switch c.kind {
		case pb.ModelSequenceBatching_Control_CONTROL_SEQUENCE_CORRID:
			element, err = correlation(j.pos.id, t.Datatype)
		case pb.ModelSequenceBatching_Control_CONTROL_SEQUENCE_READY:
			element = c.yes
		case pb.ModelSequenceBatching_Control_CONTROL_SEQUENCE_START:
			if j.pos.start {
				element = c.yes
			}
		case pb.ModelSequenceBatching_Control_CONTROL_SEQUENCE_END:
			if j.pos.end {
				element = c.yes
			}
		}
		if err != nil {
			return nil, err
		}
		t.Data = element
		inputs = append(inputs, t)
	}
	for i := range s.states {
		inputs = append(inputs, s.states[i].first)
	}
	for i := range r.Inputs {
		name := r.Inputs[i].Name
		if slices.ContainsFunc(inputs[len(r.Inputs):], func(t oip.Tensor) bool { return t.Name == name }) {
			return nil, oip.Errorf(http.StatusBadRequest,
				"input %q must not be sent: the server supplies it (sequence_batching)", name)
		}
	}
	if j.pos.outputs = len(j.outputs); j.pos.outputs > 0 {
		for _, name := range j.outputs {
			if !slices.Contains(s.visible, name) {
				return nil, oip.Errorf(http.StatusBadRequest, "unknown output %q, the model has %q",
					errtext.Clip(name), s.visible)
			}
		}
		for i := range s.states {
			if !slices.Contains(j.outputs, s.states[i].output) {
				j.outputs = append(j.outputs, s.states[i].output)
			}
		}
	}
	return inputs, nil
}

// infer waits for the earlier requests in the sequence, then runs this request with the resulting state.
func (s *sequences) infer(ctx context.Context, b *batcher, j job) (a reply, t timings, err error) {
	q, err := s.enter(ctx, &j.pos)
	if err != nil {
		return a, t, err
	}
	finished := j.pos.end
	defer func() { s.leave(j.pos.id, q, finished) }()
	for i := range s.states {
		at := slices.IndexFunc(j.inputs, func(in oip.Tensor) bool { return in.Name == s.states[i].first.Name })
		j.inputs[at] = q.values[i]
	}
	if a, t, err = b.infer(ctx, j); err == nil {
		err = s.saveState(q, a.outputs)
	}
	if err != nil {
		a.release()
		// If the first request fails, discard the sequence. If a later request fails, keep the sequence so that the
		// client can retry.
		finished = j.pos.start
		return reply{}, t, err
	}
	if n := j.pos.outputs; n > 0 {
		a.outputs = a.outputs[:n]
	} else {
		a.outputs = slices.DeleteFunc(slices.Clone(a.outputs), func(t oip.Tensor) bool {
			return !slices.Contains(s.visible, t.Name)
		})
	}
	return a, t, nil
}

// enter waits for the request's turn in its sequence. A request with sequence_start starts a new sequence.
func (s *sequences) enter(ctx context.Context, p *sequencePos) (*sequence, error) {
	for {
		s.mu.Lock()
		q := s.open[p.id]
		switch {
		case q != nil:
		case !p.start:
			s.mu.Unlock()
			return nil, oip.Errorf(http.StatusBadRequest,
				oip.UnknownSequence+"%q here: the first request must set sequence_start; the sequence may have ended, "+
					"been idle for longer than %v (max_sequence_idle_microseconds), or started on another replica",
				errtext.Clip(p.id), s.idle).WithCode(oip.CodeUnknownSequence)
		case len(s.open) >= maxSequences:
			s.mu.Unlock()
			return nil, oip.Errorf(http.StatusTooManyRequests,
				"the model has reached its limit of %d sequences: a sequence ends with sequence_end, "+
					"or after %v (max_sequence_idle_microseconds)", maxSequences, s.idle)
		default:
			q = &sequence{turn: make(chan struct{}, 1)}
			q.expiry = time.AfterFunc(s.idle, func() { s.expire(p.id, q) })
			s.open[p.id] = q
		}
		s.mu.Unlock()
		select {
		case q.turn <- struct{}{}:
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
		s.mu.Lock()
		current := s.open[p.id] == q
		s.mu.Unlock()
		if !current { // the sequence ended while we waited
			<-q.turn
			continue
		}
		if p.start {
			first := make([]oip.Tensor, len(s.states))
			for i := range s.states {
				first[i] = s.states[i].first
			}
			s.replace(q, first)
		} else if q.values == nil {
			<-q.turn
			s.end(p.id, q)
			continue
		}
		return q, nil
	}
}

// leave lets the sequence's next request run. If the finished flag is set, the sequence is ended first.
func (s *sequences) leave(id string, q *sequence, finished bool) {
	if finished {
		s.end(id, q)
	} else {
		q.expiry.Reset(s.idle)
	}
	<-q.turn
}

// expire ends an idle sequence.
func (s *sequences) expire(id string, q *sequence) {
	select {
	case q.turn <- struct{}{}:
		s.end(id, q)
		<-q.turn
	default: // a request is running
		q.expiry.Reset(s.idle)
	}
}

// end discards a sequence.
func (s *sequences) end(id string, q *sequence) {
	q.expiry.Stop()
	s.replace(q, nil)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open[id] == q {
		delete(s.open, id)
	}
}

// saveState copies a run's state outputs for the next request.
func (s *sequences) saveState(q *sequence, outputs []oip.Tensor) error {
	next := make([]oip.Tensor, len(s.states))
	size := int64(0)
	for i := range s.states {
		out := outputs[slices.IndexFunc(outputs, func(t oip.Tensor) bool { return t.Name == s.states[i].output })]
		next[i] = oip.Tensor{
			Name: s.states[i].first.Name, Datatype: out.Datatype, Shape: slices.Clone(out.Shape), Data: out.Data,
		}
		size += int64(len(out.Data))
	}
	s.mu.Lock()
	full := s.bytes+size > maxState
	s.mu.Unlock()
	if full {
		return oip.Errorf(http.StatusTooManyRequests,
			"the model's sequence state has reached its limit of %d bytes: a sequence ends with sequence_end, "+
				"or after %v (max_sequence_idle_microseconds)", maxState, s.idle)
	}
	for i := range next {
		next[i].Data = bytes.Clone(next[i].Data) // the run's memory will be reused
	}
	s.replace(q, next)
	return nil
}

// replace sets a sequence's state and updates the byte count.
func (s *sequences) replace(q *sequence, values []oip.Tensor) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, t := range q.values {
		s.bytes -= int64(len(t.Data))
	}
	for _, t := range values {
		s.bytes += int64(len(t.Data))
	}
	q.values = values
}
