package jobspec

import (
	"maps"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/containerconfig"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func elementType(t reflect.Type) reflect.Type {
	for slices.Contains([]reflect.Kind{reflect.Pointer, reflect.Slice, reflect.Map}, t.Kind()) {
		t = t.Elem()
	}
	return t
}

// jobFields returns everything that a job can set, as BLOCK.FIELD. The block of a driver's option is the driver, and
// docker stands for podman too. A block that can appear in several places has the name of the first one.
func jobFields() map[string]bool {
	fields := map[string]bool{}
	add := func(block, field string) { fields[strings.ToLower(block+"."+field)] = true }

	seen := map[reflect.Type]bool{}
	taken := map[string]bool{}
	var addBlock func(string, reflect.Type)
	addBlock = func(block string, t reflect.Type) {
		seen[t] = true
		taken[block] = true
		for name := range strings.FieldsSeq(supported[t]) {
			f, _ := t.FieldByName(name) // see TestSupportedFieldsExist
			if inner := elementType(f.Type); supported[inner] == "" {
				add(block, hclName(f))
			} else if !seen[inner] {
				child := hclName(f)
				if taken[child] { // another kind of block has this name
					child = block + "." + child
				}
				addBlock(child, inner)
			}
		}
	}
	addBlock("job", reflect.TypeFor[api.Job]())

	var addOptions func(string, reflect.Type)
	addOptions = func(block string, t reflect.Type) {
		for f := range t.Fields() {
			key, _, _ := strings.Cut(f.Tag.Get("key"), " ") // the others are synonyms
			if inner := elementType(f.Type); key != "" {
				add(block, key)
				if inner.Kind() == reflect.Struct {
					addOptions(key, inner)
				}
			}
		}
	}
	addOptions(DriverDocker, reflect.TypeFor[containerconfig.Config]())

	for driver, keys := range configKeys {
		for key, k := range keys {
			if k.kind != kindUnsupported {
				add(driver, key)
			}
		}
	}
	for _, key := range modelconfig.BlockFields {
		add(DriverONNX, key)
	}
	for key, at := range metaKeys {
		if at.Level != cluster.LevelNamespace {
			add("meta", key)
		}
	}
	return fields
}

// TestOutsideFieldsHaveRows makes the author of a new field decide whether it names something outside the allocation.
// If it does, the security guide must say who allows it, and cite a test.
func TestOutsideFieldsHaveRows(t *testing.T) {
	const guide, insideFile = "../../docs/secure/security.md", "testdata/inside.txt"
	unlisted := jobFields()
	strike := func(file, field string) {
		if !unlisted[field] {
			t.Errorf("%s lists %s, which is no field of a job, or is listed twice", file, field)
		}
		delete(unlisted, field)
	}

	text, err := os.ReadFile(guide)
	rxtest.Must(t, err)
	_, section, _ := strings.Cut(string(text), "\n## What a job can name\n")
	section, _, _ = strings.Cut(section, "\n## ")
	quoted := regexp.MustCompile("`([^`]+)`")
	for row := range strings.Lines(section) {
		if !strings.HasPrefix(row, "| `") {
			continue
		}
		cells := strings.Split(row, "|")
		if len(cells) != 6 || strings.TrimSpace(cells[3]) == "" || !strings.Contains(cells[4], " Test") {
			t.Errorf("want the fields, what they name, who decides and a test in the row\n%s", row)
		}
		for _, m := range quoted.FindAllStringSubmatch(cells[1], -1) {
			strike(guide, m[1])
		}
	}

	text, err = os.ReadFile(insideFile)
	rxtest.Must(t, err)
	for line := range strings.Lines(string(text)) {
		if block, names, ok := strings.Cut(line, ":"); ok && !strings.HasPrefix(line, "#") {
			for name := range strings.FieldsSeq(names) {
				strike(insideFile, block+"."+name)
			}
		}
	}
	for _, field := range slices.Sorted(maps.Keys(unlisted)) {
		t.Errorf("%s: add it to the table in %s if it names something outside the allocation, and otherwise to %s",
			field, guide, insideFile)
	}
}
