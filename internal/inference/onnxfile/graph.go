package onnxfile

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/rxvision/rxvision/internal/protowalk"
)

// Limits on reading a model's graph.
const (
	maxNodes      = 1 << 20
	maxName       = 1 << 12 // bytes
	maxConstants  = 1 << 10 // elements; the values of larger constants are skipped
	maxGraphDepth = 43      // graphs within graphs
)

// ErrBadGraph is the error for a graph that is missing or beyond the limits.
var ErrBadGraph = errors.New("the graph is too large or malformed")

// Node is one use of an operator.
type Node struct {
	Domain, Name    string // of the operator
	Label           string // the node's own name, if it has one
	Inputs, Outputs []string
	Ints            map[string][]int64 // integer attributes
	Refs            map[string]bool    // attributes supplied by the enclosing function's caller
	Value           []int64            // value of a Constant node
	Bodies          []*Graph           // control-flow subgraphs

	constant int // element type of a Constant node
}

// Graph is a model's computation graph or a function body, without the weight data.
type Graph struct {
	Inputs, Outputs []string
	Nodes           []Node
	Weights         map[string]bool    // names of the initializers
	Constants       map[string][]int64 // small integer constants, which may specify axes
}

func newGraph() *Graph { return &Graph{Weights: map[string]bool{}, Constants: map[string][]int64{}} }

// Model holds a model's main graph and its functions.
type Model struct {
	Main      *Graph
	Functions map[[2]string]*Graph // by domain and name
	Types     map[string]int       // declared element types, by tensor name
}

// ReadModel reads the graphs of a model file, skipping the weights. The result is incomplete after an error.
func ReadModel(file io.Reader) (*Model, error) {
	r := graphReader{types: map[string]int{}}
	m := &Model{Functions: map[[2]string]*Graph{}, Types: r.types}
	err := Map(file, func(model []byte) error {
		return protowalk.Each(model, func(f Field) (err error) {
			switch f.Number {
			case 7:
				m.Main, err = r.graph(f.Data)
			case 25:
				err = r.function(f.Data, m)
			}
			return err
		})
	})
	if err == nil && m.Main == nil {
		err = ErrBadGraph
	}
	return m, err
}

// graphReader decodes the protobuf messages that make up a graph.
type graphReader struct {
	nodes, depth int
	types        map[string]int
}

func readName(f Field) (string, error) {
	if len(f.Data) > maxName {
		return "", ErrBadGraph
	}
	return string(f.Data), nil
}

func appendName(list []string, f Field) ([]string, error) {
	name, err := readName(f)
	return append(list, name), err
}

// appendInts appends the values of a repeated integer field to list.
func appendInts(list []int64, f Field) ([]int64, error) {
	err := f.EachVarint(func(v uint64) error {
		if len(f.Data) > 0 && len(list) > maxConstants { // only a packed array is limited
			return ErrBadGraph
		}
		list = append(list, int64(v))
		return nil
	})
	return list, err
}

func (r *graphReader) graph(message []byte) (*Graph, error) {
	r.depth++
	defer func() { r.depth-- }()
	if r.depth > maxGraphDepth {
		return nil, ErrBadGraph
	}

	g := newGraph()
	err := protowalk.Each(message, func(f Field) error {
		switch f.Number {
		case 1:
			return r.node(g, f.Data)
		case 5:
			name, kind, values, err := readConstant(f.Data)
			r.recordType(name, kind)
			g.Weights[name] = true
			if values != nil {
				g.Constants[name] = values
			}
			return err
		case 11:
			return r.port(&g.Inputs, f.Data)
		case 12:
			return r.port(&g.Outputs, f.Data)
		case 13: // intermediate tensors
			return r.port(new([]string), f.Data)
		}
		return nil
	})
	return g, err
}

// port appends a tensor's name to list and records its element type.
func (r *graphReader) port(list *[]string, message []byte) error {
	kind := 0
	err := protowalk.Each(message, func(f Field) (err error) {
		switch f.Number {
		case 1:
			*list, err = appendName(*list, f)
		case 2:
			kind, err = readElementType(f.Data)
		}
		return err
	})
	if len(*list) > 0 {
		r.recordType((*list)[len(*list)-1], kind)
	}
	return err
}

// readElementType returns the element type in a TypeProto, or 0 if it does not describe a tensor.
func readElementType(message []byte) (kind int, _ error) {
	err := protowalk.Each(message, func(f Field) error {
		if f.Number != 1 {
			return nil
		}
		return protowalk.Each(f.Data, func(f Field) error {
			if f.Number == 1 {
				kind = int(f.Value)
			}
			return nil
		})
	})
	return kind, err
}

// recordType records the element type of a tensor.
func (r *graphReader) recordType(name string, kind int) {
	if kind != 0 && len(r.types) < maxNodes {
		r.types[name] = kind
	}
}

func (r *graphReader) function(message []byte, m *Model) error {
	g := newGraph()
	var id [2]string
	err := protowalk.Each(message, func(f Field) (err error) {
		switch f.Number {
		case 1:
			id[1], err = readName(f)
		case 4:
			g.Inputs, err = appendName(g.Inputs, f)
		case 5:
			g.Outputs, err = appendName(g.Outputs, f)
		case 7:
			err = r.node(g, f.Data)
		case 10:
			id[0], err = readName(f)
		}
		return err
	})
	m.Functions[id] = g
	return err
}

func (r *graphReader) node(g *Graph, message []byte) error {
	r.nodes++
	if r.nodes > maxNodes {
		return ErrBadGraph
	}

	op := Node{Ints: map[string][]int64{}, Refs: map[string]bool{}}
	err := protowalk.Each(message, func(f Field) (err error) {
		switch f.Number {
		case 1:
			op.Inputs, err = appendName(op.Inputs, f)
		case 2:
			op.Outputs, err = appendName(op.Outputs, f)
		case 3:
			op.Label, _ = readName(f) // the name is optional, so skip a long one
		case 4:
			op.Name, err = readName(f)
		case 5:
			err = r.attribute(&op, f.Data)
		case 7:
			op.Domain, err = readName(f)
		}
		return err
	})
	if len(op.Outputs) == 1 {
		r.recordType(op.Outputs[0], op.constant)
	}
	g.Nodes = append(g.Nodes, op)
	return err
}

func (r *graphReader) attribute(op *Node, message []byte) error {
	var name string
	var ints []int64
	ref := false
	err := protowalk.Each(message, func(f Field) (err error) {
		switch f.Number {
		case 1:
			name, err = readName(f)
		case 3, 8:
			ints, err = appendInts(ints, f)
		case 5:
			_, op.constant, op.Value, err = readConstant(f.Data)
		case 6, 11:
			var body *Graph
			body, err = r.graph(f.Data)
			op.Bodies = append(op.Bodies, body)
		case 21:
			ref = true
		}
		return err
	})
	if ints != nil {
		op.Ints[name] = ints
	}
	if ref {
		op.Refs[name] = true
	}
	return err
}

// readConstant reads a constant's name and element type. It returns the values only if the constant is a small int64
// tensor.
func readConstant(message []byte) (name string, kind int, values []int64, err error) {
	const int64s = 7
	err = protowalk.Each(message, func(f Field) (err error) {
		switch size := len(f.Data); {
		case f.Number == 2:
			kind = int(f.Value)
		case f.Number == 7 && size <= maxConstants:
			values, err = appendInts(values, f)
		case f.Number == 8:
			name, err = readName(f)
		case f.Number == 9 && size <= 8*maxConstants && size%8 == 0:
			for raw := range slices.Chunk(f.Data, 8) {
				values = append(values, int64(binary.LittleEndian.Uint64(raw)))
			}
		}
		return err
	})
	if kind != int64s {
		values = nil
	}
	if err != nil {
		err = fmt.Errorf("constant %q: %w", name, err)
	}
	return name, kind, values, err
}
