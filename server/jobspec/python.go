package jobspec

import (
	"encoding/json"
	"regexp"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// maxPythonKeyBytes limits each key for an environment. Together, they must fit in a message to a node's helper.
const maxPythonKeyBytes = 4096

// PythonFiles describes the values of cluster.MetaPython, for errors.
const PythonFiles = "pyproject.toml, setup.py, uv.lock, pylock.toml, poetry.lock or a relative path such as " +
	"requirements.txt or environment.yml"

var pythonKeys = []string{
	cluster.MetaPython, cluster.MetaPythonExtras, cluster.MetaPythonSetup, cluster.MetaPythonVersion,
	cluster.MetaPythonWith, cluster.MetaPythonLock,
}

var (
	extraName = regexp.MustCompile(`^[A-Za-z0-9][\w.-]*$`)
	// requirement matches one line that is not an option.
	requirement = regexp.MustCompile(`^[\w.][^\x00-\x1f]*$`)
)

// checkPython checks the keys in a group's meta block that describe its Python environment.
func (c *checker) checkPython(g *cluster.TaskGroup, at string) {
	for _, key := range pythonKeys {
		if len(g.Meta[key]) > maxPythonKeyBytes {
			c.errorf(join(at, key), "has more than %d bytes: move it to a file of the project", maxPythonKeyBytes)
		}
	}

	file := g.Meta[cluster.MetaPython]
	if file != "" && g.Meta[cluster.MetaCode] == "" {
		c.errorf(join(at, cluster.MetaPython), "needs %s, which has the file", cluster.MetaCode)
	}
	if file != "" && cluster.PythonFormatOf(file) == "" {
		c.errorf(join(at, cluster.MetaPython), "%s is not %s", quote(file), PythonFiles)
	}
	version := g.Meta[cluster.MetaPythonVersion]
	if _, ok := cluster.PythonRange(version); version != "" && !ok {
		c.errorf(join(at, cluster.MetaPythonVersion), "%s is neither a version such as 3.10 nor a range such as >=3.11",
			quote(version))
	}

	for name := range strings.FieldsSeq(g.Meta[cluster.MetaPythonExtras]) {
		if !extraName.MatchString(name) {
			c.errorf(join(at, cluster.MetaPythonExtras), "%s is not the name of an extra", quote(name))
		}
	}

	var lines []string
	if text := g.Meta[cluster.MetaPythonWith]; text != "" && json.Unmarshal([]byte(text), &lines) != nil {
		c.errorf(join(at, cluster.MetaPythonWith), `%s is not a list of strings: use jsonencode(["tqdm"])`, quote(text))
	}
	for _, line := range lines {
		if !requirement.MatchString(line) {
			c.errorf(join(at, cluster.MetaPythonWith), "%s is not a package, such as tqdm or numpy<2", quote(line))
		}
	}
}
