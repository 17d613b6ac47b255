package pyproject

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"

	"go.yaml.in/yaml/v3"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
)

const maxCondaSpecs = 2000

var (
	// condaSpec matches a package with an optional channel's name, version and build. Other forms can name any server.
	condaSpec  = regexp.MustCompile(`^([\w./-]{1,100}::)?\w[\w.*+!<>=~|, -]{0,200}$`)
	pythonSpec = regexp.MustCompile(`^(.*::)?python($|[ <>=!~])`)
)

// readConda reads an environment.yml. micromamba does not get the file itself, because it would use the file's channels
// and run pip, in a step whose result the namespace shares. A version of Python replaces that of the file.
func (c Code) readConda(p *helper.Project, text []byte, python string) error {
	var file struct {
		Channels     []string
		Dependencies []yaml.Node
		Variables    map[string]string
		Digests      map[string]string `yaml:"rxvision-sha256"` // only in a cluster.CondaLockNote
	}
	if len(text) > maxSettingsBytes {
		return fmt.Errorf("it has more than %d bytes", maxSettingsBytes)
	}
	if err := yaml.Unmarshal(text, &file); err != nil {
		return err
	}
	if len(file.Dependencies) == 0 || len(file.Dependencies) > maxCondaSpecs {
		return fmt.Errorf("a conda environment must list 1 to %d dependencies", maxCondaSpecs)
	}

	conda := &helper.Conda{Channels: file.Channels, Variables: file.Variables}
	for _, entry := range file.Dependencies {
		var section map[string][]string
		isSection := entry.Decode(&section) == nil && len(section) == 1
		if lines, isPip := section["pip"]; isSection && isPip {
			p.Pip = append(p.Pip, lines...)
			continue
		}
		if entry.Kind != yaml.ScalarNode || !condaSpec.MatchString(entry.Value) {
			return fmt.Errorf("line %d is not supported: write NAME, NAME=VERSION, NAME=VERSION=BUILD or pip:, "+
				"without a URL, brackets or a selector", entry.Line)
		}
		conda.Specs = append(conda.Specs, entry.Value)
	}
	if python != "" {
		versions, ok := cluster.PythonRange(python)
		if !ok {
			return errors.New("--python is not a version")
		}
		conda.Specs = append(slices.DeleteFunc(conda.Specs, pythonSpec.MatchString), "python "+versions)
	}

	digest := sha256.Sum256(fmt.Appendf(nil, "%q %q", conda.Channels, conda.Specs))
	conda.Header = fmt.Sprintf("# The conda packages of this run, for the dependencies with the digest %.8x.", digest)
	note := c.readNote(helper.CondaNote)
	isDamaged := func(line string) bool { return !condaSpec.MatchString(line) }
	damaged := slices.ContainsFunc(note[1:], isDamaged)
	if note[0] == conda.Header && !damaged && len(note) <= maxCondaSpecs {
		conda.Pins = note[1:]
	}
	if len(file.Digests) > 0 {
		conda.Digests = file.Digests
		conda.Pins = slices.Sorted(maps.Keys(file.Digests))
		if len(conda.Pins) > maxCondaSpecs || slices.ContainsFunc(conda.Pins, isDamaged) {
			return errors.New("rxvision-sha256 is not a map from NAME=VERSION=BUILD to digests")
		}
	}
	p.Conda = conda
	return nil
}
