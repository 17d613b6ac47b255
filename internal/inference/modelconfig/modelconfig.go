// Package modelconfig parses and validates Triton's ModelConfig, so that Triton model repositories can be served
// unchanged. It accepts a config.pbtxt, JSON, or the config block of a job's onnx task.
//
// Most fields are supported (see fields.go). Unsupported fields that cannot affect results are accepted and reported
// by Warnings. The rest are rejected, and all problems are reported together. Servers validate the configuration
// before accepting a job, and workers validate it again.
//
// Sources: "Model Configuration" at https://docs.nvidia.com/deeplearning/triton-inference-server, and the README of
// Triton's onnxruntime_backend.
package modelconfig

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
)

// Platform names, as used by Triton and the inference protocol.
const (
	Platform = "onnxruntime_onnx"
	Ensemble = "ensemble" // a graph of models, see Check
)

// Builtin is the model_name prefix of ensemble steps that run a built-in image operation instead of a model:
// builtin:NAME?KEY=VALUE&KEY=VALUE. Package vision documents the operations. File names are relative to the
// ensemble's directory.
const Builtin = "builtin:"

// Filename is the name of the configuration file in a model directory.
const Filename = "config.pbtxt"

// Files beside a model's ONNX file.
const (
	// SamplePrefix starts the name of a folder with sample inputs and the outputs that they must produce.
	SamplePrefix = "test_data_set_"
	// SourceSuffix, appended to the ONNX file's name, names a text file with the address that it was downloaded from.
	SourceSuffix = ".source"
)

// Properties that a worker adds to a model's metadata. It ignores values that the model file has for these keys.
const (
	SourceProperty    = "rxvision_source"           // see SourceSuffix
	WarningsProperty  = "rxvision_warnings"         // flaws found by the check at a push, one per line
	MemoryProperty    = "rxvision_check_memory_mib" // peak memory of the process that made that check
	QuantizedProperty = "rxvision_quantized"        // "int8" if that check found such operators, which suit CPUs
	TrialProperty     = "rxvision_trial"            // the outcome of that check's requests, and after ": " the reason
)

// Outcomes in TrialProperty.
const (
	TrialPassed       = "passed"
	TrialFailed       = "failed"       // a valid request got no usable answer
	TrialInconclusive = "inconclusive" // a request that may not have been valid got none
	TrialSkipped      = "skipped"      // the model is too slow
)

// MaxFiles is the maximum number of files in a model directory.
const MaxFiles = 256

// Configuration limits.
const (
	MaxInstances = 1024
	maxLevels    = 1000
	maxBatch     = 1 << 16
	maxDelay     = uint64(time.Minute / time.Microsecond)
)

// Problem describes an error or warning about one field.
type Problem struct{ Field, Message string }

func (f Problem) Error() string { return f.Field + ": " + f.Message }

// Problems lists the problems in a configuration.
type Problems []Problem

func (f Problems) Error() string {
	lines := make([]string, len(f))
	for i := range f {
		lines[i] = f[i].Error()
	}
	return strings.Join(lines, "; ")
}

// ParseText parses and validates a config.pbtxt.
func ParseText(text []byte) (*pb.ModelConfig, error) {
	c := new(pb.ModelConfig)
	if err := prototext.Unmarshal(text, c); err != nil {
		return nil, trimProtoPrefix(err)
	}
	return c, Check(c)
}

// ParseJSON parses and validates a JSON configuration that uses the config.pbtxt field names.
func ParseJSON(text []byte) (*pb.ModelConfig, error) {
	c := new(pb.ModelConfig)
	if err := protojson.Unmarshal(text, c); err != nil {
		return nil, trimProtoPrefix(err)
	}
	return c, Check(c)
}

// trimProtoPrefix removes the "proto: " prefix from an error. In some builds the prefix contains a non-breaking
// space.
func trimProtoPrefix(err error) error {
	text := strings.ReplaceAll(err.Error(), "\u00a0", " ")
	return errors.New(strings.TrimPrefix(text, "proto: "))
}

// JSON encodes a configuration as JSON, using the config.pbtxt field names.
func JSON(c *pb.ModelConfig) ([]byte, error) {
	return protojson.MarshalOptions{UseProtoNames: true}.Marshal(c)
}

// TritonJSON encodes a configuration as Triton's REST API does. Unlike standard protobuf JSON, it includes default
// values and writes 64-bit integers as numbers rather than strings.
func TritonJSON(c *pb.ModelConfig) ([]byte, error) {
	text, err := protojson.MarshalOptions{UseProtoNames: true, EmitDefaultValues: true}.Marshal(c)
	if err != nil {
		return nil, err
	}
	var fields map[string]any
	if err := json.Unmarshal(text, &fields); err != nil {
		return nil, err
	}
	unquote(fields, c.ProtoReflect().Descriptor())
	return json.Marshal(fields)
}

// unquote converts the quoted 64-bit integers in a message's JSON form to numbers.
func unquote(fields map[string]any, d protoreflect.MessageDescriptor) {
	for name, v := range fields {
		f := d.Fields().ByName(protoreflect.Name(name))
		if !f.IsMap() {
			fields[name] = unquoteValue(v, f)
			continue
		}
		entries := v.(map[string]any)
		for key, v := range entries {
			entries[key] = unquoteValue(v, f.MapValue())
		}
	}
}

// unquoteValue is like unquote, but for a single field value.
func unquoteValue(v any, f protoreflect.FieldDescriptor) any {
	switch v := v.(type) {
	case []any:
		for i := range v {
			v[i] = unquoteValue(v[i], f)
		}
	case map[string]any:
		unquote(v, f.Message())
	case string:
		if k := f.Kind(); k == protoreflect.Int64Kind || k == protoreflect.Uint64Kind {
			return json.Number(v)
		}
	}
	return v
}

// Graph returns the ensemble in c as a config.pbtxt, without any other serving settings. Equal graphs yield identical
// text. It returns nil if c is not an ensemble.
func Graph(c *pb.ModelConfig) []byte {
	if c.GetEnsembleScheduling() == nil {
		return nil
	}
	text, err := prototext.Marshal(&pb.ModelConfig{
		MaxBatchSize: c.MaxBatchSize, Input: c.Input, Output: c.Output, SchedulingChoice: c.SchedulingChoice,
	})
	if err != nil {
		panic(err) // unreachable: c was parsed from text
	}
	out := text[:0]
	quoted := false
	for i := 0; i < len(text); i++ {
		afterSpace := i > 0 && text[i-1] == ' '
		switch b := text[i]; {
		case quoted && b == '\\':
			out = append(out, b)
			i++
		case b == '"':
			quoted = !quoted
		case !quoted && b == ' ' && afterSpace: // prototext emits one or two spaces, depending on the build
			continue
		}
		out = append(out, text[i])
	}
	return out
}

// Override returns a validated copy of c with the overrides applied. Each field set in the overrides replaces the
// original field, except that parameters are merged key by key, and image settings as by MergeImageSettings.
func Override(c, overrides *pb.ModelConfig) (*pb.ModelConfig, error) {
	merged := proto.CloneOf(c)
	overrides.ProtoReflect().Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		if !f.IsMap() {
			merged.ProtoReflect().Set(f, v)
			return true
		}
		entries := merged.ProtoReflect().Mutable(f).Map()
		v.Map().Range(func(key protoreflect.MapKey, value protoreflect.Value) bool {
			entries.Set(key, value)
			return true
		})
		return true
	})
	for key, p := range overrides.GetParameters() {
		if strings.HasPrefix(key, ImagePrefix) {
			text := MergeImageSettings(c.GetParameters()[key].GetStringValue(), p.GetStringValue())
			merged.Parameters[key] = &pb.ModelParameter{StringValue: text}
		}
	}
	return merged, Check(merged)
}

// MergeImageSettings returns the JSON object base with the fields of top added. If either is not an object, it returns
// top. It drops a "preset" in top, which would change settings that top does not name.
func MergeImageSettings(base, top string) string {
	var fields, changes map[string]json.RawMessage
	err := errors.Join(json.Unmarshal([]byte(base), &fields), json.Unmarshal([]byte(top), &changes))
	if err != nil || fields == nil || changes == nil {
		return top
	}
	delete(changes, "preset")
	maps.Copy(fields, changes)
	text, _ := json.Marshal(fields) // cannot fail: the values are valid JSON
	return string(text)
}

// ParameterText formats parameters in config.pbtxt syntax. The output is deterministic.
func ParameterText(parameters map[string]string) []byte {
	var text []byte
	for _, key := range slices.Sorted(maps.Keys(parameters)) {
		text = fmt.Appendf(text, "parameters { key: %q value { string_value: %q } }\n", key, parameters[key])
	}
	return text
}

// BlockFields lists the fields allowed in a job's config block, sorted. All other fields come from the registry and
// the model file. The input and output fields are allowed only if the block defines an ensemble.
var BlockFields = []string{
	"dynamic_batching", "ensemble_scheduling", "input", "instance_group", "max_batch_size", "model_warmup",
	"optimization", "output", "parameters", "response_cache",
}

// FromBlock parses and validates an HCL block as decoded by Nomad's job parser. Nested blocks are lists of maps, and
// scalars may have any type. FromBlock does not check that the keys are in BlockFields.
func FromBlock(block map[string]any) (*pb.ModelConfig, error) {
	var c checker
	text, err := json.Marshal(c.message(block, new(pb.ModelConfig).ProtoReflect().Descriptor(), ""))
	switch {
	case err != nil:
		return nil, err
	case len(c.problems) > 0:
		return nil, c.problems
	}
	m, err := ParseJSON(text)
	if err == nil {
		err = checkLocalPaths(m)
	}
	var problems Problems
	if err == nil && m.GetEnsembleScheduling() == nil && len(m.Input)+len(m.Output) > 0 {
		err = Problems{
			{
				"ensemble_scheduling",
				"is missing: input and output apply only to ensembles; a registered model defines its own",
			},
		}
	}
	if err != nil && !errors.As(err, &problems) {
		err = errors.New(position.ReplaceAllString(err.Error(), "")) // positions refer to JSON that the user never sees
	}
	return m, err
}

var position = regexp.MustCompile(`\(line \d+:\d+\): `)

// message converts a block to the JSON form of a protobuf message.
func (c *checker) message(block map[string]any, d protoreflect.MessageDescriptor, path string) map[string]any {
	out := make(map[string]any, len(block))
	for name, v := range block {
		f := d.Fields().ByName(protoreflect.Name(name))
		switch {
		case f == nil:
			c.errorf(path+errtext.Clip(name), "unknown field; known: %s", fieldNames(d))
		case f.IsMap():
			all := map[string]any{}
			for _, item := range items(v) {
				entries, ok := item.(map[string]any)
				if !ok {
					c.errorf(path+name, "expected a map")
				}
				for key, value := range entries {
					all[key] = c.value(value, f.MapValue(), path+name+"."+errtext.Clip(key))
				}
			}
			out[name] = all
		case f.IsList():
			list := slices.Clone(items(v))
			for i := range list {
				list[i] = c.value(list[i], f, path+name)
			}
			out[name] = list
		default:
			out[name] = c.value(v, f, path+name)
		}
	}
	return out
}

// fieldNames returns a message's field names as a sorted, comma-separated list.
func fieldNames(d protoreflect.MessageDescriptor) string {
	names := make([]string, d.Fields().Len())
	for i := range names {
		names[i] = string(d.Fields().Get(i).Name())
	}
	slices.Sort(names)
	return strings.Join(names, ", ")
}

// items returns v as a list. HCL decodes repeated blocks as a list of maps.
func items(v any) []any {
	switch v := v.(type) {
	case []any:
		return v
	case []map[string]any:
		list := make([]any, len(v))
		for i := range v {
			list[i] = v[i]
		}
		return list
	}
	return []any{v}
}

// scalar converts an HCL number or boolean to the string that Triton expects. Other values are returned unchanged for
// the JSON decoder to check.
func scalar(v any) any {
	switch v := v.(type) {
	case float64:
		return strconv.FormatFloat(v, 'f', -1, 64)
	case bool, int, int64:
		return fmt.Sprint(v)
	}
	return v
}

// value converts a single value to the JSON form of field f.
func (c *checker) value(v any, f protoreflect.FieldDescriptor, path string) any {
	d := f.Message()
	switch {
	case d == nil && f.Kind() == protoreflect.StringKind:
		return scalar(v)
	case d == nil:
		return v
	}
	if list := items(v); len(list) == 1 {
		v = list[0]
	}
	if block, ok := v.(map[string]any); ok {
		return c.message(block, d, path+".")
	}
	if d.Name() == "ModelParameter" { // may be written as a plain value
		return map[string]any{"string_value": scalar(v)}
	}
	c.errorf(path, "expected a block")
	return nil
}

// checker collects the errors and warnings for a configuration.
type checker struct{ problems, warnings Problems }

func (c *checker) errorf(field, format string, args ...any) {
	c.problems = append(c.problems, Problem{field, fmt.Sprintf(format, args...)})
}

func (c *checker) warnf(field, format string, args ...any) {
	c.warnings = append(c.warnings, Problem{field, fmt.Sprintf(format, args...)})
}

// sorted sorts problems and removes the duplicates that repeated fields can produce.
func sorted(f Problems) Problems {
	slices.SortFunc(f, func(a, b Problem) int {
		return cmp.Or(strings.Compare(a.Field, b.Field), strings.Compare(a.Message, b.Message))
	})
	return slices.Compact(f)
}

// Check validates a configuration. If it is invalid, the error has type Problems.
func Check(m *pb.ModelConfig) error {
	if c := check(m); len(c.problems) > 0 {
		return sorted(c.problems)
	}
	return nil
}

func check(m *pb.ModelConfig) (c checker) {
	c.fields(m.ProtoReflect(), "")
	platform := Platform
	if m.GetEnsembleScheduling() != nil {
		platform = Ensemble
		c.ensemble(m)
	} else {
		c.parameters(m)
		c.accelerators(m)
	}
	if p := m.Platform; p != "" && p != platform {
		c.errorf("platform", "expected %s, got %q", platform, errtext.Clip(p))
	}
	if b := m.Backend; b != "" && b != "onnxruntime" {
		c.errorf("backend", "expected onnxruntime, got %q", errtext.Clip(b))
	}
	if m.MaxBatchSize < 0 || m.MaxBatchSize > maxBatch {
		c.errorf("max_batch_size", "expected a number from 0 to %d, got %d", maxBatch, m.MaxBatchSize)
	}
	c.reshapes(m)
	c.instances(m)
	if m.GetDynamicBatching() != nil {
		c.batching(m)
	}
	return c
}

func (c *checker) instances(m *pb.ModelConfig) {
	kind := Kind(m)
	for _, g := range m.InstanceGroup {
		if g.Count < 0 {
			c.errorf("instance_group.count", "expected a positive number, got %d", g.Count)
		}
		if len(g.Gpus) > 0 && slices.Min(g.Gpus) < 0 {
			c.errorf("instance_group.gpus", "expected non-negative numbers, got %v", g.Gpus)
		}
		if kind == pb.ModelInstanceGroup_KIND_GPU && g.Kind == pb.ModelInstanceGroup_KIND_CPU {
			c.warnf("instance_group.kind", "KIND_CPU instances are ignored when there are KIND_GPU instances")
		}
	}
	if n := Instances(m, 1); n > MaxInstances {
		c.errorf("instance_group.count", "expected at most %d in total, got %d", MaxInstances, n)
	}
}

// activeGroups returns the instance groups that match the model's device kind.
func activeGroups(m *pb.ModelConfig) []*pb.ModelInstanceGroup {
	kind := Kind(m)
	return slices.DeleteFunc(slices.Clone(m.InstanceGroup), func(g *pb.ModelInstanceGroup) bool {
		return kind == pb.ModelInstanceGroup_KIND_GPU && g.Kind == pb.ModelInstanceGroup_KIND_CPU
	})
}

// Instances returns the configured number of concurrent runs across all devices, or 0 if the worker should choose. As
// in Triton, a group's count is per GPU. A group that lists no GPUs uses all of the worker's GPUs.
func Instances(m *pb.ModelConfig, gpus int) (n int) {
	for _, g := range activeGroups(m) {
		devices := len(g.Gpus)
		if devices == 0 && g.Kind != pb.ModelInstanceGroup_KIND_CPU {
			devices = gpus
		}
		n += max(1, int(g.Count)) * max(1, devices)
	}
	return n
}

// GPUs returns the configured GPU indexes in sorted order, or nil if the worker should choose.
func GPUs(m *pb.ModelConfig) (gpus []int) {
	for _, g := range activeGroups(m) {
		for _, n := range g.Gpus {
			gpus = append(gpus, int(n))
		}
	}
	slices.Sort(gpus)
	return slices.Compact(gpus)
}

func (c *checker) batching(m *pb.ModelConfig) {
	const at = "dynamic_batching."
	d := m.GetDynamicBatching()
	limit := m.MaxBatchSize
	for _, n := range d.PreferredBatchSize {
		if n < 1 || n > limit {
			c.errorf(at+"preferred_batch_size", "expected 1 to %d (max_batch_size), got %d", limit, n)
		}
	}
	if BatchingDisabled(m) && (len(d.PreferredBatchSize) > 0 || d.MaxQueueDelayMicroseconds > 0) {
		c.errorf(at+"preferred_batch_size",
			"this field and max_queue_delay_microseconds have no effect while parameters.%s is false", Batching)
	}
	if d.MaxQueueDelayMicroseconds > maxDelay {
		c.errorf(at+"max_queue_delay_microseconds", "expected at most %d, got %d", maxDelay, d.MaxQueueDelayMicroseconds)
	}
	if d.PriorityLevels > maxLevels {
		c.errorf(at+"priority_levels", "expected at most %d, got %d", maxLevels, d.PriorityLevels)
	}
	if n := d.DefaultPriorityLevel; n > d.PriorityLevels || n == 0 && d.PriorityLevels > 0 {
		c.errorf(at+"default_priority_level", "expected a level from 1 to %d, got %d", d.PriorityLevels, n)
	}
	for level := range d.PriorityQueuePolicy {
		if level < 1 || level > d.PriorityLevels {
			c.errorf(at+"priority_queue_policy", "there is no level %d: priority_levels is %d", level, d.PriorityLevels)
		}
	}
}

// reshapes checks that each reshape preserves the number of elements, for any size of the variable dimensions.
func (c *checker) reshapes(m *pb.ModelConfig) {
	check := func(kind, name string, dims []int64, r *pb.ModelTensorReshape) {
		switch {
		case r == nil:
		case m.GetEnsembleScheduling() != nil:
			c.errorf(kind+".reshape", "does not apply to an ensemble: set it on the individual models")
		case !slices.Equal(segmentSizes(dims), segmentSizes(r.Shape)):
			c.errorf(kind+".reshape", "%q: %v and %v have different sizes", errtext.Clip(name), dims, r.Shape)
		}
	}
	for _, in := range m.Input {
		check("input", in.Name, in.Dims, in.Reshape)
	}
	for _, out := range m.Output {
		check("output", out.Name, out.Dims, out.Reshape)
	}
}

// segmentSizes splits a shape at its variable dimensions and returns the number of elements in each segment.
func segmentSizes(shape []int64) []int64 {
	parts := []int64{1}
	for _, n := range shape {
		if n < 0 {
			parts = append(parts, 1)
		} else {
			parts[len(parts)-1] *= n
		}
	}
	return parts
}
