package worker

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/worker/ort"
)

// tolerance is the allowed difference between a batched and an unbatched output value. Some difference is normal,
// because different batch sizes use different kernels, which round differently. The rounding errors are larger on GPUs
// and in half precision.
type tolerance struct {
	relative float64 // fraction of the value itself
	// largest is the allowed difference as a fraction of the largest value in the output. It is kept small, because one
	// large value would otherwise hide differences between small values.
	largest float64
}

var (
	exact  = tolerance{relative: 1e-3, largest: 1e-5}
	coarse = tolerance{relative: 1e-2, largest: 1e-2}
)

// maxAttempts is the maximum number of random inputs to try when searching for one that changes the output. A single
// attempt is not enough, because a classifier maps many inputs to the same class.
const maxAttempts = 6

var (
	// errMixed means that batching the model would leak data between requests.
	errMixed          = errors.New("a row's output depends on other rows in the batch")
	errConstantOutput = errors.New(
		"the model returns the same output for different inputs, so row independence cannot be checked")
)

// probe is a single-row test request, together with the result of running it alone.
type probe struct {
	call   *call
	result *ort.Result // nil if the probe is only used as filler in a batch
}

// runProbe runs the model on one row.
func (m *model) runProbe(ctx context.Context, inputs []oip.Tensor) (probe, error) {
	c, err := m.row(inputs)
	if err != nil {
		return probe{}, err
	}
	result, err := m.runBatch(ctx, c)
	return probe{c, result}, err
}

// checkIndependence returns nil if batching is safe, meaning that a row yields the same output whether or not it is
// batched. The sample must be a single-row input.
//
// The check is needed because a variable first dimension is not always a batch dimension. For example, the rows may be
// items that the model ranks against each other, steps of a sequence, or points in an attention layer.
//
// The check is conclusive only if every output changes with the inputs. For example, a detector that finds nothing
// returns the same output in any batch, so it would pass even if it mixed rows.
func (m *model) checkIndependence(ctx context.Context, sample []oip.Tensor) error {
	if sample == nil {
		return errors.New("no valid input is known: provide one with model_warmup")
	}
	alone, err := m.runProbe(ctx, sample)
	if err != nil {
		return err
	}
	defer alone.result.Release()

	inputs, err := m.checkWithRandomRows(ctx, sample, alone)
	if err != nil {
		return err
	}
	if err := m.checkWithLargeRow(ctx, inputs); err != nil {
		return err
	}
	return m.checkDistantRows(ctx, alone, inputs)
}

// checkDistantRows checks the rows between two different ones in a large batch. This catches models whose rows are time
// steps, with a lag or a window that a pair does not reach. On a CPU, it runs only if the rows are small.
func (m *model) checkDistantRows(ctx context.Context, alone probe, other []oip.Tensor) error {
	budget := int64(64 << 10) // bytes of inputs and outputs
	most := int64(16)         // rows
	if m.onNVIDIA() {
		budget, most = autoBytes, autoMaxRows
	}
	end, err := m.row(other)
	if err != nil {
		return err
	}
	each := end.bytesPerRow()
	for _, out := range alone.result.Outputs {
		each += int64(len(out.Data))
	}

	for rows := min(m.batcher.policy.maxRows, most, budget/each); rows > 2; rows /= 2 {
		calls := slices.Repeat([]*call{alone.call}, int(rows))
		calls[0], calls[rows-1] = end, end
		result, err := m.runBatch(ctx, calls...)
		if ctx.Err() != nil || errors.Is(err, errNoRows) {
			result.Release()
			return cmp.Or(err, context.Cause(ctx))
		}
		if err == nil {
			defer result.Release()
			return m.compareInnerRows(result, alone)
		}
	}
	return nil // if a batch fails, its requests run one by one
}

// compareInnerRows checks that all rows of a result but the first and the last equal a probe's.
func (m *model) compareInnerRows(result *ort.Result, alone probe) error {
	for i, rest := range result.Outputs {
		cutRows(&rest, 1)
		for rest.Shape[0] > 1 {
			if row := cutRows(&rest, 1); !m.approxEqual(&row, &alone.result.Outputs[i]) {
				return fmt.Errorf("output %q: %w", row.Name, errMixed)
			}
		}
	}
	return nil
}

// checkWithRandomRows batches the sample's probe with random rows, until each output has differed from the sample's at
// least once. It returns the last random row that it checked.
func (m *model) checkWithRandomRows(ctx context.Context, sample []oip.Tensor, alone probe) ([]oip.Tensor, error) {
	outputs := alone.result.Outputs
	changed := make([]bool, len(outputs))
	var rejection error // why the model rejected the last random row
	accepted := false   // whether it has accepted any

	for attempt := range maxAttempts {
		inputs := randomRow(sample, attempt)
		other, err := m.runProbe(ctx, inputs)
		if ctx.Err() != nil {
			other.result.Release()
			return nil, context.Cause(ctx)
		}
		if err != nil {
			rejection = err
			continue
		}

		// Batches are expensive, so after the first row, check only those that change another output.
		if m.markChanged(changed, alone, other) || !accepted {
			err = m.checkPair(ctx, alone, other)
		}
		other.result.Release()
		if err != nil {
			return nil, err
		}
		if !slices.Contains(changed, false) {
			return inputs, nil
		}
		accepted = true
	}

	if !accepted {
		return nil, rejection
	}
	return nil, fmt.Errorf("output %q: %w", outputs[slices.Index(changed, false)].Name, errConstantOutput)
}

// markChanged sets changed[i] if output i differs between a and b. It reports whether it set any new element.
func (m *model) markChanged(changed []bool, a, b probe) bool {
	marked := false
	for i := range changed {
		if !changed[i] && !m.approxEqual(&a.result.Outputs[i], &b.result.Outputs[i]) {
			changed[i] = true
			marked = true
		}
	}
	return marked
}

// checkWithLargeRow checks that a row's output is unchanged when batched with a row of much larger values. This
// catches models that scale all rows by the batch's maximum, which ordinary inputs rarely reveal.
func (m *model) checkWithLargeRow(ctx context.Context, inputs []oip.Tensor) error {
	small := slices.Clone(inputs)
	large := slices.Clone(inputs)
	differ := false
	for i := range inputs {
		if less, more := extremes(&inputs[i]); less != nil {
			small[i].Data = less
			large[i].Data = more
			differ = true
		}
	}
	if !differ {
		return nil
	}
	alone, err := m.runProbe(ctx, small)
	if err != nil {
		return err
	}
	defer alone.result.Release()
	filler, err := m.row(large)
	if err != nil {
		return err
	}
	err = m.checkPair(ctx, alone, probe{call: filler})
	if err == nil || errors.Is(err, errMixed) || ctx.Err() != nil {
		return err
	}
	refused, probeErr := m.runProbe(ctx, large)
	refused.result.Release()
	if probeErr != nil && ctx.Err() == nil {
		// The model rejects such large values. Batching is still safe: if a client sends them, the batch fails and its
		// requests are rerun one by one.
		return nil
	}
	return err
}

// checkPair runs probes a and b as one batch, and returns nil if their outputs match the unbatched outputs. It tries
// both orders, because a model that sorts, reverses or accumulates rows may pass in one order. It also checks that the
// output for a is the same in the batches [a, b] and [a, a]. Batches of equal size have the same rounding errors, so
// any difference must have been caused by b.
func (m *model) checkPair(ctx context.Context, a, b probe) error {
	run := func(calls ...*call) (*ort.Result, error) {
		result, err := m.runBatch(ctx, calls...)
		if err != nil {
			return nil, fmt.Errorf("%d rows in one batch: %w", len(calls), err)
		}
		return result, nil
	}
	twice, err := run(a.call, a.call)
	if err != nil && !errors.Is(err, errNoRows) && m.declaresOneRow() {
		return fmt.Errorf("%s (%w)", oneRowAdvice, err)
	}
	if err != nil {
		return err
	}
	defer twice.Release()
	for position, calls := range [][]*call{{a.call, b.call}, {b.call, a.call}} {
		both, err := run(calls...)
		if err != nil {
			return err
		}
		err = m.compare(both, twice, position, a, b)
		both.Release()
		if err != nil {
			return err
		}
	}
	return nil
}

// compare checks that probes a and b did not affect each other when they ran as one batch. The result of that batch is
// passed as "both", and position is the row that probe a had in it. The result of the batch [a, a] is passed as
// "twice".
//
// Each probe's row must match the result of running that probe alone. This test is skipped for b if b.result is nil.
// The row of probe a must also match the corresponding row of "twice".
func (m *model) compare(both, twice *ort.Result, position int, a, b probe) error {
	for i := range both.Outputs {
		rows := bothRows(&both.Outputs[i])
		twiceRows := bothRows(&twice.Outputs[i])
		own := &rows[position]
		other := &rows[1-position]

		aUnaffected := approxEqual(own, &twiceRows[position], exact) && m.approxEqual(own, &a.result.Outputs[i])
		bUnaffected := b.result == nil || m.approxEqual(other, &b.result.Outputs[i])
		if !aUnaffected || !bUnaffected {
			return fmt.Errorf("output %q: %w", own.Name, errMixed)
		}
	}
	return nil
}

// bothRows splits a two-row tensor into its rows.
func bothRows(t *oip.Tensor) [2]oip.Tensor {
	rest := *t
	return [2]oip.Tensor{cutRows(&rest, 1), cutRows(&rest, 1)}
}

// row returns a call for a single-row input.
func (m *model) row(inputs []oip.Tensor) (*call, error) {
	bound, err := m.runner.Bind(inputs, nil)
	return &call{job: job{inputs: bound, rows: 1}}, err
}

// runBatch runs single-row calls as one batch and checks that every output has one row per call.
func (m *model) runBatch(ctx context.Context, calls ...*call) (*ort.Result, error) {
	inputs, held := join(&batch{calls: calls, rows: int64(len(calls))})
	defer releaseJoined(held)
	result, err := m.runner.Run(ctx, inputs, nil)
	if err != nil {
		return nil, err
	}
	if err := checkRows(result, int64(len(calls))); err != nil {
		result.Release()
		return nil, err
	}
	return result, nil
}

// approxEqual reports whether two outputs of the model are equal up to rounding.
func (m *model) approxEqual(a, b *oip.Tensor) bool {
	if m.roundsCoarsely(a.Datatype) {
		return approxEqual(a, b, coarse)
	}
	return approxEqual(a, b, exact)
}

// roundsCoarsely reports whether an output of type d has larger rounding errors than FP32 on a CPU.
func (m *model) roundsCoarsely(d oip.Datatype) bool {
	return m.placement.Provider != "cpu" || d == oip.FP16 || d == oip.BF16
}

// approxEqual reports whether two tensors have the same shape and nearly the same values.
func approxEqual(a, b *oip.Tensor, within tolerance) bool {
	if !slices.Equal(a.Shape, b.Shape) {
		return false
	}
	if bytes.Equal(a.Data, b.Data) {
		return true
	}
	x, err := a.Floats()
	if err != nil { // integers and strings must match exactly
		return false
	}
	y, err := b.Floats()
	if err != nil {
		return false
	}
	largest := 0.0
	for _, v := range slices.Concat(x, y) {
		if v = math.Abs(v); !math.IsInf(v, 0) && v > largest {
			largest = v
		}
	}
	return slices.EqualFunc(x, y, func(v, w float64) bool {
		if math.IsInf(v, 0) || math.IsInf(w, 0) {
			return v == w
		}
		return math.Abs(v-w) <= within.relative*max(math.Abs(v), math.Abs(w))+within.largest*largest ||
			math.IsNaN(v) && math.IsNaN(w)
	})
}

// randomRow returns tensors with the same shapes as the sample but different, plausible values. See randomData for the
// meaning of the attempt number.
func randomRow(sample []oip.Tensor, attempt int) []oip.Tensor {
	// Seed 1 generates warm-up data. Several seeds may be needed, because a tiny tensor can equal the sample by chance.
	const firstSeed, lastSeed = 2, 19

	row := slices.Clone(sample)
	for i, t := range sample {
		for seed := uint64(firstSeed + attempt); seed <= lastSeed; seed++ {
			row[i].Data = randomData(t.Datatype, t.Shape, seed, attempt)
			if !bytes.Equal(row[i].Data, t.Data) {
				break
			}
		}
	}
	return row
}

// extremes returns two versions of a tensor's data, one with small values and one with large values. They differ by a
// factor of 1,024 for floats and 32 for 8-bit integers. It returns nil for booleans and strings, which have no
// magnitude, and for wider integers, which are often indices.
func extremes(t *oip.Tensor) (small, large []byte) {
	if layout, ok := floatLayouts[t.Datatype]; ok {
		return t.Data, layout.scale(t.Data, 10)
	}
	if t.Datatype != oip.UINT8 && t.Datatype != oip.INT8 {
		return nil, nil
	}

	const divisor = 32
	small = make([]byte, len(t.Data))
	for i, b := range t.Data {
		if t.Datatype == oip.INT8 {
			small[i] = byte(int8(b) / divisor)
		} else {
			small[i] = b / divisor
		}
	}
	return small, t.Data
}

// floatLayout describes a floating-point type. From the lowest bit up, a value holds its mantissa, exponent and sign.
type floatLayout struct{ mantissaBits, exponentBits int }

var floatLayouts = map[oip.Datatype]floatLayout{
	oip.FP16: {mantissaBits: 10, exponentBits: 5},
	oip.BF16: {mantissaBits: 7, exponentBits: 8},
	oip.FP32: {mantissaBits: 23, exponentBits: 8},
	oip.FP64: {mantissaBits: 52, exponentBits: 11},
}

// scale returns a copy of data with each value multiplied by 2^power, or by less if it would overflow. Zeros,
// subnormal numbers, infinities and NaNs are unchanged.
func (l floatLayout) scale(data []byte, power uint64) []byte {
	size := (l.mantissaBits + l.exponentBits + 1) / 8
	exponentMask := uint64(1)<<l.exponentBits - 1
	maxExponent := exponentMask - 1 // all ones means infinity or NaN

	scaled := make([]byte, 0, len(data))
	for element := range slices.Chunk(data, size) {
		var word [8]byte
		copy(word[:], element)
		bits := binary.LittleEndian.Uint64(word[:])

		exponent := (bits >> l.mantissaBits) & exponentMask
		if exponent > 0 && exponent < maxExponent {
			bits += min(power, maxExponent-exponent) << l.mantissaBits
		}

		binary.LittleEndian.PutUint64(word[:], bits)
		scaled = append(scaled, word[:size]...)
	}
	return scaled
}

// randomData returns deterministic random data for a tensor whose shape has been validated:
//   - floats below 1, as in normalized images
//   - 8-bit integers of any value, as in raw images
//   - strings of one letter
//   - otherwise 0 or 1, because integers are often indices, which GPUs do not bounds-check
//
// If attempt is positive, the data is made more varied in two ways. First, each value is repeated many times in a row.
// Pure noise always has about the same mean, so it might always produce the same output. Second, floats are scaled: by
// -4 in attempt 1, by 16 in attempt 2, and so on.
func randomData(d oip.Datatype, shape []int64, seed uint64, attempt int) []byte {
	n, _ := oip.Elements(shape)
	random := rand.New(rand.NewPCG(seed, seed))
	scale := math.Pow(-4, float64(attempt))
	repeat := int64(1)
	if attempt > 0 {
		repeat += n / 8
	}

	data := make([]byte, 0, n*int64(d.Size()))
	var element []byte
	for i := range n {
		if i%repeat == 0 {
			element = appendRandom(element[:0], d, random, scale)
		}
		data = append(data, element...)
	}
	return data
}

// appendRandom appends one random element of type d to data. Floats are multiplied by scale.
func appendRandom(data []byte, d oip.Datatype, random *rand.Rand, scale float64) []byte {
	// short returns a value in [0.5, 1) that d can represent exactly, so that it cannot round up to 1.
	short := func() float64 {
		steps := 1 << floatLayouts[d].mantissaBits
		return 0.5 + 0.5*float64(random.IntN(steps))/float64(steps)
	}

	switch d {
	case oip.FP64:
		return binary.LittleEndian.AppendUint64(data, math.Float64bits(scale*random.Float64()))
	case oip.FP32:
		return binary.LittleEndian.AppendUint32(data, math.Float32bits(float32(scale)*random.Float32()))
	case oip.FP16:
		return binary.LittleEndian.AppendUint16(data, oip.Half(scale*short()))
	case oip.BF16: // the upper half of a float32
		return binary.LittleEndian.AppendUint16(data, uint16(math.Float32bits(float32(scale*short()))>>16))
	case oip.UINT8, oip.INT8:
		return append(data, byte(random.IntN(256)))
	case oip.BYTES:
		data = binary.LittleEndian.AppendUint32(data, 1) // the string's length
		return append(data, byte('a'+random.IntN(26)))
	default:
		data = append(data, byte(random.IntN(2)))
		return append(data, make([]byte, d.Size()-1)...)
	}
}
