package text

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"path"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// activations holds the supported modules of torch.nn.
var activations = map[string]func(float64) float64{
	"Identity": func(v float64) float64 { return v },
	"Tanh":     math.Tanh,
	"ReLU":     func(v float64) float64 { return max(0, v) },
	"Sigmoid":  func(v float64) float64 { return 1 / (1 + math.Exp(-v)) },
	"GELU":     func(v float64) float64 { return v / 2 * (1 + math.Erf(v/math.Sqrt2)) },
}

// Activation returns the function of a Python class such as torch.nn.modules.activation.Tanh.
func Activation(class string) (func(float64) float64, error) {
	if strings.HasPrefix(class, "torch.nn.") && activations[path.Ext(class)[1:]] != nil {
		return activations[path.Ext(class)[1:]], nil
	}
	return nil, fmt.Errorf("the activation %.80q is not supported, only Identity, Tanh, ReLU, Sigmoid and GELU "+
		"of torch.nn", class)
}

// dense is a linear layer with an activation.
type dense struct {
	weights  []float64 // one row per output
	bias     []float64
	activate func(float64) float64
}

// readDense reads a Dense module that takes vectors of the given width.
func readDense(read Reader, dir string, width int) (*dense, error) {
	var in, out int64
	hasBias := true
	activation := "torch.nn.Tanh"
	known := layerKeys()
	known["in_features"] = &in
	known["out_features"] = &out
	known["bias"] = &hasBias
	known["activation_function"] = &activation
	known["use_residual"] = only("false")
	file := path.Join(dir, configFile)
	if err := read.optional(file, &known); err != nil {
		return nil, err
	}
	if in != int64(width) || out < 1 {
		return nil, fmt.Errorf("%s: expected in_features %d and some out_features, got %d and %d", file, width, in, out)
	}
	d := new(dense)
	var err error
	if d.activate, err = Activation(activation); err != nil {
		return nil, fmt.Errorf("%s: activation_function: %w", file, err)
	}

	file = path.Join(dir, "model.safetensors")
	data, err := read(file)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("%s is missing: save the model again with a current sentence-transformers", file)
	case len(data) > MaxFile:
		err = fmt.Errorf("larger than %d bytes", MaxFile)
	case err == nil:
		d.weights, err = safetensor(data, "linear.weight", out, in)
	}
	if err == nil && hasBias {
		d.bias, err = safetensor(data, "linear.bias", out)
	} else if err == nil {
		d.bias = make([]float64, out)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return d, nil
}

func (d *dense) apply(in []float64) []float64 {
	out := make([]float64, len(d.bias))
	for i, sum := range d.bias {
		for j, weight := range d.weights[i*len(in):][:len(in)] {
			sum += weight * in[j]
		}
		out[i] = d.activate(sum)
	}
	return out
}

// safetensor returns the values of a tensor with the given shape in a safetensors file. Such a file holds the length of
// a JSON header, the header, and the data.
func safetensor(file []byte, name string, shape ...int64) ([]float64, error) {
	const lengthBytes = 8
	if len(file) < lengthBytes || binary.LittleEndian.Uint64(file) > uint64(min(maxSettings, len(file)-lengthBytes)) {
		return nil, errors.New("not a safetensors file")
	}
	end := lengthBytes + binary.LittleEndian.Uint64(file)
	var header map[string]struct {
		Dtype   string
		Shape   []int64
		Offsets [2]uint64 `json:"data_offsets"`
	}
	if err := json.Unmarshal(file[lengthBytes:end], &header); err != nil {
		return nil, err
	}

	data := file[end:]
	entry := header[name]
	from, to := entry.Offsets[0], entry.Offsets[1]
	datatype := map[string]oip.Datatype{"F16": oip.FP16, "BF16": oip.BF16, "F32": oip.FP32, "F64": oip.FP64}[entry.Dtype]
	inside := from <= to && to <= uint64(len(data))
	if !inside || datatype == "" || !slices.Equal(entry.Shape, shape) {
		return nil, fmt.Errorf("expected %s with floating-point numbers of shape %v", name, shape)
	}
	return (&oip.Tensor{Name: name, Datatype: datatype, Shape: shape, Data: data[from:to]}).Floats()
}
