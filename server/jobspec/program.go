package jobspec

import (
	"cmp"
	"encoding/json"
	"maps"

	"github.com/rxvision/rxvision/cluster"
)

// The keys of a task's config and meta blocks that the program of its model replaces.
var (
	programConfigKeys = []string{"command", "args", "image", "entrypoint"}
	programMetaKeys   = []string{
		cluster.MetaModelProtocol, cluster.MetaModelHealth, cluster.MetaModelName, cluster.MetaModelPaths,
		cluster.MetaModelSlots, cluster.MetaModelSource, cluster.MetaModelEngine,
	}
)

const fromVersion = "comes from the model's version, because of " + cluster.MetaModelProgram + ": remove one of the two"

// programDriver is like checker.driver for a task with the key rx_model_program.
func (c *checker) programDriver(g *cluster.TaskGroup, t *cluster.Task, config map[string]any, path string) {
	required := "command"
	if isContainerDriver(t.Driver) {
		required = "image"
	} else if t.Driver != DriverExec && t.Driver != DriverRawExec {
		c.errorf(join(path, "driver"), "%s needs exec, raw_exec, docker or podman", cluster.MetaModelProgram)
		return
	}
	for _, key := range programConfigKeys {
		if config[key] != nil {
			c.errorf(join(path, "config."+key), fromVersion)
		}
	}

	complete := map[string]any{required: "program"}
	maps.Copy(complete, config)
	c.driver(g, t, complete, path)
	checked := map[string]json.RawMessage{}
	_ = json.Unmarshal(t.Config, &checked) // it is missing only after an error
	for _, key := range programConfigKeys {
		delete(checked, key)
	}
	t.Config, _ = json.Marshal(checked)
}

// programServer returns the Server of such a task, before its model is pinned. The path is that of its meta block.
func (c *checker) programServer(t *cluster.Task, path string) *cluster.ModelServer {
	for _, key := range programMetaKeys {
		if _, has := t.Meta[key]; has {
			c.errorf(join(path, key), fromVersion)
		}
	}
	return &cluster.ModelServer{
		Port:  cmp.Or(t.Meta[cluster.MetaModelPort], defaultServingPort),
		Drain: cmp.Or(metaDuration(t.Meta, cluster.MetaModelDrain), defaultServerDrain),
	}
}

// programWorkspace adds a workspace to the group of such a task. The version fills it.
func (c *checker) programWorkspace(g *cluster.TaskGroup, at string) {
	for _, name := range []string{cluster.CheckpointDirName, cluster.DataDirName} {
		if g.Task(name) != nil {
			c.errorf(at, "the model's program needs the name of task %q for a directory: rename the task", name)
		}
	}
	g.Workspace = new(cluster.Workspace)
}
