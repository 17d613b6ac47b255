package modelconfig

import (
	"strings"
	"testing"
)

func TestEnsembleErrors(t *testing.T) {
	const ports = `input { name: "a" data_type: TYPE_FP32 dims: [ 1 ] } output { name: "z" data_type: ` +
		`TYPE_FP32 dims: [ 1 ] } `
	for _, tc := range []struct{ text, want string }{
		{
			`platform: "ensemble"` + ports + `ensemble_scheduling { step { model_name: "m" input_map { key: "x" value: ` +
				`"a" } output_map { key: "y" value: "z" } } }`, "",
		},
		{ // the steps themselves must not be examined
			ports + "ensemble_scheduling {" + strings.Repeat("step {}", maxSteps+1) + "}",
			"ensemble_scheduling.step: expected 1 to 256 steps, got 257",
		},
		{`platform: "ensemble"`, `platform: expected onnxruntime_onnx, got "ensemble"`},
		{
			`instance_group [ { count: 3 }, { gpus: 1 } ] ensemble_scheduling { }`,
			`ensemble_scheduling: an ensemble needs at least one input and one output
ensemble_scheduling.step: expected 1 to 256 steps, got 0
instance_group: an ensemble has no device: set kind and gpus on the individual models`,
		},
		{`platform: "onnxruntime_onnx" backend: "onnxruntime" output { name: "b" } ` + ports + `ensemble_scheduling { step [
			{ model_name: "one" input_map { key: "x" value: "c" }
				output_map [ { key: "y" value: "d" }, { key: "w" value: "a" } ] },
			{ model_name: "two" input_map { key: "x" value: "d" } output_map { key: "y" value: "c" } },
			{ input_map { key: "x" value: "q" } output_map { key: "y" value: "z" } },
			{ model_name: "three" model_version: -2 input_map { key: "x" value: "a" } output_map { key: "y" value: "e" } }
		] }`, `ensemble_scheduling: step 4 provides "e", which is never used
ensemble_scheduling.step: a cycle prevents these steps from starting: one, two
ensemble_scheduling.step[0].output_map.w: the request already provides "a"
ensemble_scheduling.step[2].input_map.x: neither the request nor a step provides "q"
ensemble_scheduling.step[2].model_name: is missing
ensemble_scheduling.step[3].model_version: expected a version, or -1 for the newest, got -2
output: no step provides "b"
output: tensor "b": expected name, data_type and dims
platform: expected ensemble, got "onnxruntime_onnx"`},
	} {
		got := ""
		if _, err := ParseText([]byte(tc.text)); err != nil {
			got = strings.ReplaceAll(err.Error(), "; ", "\n")
		}
		if got != tc.want {
			t.Errorf("%s: got\n%s\nwant\n%s", tc.text, got, tc.want)
		}
	}
}
