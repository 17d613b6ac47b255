package jobspec

import (
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
)

// levelDevice is the level of a constraint in a device block.
const levelDevice cluster.Level = "device"

// metaKeys holds the rx_ keys that users may set, by name.
var metaKeys = func() map[string]cluster.MetaKey {
	keys := map[string]cluster.MetaKey{}
	for _, key := range cluster.MetaKeys {
		if key.Level != cluster.LevelDrain {
			keys[key.Name] = key
		}
	}
	return keys
}()

// meta checks the names, levels and types of the rx_ keys in a meta block, and returns a copy of it.
func (c *checker) meta(in map[string]string, path string, at cluster.Level) map[string]string {
	for _, name := range sortedKeys(in) {
		if !strings.HasPrefix(name, cluster.MetaPrefix) {
			continue
		}
		switch key, ok := metaKeys[name]; {
		case !ok:
			c.errorf(join(path, name), "unknown key %s%s", quote(name), c.suggest(name, sortedKeys(metaKeys)))
		case !key.Level.Covers(at):
			c.errorf(join(path, name), "belongs in the meta block of the %s, not of the %s", key.Level, at)
		case at != cluster.LevelNamespace:
			if err := key.Type.Check(in[name]); err != nil {
				c.errorf(join(path, name), "%v%s", err, errtext.DidYouMean(in[name], key.Type.Choices))
			}
		}
	}
	return cloneMap(in)
}

// The next functions return the value of a key that checker.meta has checked, or the zero value if it is not set.

func metaBool(meta map[string]string, key string) bool {
	value, _ := strconv.ParseBool(meta[key])
	return value
}

func metaInt(meta map[string]string, key string) int {
	value, _ := strconv.Atoi(meta[key])
	return value
}

func metaDuration(meta map[string]string, key string) time.Duration {
	value, _ := time.ParseDuration(meta[key])
	return value
}

// namespaceMeta validates the rx_ keys in a namespace's metadata and returns a message per problem. The state machine
// validates the values.
func namespaceMeta(in map[string]string) (problems []string) {
	c := &checker{}
	c.meta(in, "meta", cluster.LevelNamespace)
	for _, f := range c.problems {
		problems = append(problems, f.Path+": "+f.Text)
	}
	return problems
}

// checkMaxParallel validates the limit on a job's concurrent children or groups.
func (c *checker) checkMaxParallel(j *cluster.Job) {
	if _, ok := j.Meta[cluster.MetaMaxParallel]; !ok {
		return
	}
	at := join("meta", cluster.MetaMaxParallel)
	if j.ParameterizedJob == nil && (j.Type != cluster.JobTypeBatch || j.Periodic != nil) {
		c.errorf(at, "limits the children of a parameterized job, or the groups of a batch job that is not periodic")
	}
}
