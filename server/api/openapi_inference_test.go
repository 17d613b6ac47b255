package api_test

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/server/api"
)

// record returns the schema of an object. A name that ends with ? is optional. A string stands for a type.
func record(fields object) schema {
	properties, required := object{}, []string{}
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		plain, optional := strings.CutSuffix(name, "?")
		properties[plain] = typed(fields[name])
		if !optional {
			required = append(required, plain)
		}
	}
	return schema{"type": "object", "properties": properties, "required": required}
}

func listOf(element any) schema { return schema{"type": "array", "items": typed(element)} }

func typed(v any) any {
	if names, ok := v.(string); ok {
		return schema{"type": strings.Fields(names)}
	}
	return v
}

// inferenceOperations returns a row for each of a gateway's routes that runs or describes a model, by its name. The
// workers read and write most of these bodies without a Go type. TestOpenAPIDescribesTheServers checks them.
func inferenceOperations() map[string]operation {
	tensors := listOf(record(object{
		"name": "string", "datatype": "string", "shape": listOf("integer"), "data?": "array", "parameters?": "object",
	}))
	results := func(name string, fields object) schema {
		fields["index"] = "integer"
		return record(object{"model": "string", name: listOf(record(fields)), "usage?": "object"})
	}
	generate := func(input string) operation {
		return operation{"", record(object{"model": "string", input: "string array", "stream?": "boolean"}), object{}}
	}

	return map[string]operation{
		route.Infer: {
			"", record(object{
				"inputs": tensors, "id?": "string", "parameters?": "object",
				"outputs?": listOf(record(object{"name": "string", "parameters?": "object"})),
			}),
			record(object{"model_name": "string", "model_version?": "string", "id?": "string", "outputs": tensors}),
		},
		"predict":  {"", record(object{"instances": "array"}), record(object{"predictions": "array"})},
		"classify": {"top_k threshold iou classes masks labels template", binary{}, vision.Response{}},
		route.Embeddings: {
			"", record(object{
				"model": "string", "input": "string array", "encoding_format?": "string", "dimensions?": "integer",
				"prompt_name?": "string",
			}),
			results("data", object{"embedding": "array string"}),
		},
		route.Rerank: {
			"", record(object{
				"model": "string", "query": "string", "documents": listOf("string object"), "top_n?": "integer",
				"return_documents?": "boolean",
			}),
			results("results", object{"relevance_score": "number", "document?": "object"}),
		},
		"classify_text": {
			"", record(object{"model": "string", "input": "string array"}),
			results("data", object{"label": "string", "probs": listOf("number"), "num_classes": "integer"}),
		},
		route.Chat:        generate("messages"),
		route.Completions: generate("prompt"),
		route.Responses:   generate("input"),
		route.Messages:    generate("messages"),
		route.CountTokens: {"", record(object{"model": "string", "messages": "array"}), nil},
		route.InputTokens: {"", record(object{"model": "string", "input": "string array"}), nil},
		"transcriptions":  {"", record(object{"model": "string", "file": schema{"type": "string", "format": "binary"}}), nil},
		"http":            {"", binary{}, nil},

		route.Server:     {"", nil, oip.ServerMetadata{}},
		route.Ready:      {},
		route.Index:      {"", oip.IndexRequest{}, []oip.ModelIndex{}},
		route.Metadata:   {"", nil, oip.ModelMetadata{}},
		route.Config:     {"", nil, object{}},
		route.Statistics: {"", nil, oip.StatisticsResponse{}},
		route.ModelReady: {},
	}
}

// addInference adds the routes of a gateway. It leaves out those whose path the servers have too.
func (all schemas) addInference(t *testing.T, paths map[string]object) {
	_, summaries, _ := strings.Cut(readText(t, "../../cmd/rxvision/testdata/reference.txtar"), "-- gateway calls --")
	described := inferenceOperations()
	for _, r := range route.Table {
		op, ok := described[r.Name]
		if !ok && r.Infers() {
			t.Errorf("route %s has no row in inferenceOperations", r.Name)
		}
		_, summary, _ := strings.Cut(summaries, "\n"+r.Name+" | ")
		summary, _, _ = strings.Cut(summary, "\n")

		for _, version := range []string{"", "/versions/{version}"} {
			template := strings.NewReplacer("[/versions/{version}]", version, "[/]", "", "...", "").Replace(r.Pattern)
			if !ok || paths[template] != nil {
				continue
			}
			paths[template] = object{"servers": []object{{"url": "http://127.0.0.1:8080", "description": "A gateway"}}}
			for method := range strings.FieldsSeq(strings.ToLower(r.Method)) {
				paths[template][method] = all.inference(r, template, op, summary)
			}
		}
	}
}

func (all schemas) inference(r *route.Route, template string, op operation, summary string) object {
	pattern := strings.NewReplacer(":predict", "", "{", ":", "}", "").Replace(template)
	out := all.operation(api.Route{Pattern: pattern}, op, summary)
	out["tags"] = []string{"inference"}
	out["security"] = []object{{"bearer": []string{}}}
	for _, p := range out["parameters"].([]object) {
		if p["name"] == "task" {
			p["schema"] = object{"type": "string", "enum": vision.Tasks}
		}
	}

	responses := out["responses"].(object)
	failure := record(object{"error": "string object"})
	responses["default"] = object{"description": "What failed", "content": all.content(failure)}
	switch {
	case r.Codec == route.Opaque:
		delete(out, "requestBody")
		out["responses"] = object{"default": object{"description": "Whatever the service answers"}}
	case r.Codec == route.Form:
		out["requestBody"] = object{"content": object{"multipart/form-data": object{"schema": op.request}}}
	case r.Streams:
		responses["200"].(object)["content"].(object)["text/event-stream"] = object{}
	}
	return out
}
