package main

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/go-logfmt/logfmt"
	"go.opentelemetry.io/collector/component"
	"go.opentelemetry.io/collector/consumer"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/plog"
	"go.opentelemetry.io/collector/processor"
	"go.opentelemetry.io/collector/processor/processorhelper"
)

// Limits of the fields taken from one line. Stores reject records with many or large fields, so a line that exceeds a
// limit is shipped as plain text.
const (
	maxFields     = 100
	maxNameBytes  = 100
	maxFieldBytes = 32 << 10 // all names and values together, except for the message
	maxDepth      = 4        // more deeply nested objects remain JSON text
)

// renamedPrefix is put before the name of a field that a line may not set.
const renamedPrefix = "line_"

var severities = map[string]plog.SeverityNumber{
	"debug": plog.SeverityNumberDebug, "info": plog.SeverityNumberInfo,
	"warn": plog.SeverityNumberWarn, "error": plog.SeverityNumberError,
}

// newFieldsFactory returns the processor line_fields, which turns the keys of JSON and logfmt lines into attributes.
// Lines are hostile input. The resource identifies their source, and no key can replace one of its attributes.
func newFieldsFactory() processor.Factory {
	create := func(
		ctx context.Context, set processor.Settings, cfg component.Config, next consumer.Logs,
	) (processor.Logs, error) {
		return processorhelper.NewLogs(ctx, set, cfg, next, extractAll)
	}
	return processor.NewFactory(component.MustNewType("line_fields"), func() component.Config { return &struct{}{} },
		processor.WithLogs(create, component.StabilityLevelStable))
}

func extractAll(_ context.Context, logs plog.Logs) (plog.Logs, error) {
	for _, resource := range logs.ResourceLogs().All() {
		for _, scope := range resource.ScopeLogs().All() {
			pcommon.NewInstrumentationScope().MoveTo(scope.Scope()) // stores would add its long name to every record
			for _, record := range scope.LogRecords().All() {
				extract(record, resource.Resource().Attributes())
			}
		}
	}
	return logs, nil
}

// extract sets a record's attributes, level and time from its body, and reduces the body to the message.
func extract(record plog.LogRecord, source pcommon.Map) {
	fields := parse(record.Body().AsString())
	for _, key := range []string{"msg", "message"} {
		if message := fields[key]; message != "" {
			delete(fields, key)
			if fits(fields) {
				record.Body().SetStr(message)
			}
			break
		}
	}
	level := levels[strings.ToLower(cmp.Or(fields["level"], fields["levelname"], fields["severity"]))]
	if fields == nil {
		level = textLevel(record.Body().AsString())
	}
	if level != "" {
		record.Attributes().PutStr("level", level)
		record.SetSeverityNumber(severities[level])
	}
	if record.Timestamp() == 0 { // a task's lines already have the time at which the supervisor read them
		record.SetTimestamp(record.ObservedTimestamp())
		written := cmp.Or(fields["time"], fields["ts"], fields["created_at"])
		if t, err := time.Parse(time.RFC3339Nano, written); err == nil && t.Unix() > 0 {
			record.SetTimestamp(pcommon.NewTimestampFromTime(t))
		}
	}
	if !fits(fields) {
		return
	}
	if _, ok := record.Attributes().Get("level"); ok {
		delete(fields, "level")
	}
	for _, key := range slices.Sorted(maps.Keys(fields)) {
		name := strings.Map(nameRune, key)
		own, taken := source.Get(name)
		if taken && own.AsString() == fields[key] {
			continue
		}
		// VictoriaLogs reserves the empty name and names such as _msg and _stream.
		if taken || name == "" || name[0] == '_' || name == "level" {
			name = renamedPrefix + name
		}
		record.Attributes().PutStr(name, fields[key])
	}
}

// nameRune replaces the characters that a store could drop or interpret in the name of a field.
func nameRune(r rune) rune {
	letter := 'a' <= r && r <= 'z' || 'A' <= r && r <= 'Z'
	if letter || '0' <= r && r <= '9' {
		return r
	}
	return '_'
}

// fits reports whether fields are within the limits.
func fits(fields map[string]string) bool {
	size := 0
	for name, value := range fields {
		if len(name) > maxNameBytes {
			return false
		}
		size += len(name) + len(value)
	}
	return len(fields) <= maxFields && size <= maxFieldBytes
}

// parse returns the fields of a line that is a JSON object or consists of logfmt pairs. For other lines it returns nil.
func parse(line string) map[string]string {
	if strings.HasPrefix(line, "{") {
		fields := map[string]string{}
		if !flatten(fields, "", []byte(line), 1) {
			return nil
		}
		return fields
	}
	if first, _, _ := strings.Cut(line, " "); !strings.Contains(first, "=") {
		return nil
	}
	fields := map[string]string{}
	d := logfmt.NewDecoderSize(strings.NewReader(line), len(line)+1)
	for d.ScanRecord() {
		for d.ScanKeyval() {
			key := string(d.Key())
			prose := d.Value() == nil && !strings.Contains(line, key+"=")
			if prose || len(fields) > maxFields {
				return nil
			}
			fields[key] = string(d.Value())
		}
	}
	if d.Err() != nil {
		return nil
	}
	return fields
}

// flatten adds the members of a JSON object to fields, and reports whether text is an object. It joins the names of
// nested objects with underscores. Numbers keep their exact text.
func flatten(fields map[string]string, prefix string, text []byte, depth int) bool {
	var members map[string]json.RawMessage
	if text[0] != '{' || json.Unmarshal(text, &members) != nil {
		return false
	}
	if len(prefix) > maxNameBytes || len(members) > maxFields {
		return false // a long prefix for many members would take much more memory than the line
	}
	for name, raw := range members {
		if depth < maxDepth && flatten(fields, prefix+name+"_", raw, depth+1) {
			continue
		}
		var value string
		if json.Unmarshal(raw, &value) != nil {
			value = string(raw)
		}
		fields[prefix+name] = value
	}
	return true
}
