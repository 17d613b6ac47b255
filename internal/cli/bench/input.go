package bench

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// maxGenerated limits the size of each generated input, in bytes.
const maxGenerated = 64 << 20

// request reads the request from --input, or generates one from the model's metadata.
func (m *modelBench) request(meta oip.ModelMetadata) (*oip.Request, error) {
	if m.Input != "" {
		body, err := cli.ReadInput(m.Input)
		if err != nil {
			return nil, err
		}
		in := meta.Inputs
		if len(in) == 1 && in[0].Datatype == oip.BYTES && !bytes.HasPrefix(bytes.TrimSpace(body), []byte("{")) {
			return FileRequest(in[0], body), nil
		}
		r, err := oip.DecodeRequest(body, -1)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", m.Input, err)
		}
		return r, nil
	}
	shapes := map[string][]int64{}
	if record, err := vision.Parse(meta); err == nil { // the metadata specifies the image size
		for _, t := range record.WarmUp() {
			shapes[t.Name] = t.Shape
		}
	}
	var errs []error
	for _, s := range m.Shapes {
		name, text, ok := cutLast(s, ":")
		var shape []int64
		for _, d := range strings.Split(text, "x") {
			n, err := strconv.ParseInt(d, 10, 32)
			ok = ok && err == nil && n >= 0
			shape = append(shape, n)
		}
		known := slices.ContainsFunc(meta.Inputs, func(in oip.TensorMetadata) bool { return in.Name == name })
		switch {
		case !ok:
			errs = append(errs, fmt.Errorf("--shape %q: want NAME:1x3x48x192", s))
		case !known:
			var names []string
			for _, in := range meta.Inputs {
				names = append(names, in.Name)
			}
			errs = append(errs, fmt.Errorf("--shape %q: the model has no input %q; its inputs are %s",
				s, name, strings.Join(names, ", ")))
		}
		shapes[name] = shape
	}
	request := &oip.Request{}
	random := rand.New(rand.NewPCG(1, 1))
	for _, in := range meta.Inputs {
		shape := shapes[in.Name]
		if shape == nil {
			if shape = slices.Clone(in.Shape); len(shape) > 0 && shape[0] < 0 {
				shape[0] = 1 // batch dimension
			}
		}
		n, err := oip.Elements(shape)
		if err != nil {
			errs = append(errs, fmt.Errorf("input %s has the variable shape %s: specify a shape with --shape %s:…",
				in.Name, FormatShape(in.Shape), in.Name))
			continue
		}
		if size := int64(max(1, in.Datatype.Size())); n > maxGenerated/size {
			errs = append(errs,
				fmt.Errorf("input %s with shape %s has %d elements of %d bytes, but generated inputs are limited to %s: "+
					"choose a smaller shape with --shape %s:…, or send your own request with --input",
					in.Name, FormatShape(shape), n, size, cli.FormatBytes(maxGenerated), in.Name))
			continue
		}
		request.Inputs = append(request.Inputs, randomTensor(random, in, shape, int(n)))
	}
	return request, errors.Join(errs...)
}

// cutLast is like strings.Cut but cuts at the last separator, because input names may contain it.
func cutLast(s, separator string) (before, after string, ok bool) {
	i := strings.LastIndex(s, separator)
	if i < 0 {
		return s, "", false
	}
	return s[:i], s[i+len(separator):], true
}

// randomTensor generates an input that most models accept. Floats are between 0 and 1. Integers are 0 or 1, which are
// valid tokens, masks and indices.
func randomTensor(r *rand.Rand, in oip.TensorMetadata, shape []int64, n int) oip.Tensor {
	if in.Datatype == oip.BYTES {
		return oip.FromStrings(in.Name, shape, slices.Repeat([]string{"text"}, n)...)
	}
	size := in.Datatype.Size()
	t := oip.Tensor{Name: in.Name, Datatype: in.Datatype, Shape: shape, Data: make([]byte, n*size)}
	for i := 0; i < len(t.Data); i += size {
		switch b := t.Data[i:]; in.Datatype {
		case oip.FP16:
			binary.LittleEndian.PutUint16(b, uint16(0x3800|r.IntN(1<<10))) // 0.5 to 1
		case oip.BF16:
			binary.LittleEndian.PutUint16(b, uint16(0x3f00|r.IntN(1<<7))) // 0.5 to 1
		case oip.FP32:
			binary.LittleEndian.PutUint32(b, math.Float32bits(r.Float32()))
		case oip.FP64:
			binary.LittleEndian.PutUint64(b, math.Float64bits(r.Float64()))
		default:
			b[0] = byte(r.IntN(2))
		}
	}
	return t
}
