package mlflow

import (
	"path"
	"strings"
)

// A bodyKind determines what the proxy does with the body of a write.
type bodyKind int

const (
	bodyChecked bodyKind = iota // JSON; the names of its fields are checked, and its text passes unchanged
	bodyDecoded                 // JSON whose values decide access or are adapted; it is encoded again
	bodyOpaque                  // a file or OTLP, which is streamed
)

// A write is a route that changes something.
type write struct {
	call   string // the method, and a pattern for path.Match
	need   right
	body   bodyKind
	fields string // the names that may pass in the body and the query, in snake case
}

// writes lists every write that the proxy offers, with the fields of MLflow 3.18's request messages. It leaves out
// artifact_location, with which MLflow would read and write any address with its own credentials. Check new fields for
// the same when you add them.
var writes = []write{
	{
		"POST runs/log-metric", rightWrite, bodyChecked,
		"run_id run_uuid key value timestamp step model_id dataset_name dataset_digest",
	},
	{"POST runs/log-batch", rightWrite, bodyChecked, "run_id metrics params tags"},
	{"POST runs/log-parameter", rightWrite, bodyChecked, "run_id run_uuid key value"},
	{"POST runs/log-model", rightWrite, bodyChecked, "run_id model_json"},
	{"POST runs/log-inputs", rightWrite, bodyChecked, "run_id datasets models"},
	{"POST runs/outputs", rightWrite, bodyChecked, "run_id models"},
	{"POST runs/create", rightWrite, bodyDecoded, "experiment_id user_id run_name start_time tags"},
	{"POST runs/update", rightWrite, bodyDecoded, "run_id run_uuid status end_time run_name"},
	{"POST runs/delete", rightWrite, bodyChecked, "run_id"},
	{"POST runs/restore", rightWrite, bodyChecked, "run_id"},
	{"POST runs/set-tag", rightWrite, bodyChecked, "run_id run_uuid key value"},
	{"POST runs/delete-tag", rightWrite, bodyChecked, "run_id key"},

	{"POST experiments/create", rightWrite, bodyChecked, "name tags"},
	{"POST experiments/update", rightWrite, bodyChecked, "experiment_id new_name"},
	{"POST experiments/delete", rightWrite, bodyChecked, "experiment_id"},
	{"POST experiments/restore", rightWrite, bodyChecked, "experiment_id"},
	{"POST experiments/set-experiment-tag", rightWrite, bodyChecked, "experiment_id key value"},
	{"POST experiments/delete-experiment-tag", rightWrite, bodyChecked, "experiment_id key"},

	{"PUT " + artifactsRoute + "/*", rightWrite, bodyOpaque, ""},
	{"DELETE " + artifactsRoute + "/*", rightWrite, bodyChecked, ""},
	{"POST upload-artifact", rightWrite, bodyOpaque, "run_id run_uuid path"},

	{"POST logged-models", rightWrite, bodyChecked, "experiment_id name model_type source_run_id params tags"},
	{"PATCH logged-models/*", rightWrite, bodyChecked, "model_id status"},
	{"DELETE logged-models/*", rightWrite, bodyChecked, "model_id"},
	{"POST logged-models/*/params", rightWrite, bodyChecked, "model_id params"},
	{"PATCH logged-models/*/tags", rightWrite, bodyChecked, "model_id tags"},
	{"DELETE logged-models/*/tags/*", rightWrite, bodyChecked, "model_id tag_key"},

	{"POST /v1/traces", rightWrite, bodyOpaque, ""},
	{"POST traces", rightWrite, bodyChecked, "trace experiment_id timestamp_ms request_metadata tags"},
	{"PATCH traces/*", rightWrite, bodyChecked, "request_id timestamp_ms status request_metadata tags"},
	{"PATCH traces/*/tags", rightWrite, bodyChecked, "request_id trace_id key value"},
	{"DELETE traces/*/tags", rightWrite, bodyChecked, "request_id trace_id key"},
	{"POST traces/link-to-run", rightWrite, bodyChecked, "trace_ids run_id"},
	{"POST traces/link-prompts", rightWrite, bodyChecked, "trace_id prompt_versions"},
	{"POST traces/delete-traces", rightWrite, bodyChecked, "experiment_id max_timestamp_millis max_traces request_ids"},
	{"POST traces/*/assessments", rightWrite, bodyChecked, "assessment"},
	{"PATCH traces/*/assessments/*", rightWrite, bodyChecked, "assessment update_mask"},
	{"DELETE traces/*/assessments/*", rightWrite, bodyChecked, "trace_id assessment_id"},

	{
		"POST datasets/create", rightWrite, bodyChecked,
		"name experiment_ids source_type source schema profile created_by tags",
	},
	{"DELETE datasets/*", rightWrite, bodyChecked, "dataset_id"},
	{"PATCH datasets/*/tags", rightWrite, bodyChecked, "dataset_id tags"},
	{"DELETE datasets/*/tags/*", rightWrite, bodyChecked, "dataset_id key"},
	{"POST datasets/*/records", rightWrite, bodyChecked, "dataset_id records updated_by"},
	{"DELETE datasets/*/records", rightWrite, bodyChecked, "dataset_id dataset_record_ids"},
	{"POST datasets/*/add-experiments", rightWrite, bodyChecked, "dataset_id experiment_ids"},
	{"POST datasets/*/remove-experiments", rightWrite, bodyChecked, "dataset_id experiment_ids"},

	{"POST registered-models/create", rightWrite, bodyChecked, "name tags description deployment_job_id"},
	{"PATCH registered-models/update", rightWrite, bodyChecked, "name description deployment_job_id"},
	{"POST registered-models/set-tag", rightWrite, bodyChecked, "name key value"},
	{"DELETE registered-models/delete-tag", rightWrite, bodyChecked, "name key"},
	{"POST registered-models/alias", rightAlias, bodyDecoded, "name alias version"},
	{"DELETE registered-models/alias", rightAlias, bodyDecoded, "name alias version"},
	{"POST registered-models/rename", rightRemove, bodyDecoded, "name new_name"},
	{"DELETE registered-models/delete", rightRemove, bodyDecoded, "name"},

	{"POST model-versions/create", rightWrite, bodyDecoded, "name source run_id tags run_link description model_id"},
	{"PATCH model-versions/update", rightWrite, bodyChecked, "name version description"},
	{"POST model-versions/transition-stage", rightWrite, bodyChecked, "name version stage archive_existing_versions"},
	{"POST model-versions/set-tag", rightWrite, bodyChecked, "name version key value"},
	{"DELETE model-versions/delete-tag", rightWrite, bodyChecked, "name version key"},
	{"DELETE model-versions/delete", rightRemove, bodyDecoded, "name version"},
}

// writeOf returns the write that a request makes. If none is listed, the result needs rightNone.
func writeOf(method, route string) write {
	if strings.HasPrefix(route, artifactsRoute+"/") {
		route = artifactsRoute + "/file" // a star matches no slash
	}
	call := method + " " + route
	for _, w := range writes {
		if ok, _ := path.Match(w.call, call); ok { // the patterns are valid
			return w
		}
	}
	return write{}
}

// field returns the listed name of a field, which MLflow also accepts in camel case.
func (w write) field(name string) (string, error) {
	for listed := range strings.FieldsSeq(w.fields) {
		if name == listed || name == camelCase(listed) {
			return listed, nil
		}
	}
	return "", denied("rxvision does not pass the field %.64q to MLflow: leave it out (allowed here: %q)", name, w.fields)
}

func camelCase(name string) string {
	first, rest, ok := strings.Cut(name, "_")
	if !ok {
		return name
	}
	return first + strings.ToUpper(rest[:1]) + camelCase(rest[1:])
}
