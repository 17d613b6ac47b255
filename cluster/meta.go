package cluster

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// MetaPrefix marks the meta keys that configure rxvision's extensions to Nomad. All other keys are user-defined.
const MetaPrefix = "rx_"

// A MetaKey describes a key that starts with MetaPrefix. Its texts are Markdown, for the reference.
type MetaKey struct {
	Name    string
	Level   Level
	Type    MetaType
	Default string
	Help    string
}

func metaKey(name string, level Level, t MetaType, byDefault, help string) MetaKey {
	return MetaKey{name, level, t, byDefault, help}
}

// A Level is the block in which a setting appears.
type Level string

// The values of Level.
const (
	LevelJob        Level = "job"
	LevelGroup      Level = "group"
	LevelJobOrGroup Level = "job or group" // the job's value is the default for its groups
	LevelTask       Level = "task"
	LevelNamespace  Level = "namespace"
	LevelDrain      Level = "node drain" // only rxvision sets these keys
)

// Covers reports whether a key of level l may appear at the given level.
func (l Level) Covers(at Level) bool {
	jobOrGroup := at == LevelJob || at == LevelGroup
	return l == at || (l == LevelJobOrGroup && jobOrGroup)
}

// A MetaType describes the values of a key.
type MetaType struct {
	Name    string
	Choices []string // all values, or nil
	Check   func(value string) error
}

var (
	boolean = MetaType{Name: "boolean", Check: func(value string) error {
		if _, err := strconv.ParseBool(value); err != nil {
			return fmt.Errorf("is %.64q; it must be true or false", value)
		}
		return nil
	}}

	// trueOrFalse lacks the other spellings of a boolean, because the key's readers compare its text.
	trueOrFalse = oneOf("true", "false")
)

// textOf returns the type of a key that has a parser of its own.
func textOf(form string) MetaType {
	return MetaType{Name: form, Check: func(string) error { return nil }}
}

func oneOf(choices ...string) MetaType {
	return MetaType{Name: "`" + strings.Join(choices, "` or `") + "`", Choices: choices, Check: func(value string) error {
		if !slices.Contains(choices, value) {
			return fmt.Errorf("unknown value %.64q; known: %s", value, strings.Join(choices, ", "))
		}
		return nil
	}}
}

func integer(least, most int) MetaType {
	return MetaType{Name: fmt.Sprintf("integer, %d to %d", least, most), Check: func(value string) error {
		if n, err := strconv.Atoi(value); err != nil || n < least || n > most {
			return fmt.Errorf("%.64q must be a number between %d and %d", value, least, most)
		}
		return nil
	}}
}

// duration returns the type of the positive durations up to a limit. A limit of 0 means none.
func duration(limit time.Duration) MetaType {
	name := "duration"
	if limit > 0 {
		name += ", up to " + literal(limit)
	}
	return MetaType{Name: name, Check: func(value string) error {
		switch d, err := time.ParseDuration(value); {
		case err != nil:
			return fmt.Errorf("%.64q is not a valid duration; examples: 30s, 5m", value)
		case d <= 0:
			return fmt.Errorf("is %v; it must be positive", d)
		case limit > 0 && d > limit:
			return fmt.Errorf("is %v; the maximum is %v", d, limit)
		}
		return nil
	}}
}

// literal returns a number or a duration as Markdown.
func literal(value any) string {
	return "`" + strings.Replace(fmt.Sprint(value), "h0m0s", "h", 1) + "`"
}
