package main

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"strings"

	proto "github.com/hashicorp/terraform-plugin-go/tfprotov5"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

// block is the schema of a resource, a data source or a nested block.
type block struct {
	Attributes map[string]attribute
	Blocks     map[string]*block

	// These fields apply only to nested blocks.
	Nesting  string // single, list or set
	Min, Max int64
}

type attribute struct {
	Type                                    valueType
	Required, Optional, Computed, WriteOnly bool
}

// valueType decodes Terraform's JSON notation for types, such as ["list","string"].
type valueType struct{ tftypes.Type }

func (t *valueType) UnmarshalJSON(text []byte) (err error) {
	t.Type, err = tftypes.ParseJSONType(text)
	return err
}

var nestings = map[string]proto.SchemaNestedBlockNestingMode{
	"single": proto.SchemaNestedBlockNestingModeSingle,
	"list":   proto.SchemaNestedBlockNestingModeList,
	"set":    proto.SchemaNestedBlockNestingModeSet,
}

func (b *block) schema() *proto.Schema {
	s := new(proto.SchemaBlock)
	for name, a := range b.Attributes {
		s.Attributes = append(s.Attributes, &proto.SchemaAttribute{
			Name: name, Type: a.Type.Type,
			Required: a.Required, Optional: a.Optional, Computed: a.Computed, WriteOnly: a.WriteOnly,
		})
	}
	for name, nested := range b.Blocks {
		s.BlockTypes = append(s.BlockTypes, &proto.SchemaNestedBlock{
			TypeName: name, Block: nested.schema().Block,
			Nesting: nestings[nested.Nesting], MinItems: nested.Min, MaxItems: nested.Max,
		})
	}
	return &proto.Schema{Block: s}
}

func schemas(blocks map[string]*block) map[string]*proto.Schema {
	out := map[string]*proto.Schema{}
	for name, b := range blocks {
		out[name] = b.schema()
	}
	return out
}

// A source returns the value of a computed attribute.
type source func(name string, t tftypes.Type) tftypes.Value

// complete clears the write-only attributes of an object, and sets its computed attributes that have no value. It
// leaves nested blocks as they are.
func (b *block) complete(object *proto.DynamicValue, compute source) (*proto.DynamicValue, error) {
	t := b.schema().ValueType()
	v, err := object.Unmarshal(t)
	if err != nil || v.IsNull() {
		return object, err
	}
	var values map[string]tftypes.Value
	if err := v.As(&values); err != nil {
		return nil, err
	}
	values = maps.Clone(values)
	for name, a := range b.Attributes {
		unset := values[name].IsNull() || !values[name].IsKnown()
		switch {
		case a.WriteOnly:
			values[name] = tftypes.NewValue(a.Type.Type, nil)
		case a.Computed && unset:
			values[name] = compute(name, a.Type.Type)
		}
	}
	out, err := proto.NewDynamicValue(t, tftypes.NewValue(t, values))
	return &out, err
}

// inventor returns a source of values that depend only on the region and on the object's type and arguments.
func (p *provider) inventor(typeName string, object *proto.DynamicValue) source {
	sum := sha256.Sum256(append([]byte(p.region), object.MsgPack...))
	id := fmt.Sprintf("%s-%x", strings.ReplaceAll(typeName, "_", "-"), sum[:4])
	return func(name string, t tftypes.Type) tftypes.Value {
		if name == "region" && p.region != "" {
			return tftypes.NewValue(t, p.region)
		}
		return invent(id, name, t)
	}
}

// invent returns a value for the named attribute. Lists and sets have one element, but lists of strings have three,
// so that there are enough availability zones.
func invent(id, name string, t tftypes.Type) tftypes.Value {
	switch t := t.(type) {
	case tftypes.Object:
		values := map[string]tftypes.Value{}
		for name, attribute := range t.AttributeTypes {
			values[name] = invent(id, name, attribute)
		}
		return tftypes.NewValue(t, values)
	case tftypes.List:
		values := []tftypes.Value{invent(id+"a", name, t.ElementType)}
		if t.ElementType.Is(tftypes.String) {
			values = append(values, invent(id+"b", name, t.ElementType), invent(id+"c", name, t.ElementType))
		}
		return tftypes.NewValue(t, values)
	case tftypes.Set:
		return tftypes.NewValue(t, []tftypes.Value{invent(id, name, t.ElementType)})
	case tftypes.Map:
		return tftypes.NewValue(t, map[string]tftypes.Value{})
	}
	switch {
	case t.Is(tftypes.Bool):
		return tftypes.NewValue(t, false)
	case t.Is(tftypes.Number):
		return tftypes.NewValue(t, 1)
	case strings.HasSuffix(name, "arn"):
		return tftypes.NewValue(tftypes.String, "arn:aws:stub:us-east-1:123456789012:"+id)
	}
	return tftypes.NewValue(tftypes.String, id)
}
