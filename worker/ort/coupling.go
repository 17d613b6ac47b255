package ort

import (
	"fmt"
	"io"
	"maps"
	"os"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/onnxfile"
)

const (
	maxSteps = 1 << 22 // limit on node visits; nodes in functions and loops may count more than once
	maxCalls = 1 << 10 // depth of nested function calls
)

// analysis holds facts about a model's graph that ONNX Runtime does not report.
type analysis struct {
	// coupling is the sorted list of operators that can make one row's output depend on other rows. These operators are
	// detected by name, because running the model on sample inputs may not reveal the dependency. For example, a
	// detector may mix rows only when it detects something. An operator is not listed if it sees only the shapes of the
	// model's inputs and never their values.
	coupling []string
	// integers reports whether any operator uses 8-bit arithmetic.
	integers bool
	// classical reports whether any operator belongs to ai.onnx.ml, the domain of trees and their preprocessing.
	classical bool
	// last holds the operator that computes each output; see Session.LastOperator.
	last map[string]string
}

// examineFile calls examine on the file at path.
func examineFile(path string) (analysis, error) {
	f, err := os.Open(path)
	if err != nil {
		return analysis{}, err
	}
	defer f.Close()
	return examine(f)
}

// examine analyzes the graph of a model file.
func examine(f io.Reader) (analysis, error) {
	p, err := onnxfile.ReadModel(f)
	if err != nil {
		return analysis{}, err
	}
	c := &analyzer{Model: p, found: map[string]bool{}, called: map[string][]bool{}}
	s := &scope{depends: map[string]bool{}, constants: p.Main.Constants}
	for _, in := range p.Main.Inputs {
		s.depends[in] = !p.Main.Weights[in] // old models list their weights as inputs
	}
	c.walk(p.Main, s)
	if c.steps > maxSteps {
		return analysis{}, onnxfile.ErrBadGraph
	}
	return analysis{slices.Sorted(maps.Keys(c.found)), c.integers, c.classical, lastOperators(p.Main)}, nil
}

// keepValues lists operators that change only the shape or the precision of their first input.
var keepValues = []string{
	"Identity", "Cast", "Reshape", "Flatten", "Squeeze", "Unsqueeze", "QuantizeLinear", "DequantizeLinear",
}

// lastOperators returns the operator that computes the values of each output.
func lastOperators(g *onnxfile.Graph) map[string]string {
	source := map[string]string{}
	for _, op := range g.Nodes { // ONNX requires them to be in the order of execution
		for _, out := range op.Outputs {
			source[out] = op.Name
			if slices.Contains(keepValues, op.Name) && len(op.Inputs) > 0 {
				source[out] = source[op.Inputs[0]]
			}
		}
	}
	last := map[string]string{}
	for _, out := range g.Outputs {
		last[out] = source[out]
	}
	return last
}

// analyzer tracks which tensors are dependent, that is, computed from the values of the model's inputs.
type analyzer struct {
	*onnxfile.Model
	found  map[string]bool
	called map[string][]bool // cache for analyzer.call, keyed by function and dependent inputs
	steps  int
	calls  int // current call depth

	integers, classical bool // see analysis
}

// scope holds the tensors of a graph and links to the enclosing graph's scope.
type scope struct {
	outer     *scope
	depends   map[string]bool // whether each tensor depends on the model's input values
	constants map[string][]int64
}

func (s *scope) dependent(name string) bool {
	for ; s != nil; s = s.outer {
		if d, known := s.depends[name]; known {
			return d
		}
	}
	return false
}

// constant returns the values of a small integer constant, or nil for any other tensor.
func (s *scope) constant(name string) (values []int64) {
	for ; s != nil && values == nil; s = s.outer {
		values = s.constants[name]
	}
	return values
}

// walk visits the nodes of g, which are in topological order, and returns which outputs are dependent.
func (c *analyzer) walk(g *onnxfile.Graph, s *scope) []bool {
	for i := range g.Nodes {
		if c.steps++; c.steps > maxSteps {
			return make([]bool, len(g.Outputs))
		}
		op := &g.Nodes[i]
		if op.Name == "Constant" && op.Value != nil && len(op.Outputs) == 1 {
			s.constants[op.Outputs[0]] = op.Value
		}
		for k, dependent := range c.node(op, s) {
			s.depends[op.Outputs[k]] = dependent
		}
	}
	out := make([]bool, len(g.Outputs))
	for i, name := range g.Outputs {
		out[i] = s.dependent(name)
	}
	return out
}

// node returns which outputs of op are dependent, and records op if it couples rows.
func (c *analyzer) node(op *onnxfile.Node, s *scope) []bool {
	in := make([]bool, max(3, len(op.Inputs)))
	for i, name := range op.Inputs {
		in[i] = s.dependent(name)
	}
	c.integers = c.integers || integerOperators[op.Name]
	c.classical = c.classical || op.Domain == "ai.onnx.ml"
	out := make([]bool, len(op.Outputs))
	if f := c.Functions[[2]string{op.Domain, op.Name}]; f != nil {
		copy(out, c.call(op, f, in))
		return out
	}
	if op.Name == "Shape" || op.Name == "Size" {
		return out
	}
	dependent := slices.Contains(in, true)
	dependentExit := false // the loop's exit condition depends on the inputs
	for _, body := range op.Bodies {
		results := c.body(body, s, dependent)
		if !dependent && slices.Contains(results, true) {
			dependent = true
			// Walk the body again, because a loop passes these dependent results to its next iteration.
			results = c.body(body, s, dependent)
		}
		if op.Name == "Loop" && len(results) > 0 && results[0] {
			dependentExit = true
		}
	}
	if dependentExit || couples(op, in, s) {
		c.found[op.Name] = true
	}
	for i := range out {
		out[i] = dependent
	}
	return out
}

// body walks a subgraph of a node.
func (c *analyzer) body(g *onnxfile.Graph, outer *scope, dependent bool) []bool {
	s := &scope{outer: outer, depends: map[string]bool{}, constants: g.Constants}
	for _, in := range g.Inputs {
		s.depends[in] = dependent
	}
	return c.walk(g, s)
}

// call walks the body of function f and returns which outputs are dependent. in[i] is true if input i is dependent. The
// result is cached for each function and each value of that slice.
func (c *analyzer) call(op *onnxfile.Node, f *onnxfile.Graph, in []bool) []bool {
	key := fmt.Sprintf("%s %s %v", op.Domain, op.Name, in)
	if out, known := c.called[key]; known {
		return out
	}
	// Cache a placeholder first. Recursive functions are invalid, but they must not hang the analysis.
	c.called[key] = make([]bool, len(f.Outputs))
	if c.calls++; c.calls > maxCalls {
		c.steps = maxSteps + 1
		return c.called[key]
	}
	defer func() { c.calls-- }()
	s := &scope{depends: map[string]bool{}, constants: f.Constants}
	for i, name := range f.Inputs {
		s.depends[name] = i < len(in) && in[i]
	}
	c.called[key] = c.walk(f, s)
	return c.called[key]
}

// integerOperators lists the operators that use 8-bit arithmetic.
var integerOperators = map[string]bool{
	"ConvInteger": true, "MatMulInteger": true, "QLinearConv": true, "QLinearMatMul": true, "QGemm": true,
	"QAttention": true, "MatMulIntegerToFloat": true,
	"DynamicQuantizeMatMul": true, "DynamicQuantizeLSTM": true,
}

// axisDefaults holds the default axis of each operator that works along an axis. Only axis 0, the batch dimension,
// mixes rows. Some defaults changed in opset 13, but none of them used to be axis 0, so the table also works for older
// models.
var axisDefaults = map[string]int64{
	"Softmax": -1, "LogSoftmax": -1, "Hardmax": -1, "LpNormalization": -1, "LayerNormalization": -1,
	"RMSNormalization": -1, "TopK": -1, "ArgMax": 0, "ArgMin": 0,
}

// couples reports whether op combines rows. in[i] is true if input i is dependent.
func couples(op *onnxfile.Node, in []bool, s *scope) bool {
	switch op.Name {
	case "NonMaxSuppression":
		return in[0] || in[1]
	case "DynamicQuantizeLinear", "DynamicQuantizeMatMul", "DynamicQuantizeLSTM": // one scale for all rows
		return true
	case "NonZero", "Unique":
		return in[0]
	case "Cast":
		// Casting an out-of-range value to UINT32 yields a result that depends on the value's position in the tensor,
		// and batching changes that position.
		return in[0] && slices.Equal(op.Ints["to"], []int64{12})
	case "Compress":
		return in[1]
	case "If":
		return in[0]
	case "Loop":
		return in[0] || in[1]
	case "BatchNormalization":
		return in[0] && slices.Equal(op.Ints["training_mode"], []int64{1})
	case "CumSum":
		return in[0] && len(op.Inputs) > 1 && slices.Contains(s.constant(op.Inputs[1]), 0)
	case "MeanVarianceNormalization":
		axes, given := op.Ints["axes"]
		return in[0] && (!given || slices.Contains(axes, 0))
	case "ReduceL1", "ReduceL2", "ReduceLogSum", "ReduceLogSumExp", "ReduceMax", "ReduceMean", "ReduceMin", "ReduceProd",
		"ReduceSum", "ReduceSumSquare":
		return in[0] && reducesRows(op, s)
	}
	axis, along := axisDefaults[op.Name]
	if given := op.Ints["axis"]; len(given) == 1 {
		axis = given[0]
	}
	alongRows := along && axis == 0 && !op.Refs["axis"]
	return alongRows && in[0]
}

// reducesRows reports whether a reduction, such as ReduceSum, combines values along axis 0. By default, a reduction
// covers all axes. If the axes are computed at run time, reducesRows returns false; only running the model can then
// show whether rows are combined.
func reducesRows(op *onnxfile.Node, s *scope) bool {
	axes := op.Ints["axes"]
	if len(op.Inputs) > 1 && op.Inputs[1] != "" {
		if axes = s.constant(op.Inputs[1]); axes == nil {
			return false
		}
	}
	if op.Refs["axes"] {
		return false
	}
	if len(axes) == 0 {
		return !slices.Equal(op.Ints["noop_with_empty_axes"], []int64{1})
	}
	return slices.Contains(axes, 0)
}
