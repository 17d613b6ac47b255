package jobspec

import (
	"path"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// workspace parses the keys in a group's meta block that fill its working directory. It returns nil if there are none.
func (c *checker) workspace(g *cluster.TaskGroup, at string) *cluster.Workspace {
	var used bool
	folderKeys := []string{cluster.MetaCode, cluster.MetaData, cluster.MetaLinks, cluster.MetaResume}
	for _, key := range slices.Concat(folderKeys, pythonKeys) {
		_, has := g.Meta[key]
		if has && g.Checkpoints == nil {
			c.errorf(join(at, key), `needs rx_checkpoint = "true", which stores what the task writes`)
		}
		used = used || has
	}
	c.checkPython(g, at)
	if !used {
		return nil
	}

	w := &cluster.Workspace{
		Code: g.Meta[cluster.MetaCode], Python: g.Meta[cluster.MetaPython], Resume: g.Meta[cluster.MetaResume],
		Data: c.dataSources(g.Meta[cluster.MetaData], join(at, cluster.MetaData)),
	}
	c.checkLinks(g.Meta[cluster.MetaLinks], w.Data, join(at, cluster.MetaLinks))
	if w.Code != "" && !isTree(w.Code, cluster.LocationFolder) {
		c.errorf(join(at, cluster.MetaCode), "%s is not folder/NAME@ID: `rxvision run --print` uploads a folder and "+
			"prints that", quote(w.Code))
	}
	if w.Resume != "" && !isTree(w.Resume, cluster.LocationJob) {
		c.errorf(join(at, cluster.MetaResume), "%s is neither job/ID nor job/ID/GROUP", quote(w.Resume))
	}
	return w
}

// isTree reports whether ref names a whole stored tree of the given kind.
func isTree(ref string, kind cluster.LocationKind) bool {
	l, err := cluster.ParseLocation(ref)
	return err == nil && l.Kind == kind && l.Path == ""
}

// dataSources parses a list of PATH=SOURCE, separated by white space.
func (c *checker) dataSources(list, at string) (sources []cluster.DataSource) {
	entries := strings.Fields(list)
	if len(entries) > cluster.MaxDataSources {
		c.errorf(at, "has %d sources; at most %d are allowed", len(entries), cluster.MaxDataSources)
		return nil
	}
	for _, entry := range entries {
		var d cluster.DataSource
		d.Name, d.Source, _ = strings.Cut(entry, "=")
		l, err := cluster.ParseLocation(d.Location())
		switch badPath := cluster.CheckFolderPath(d.Name, pathsOf(sources)); {
		case badPath != nil:
			c.errorf(at, "%v", badPath)
		case err != nil:
			c.errorf(at, "the source of %s: %v", quote(d.Name), err)
		case l.Kind == cluster.LocationLocal:
			c.errorf(at, "the source of %s is none of folder/NAME@ID, job/ID, s3://BUCKET/PREFIX and "+
				"s3::https://HOST/BUCKET/PREFIX", quote(d.Name))
		}
		sources = append(sources, d)
	}
	return sources
}

func pathsOf(data []cluster.DataSource) (paths []string) {
	for _, d := range data {
		paths = append(paths, d.Name)
	}
	return paths
}

// checkLinks validates a list of PATH=TARGET, separated by white space.
func (c *checker) checkLinks(list string, data []cluster.DataSource, at string) {
	const maxTarget = 1024 // bytes
	entries := strings.Fields(list)
	if len(entries) > cluster.MaxLinks {
		c.errorf(at, "has %d links; at most %d are allowed", len(entries), cluster.MaxLinks)
		return
	}

	taken := pathsOf(data)
	for _, entry := range entries {
		name, target, _ := strings.Cut(entry, "=")
		isPlain := len(target) <= maxTarget && cluster.Printable(target) == target
		if err := cluster.CheckFolderPath(name, taken); err != nil {
			c.errorf(at, "%v", err)
		} else if !isPlain || !path.IsAbs(target) {
			c.errorf(at, "the target of %s is %s: use an absolute path", quote(name), quote(target))
		}
		taken = append(taken, name)
	}
}

// checkWorkspaceTask checks that the task with the checkpoint directory can use it as its working directory.
func (c *checker) checkWorkspaceTask(g *cluster.TaskGroup, at string) {
	if g.ProgramTask() != nil {
		c.programWorkspace(g, at)
		return
	}
	t := g.CheckpointTask()
	if g.Workspace == nil || t == nil {
		return
	}
	// An installation runs the tenant's code. Tying it to these drivers subjects it to the namespace's capabilities.
	installs := t.Driver == DriverExec || t.Driver == DriverRawExec
	hasPackages := g.PythonRequest().Installs()
	if hasPackages && isContainerDriver(t.Driver) {
		c.errorf(join(at, cluster.MetaPython), "does not apply to containers: install the packages in the image")
	} else if hasPackages && !installs {
		c.errorf(join(at, cluster.MetaPython), "installing packages runs commands, but task %s has the %s driver: use exec",
			quote(t.Name), t.Driver)
	}
	if g.PlacesFolders() && t.Driver == DriverONNX {
		c.errorf(at, "the onnx driver takes neither %s nor nested folders in %s: use plain names",
			cluster.MetaLinks, cluster.MetaData)
	}
	if g.Task(cluster.DataDirName) != nil {
		c.errorf(at, "the directory for data needs the name of task %q: rename the task", cluster.DataDirName)
	}
}

// watchdog parses the limits on stuck work in a group's meta block. It returns nil if there are none.
func (c *checker) watchdog(g *cluster.TaskGroup, at string) *cluster.Watchdog {
	var w cluster.Watchdog
	w.StuckAfter = metaDuration(g.Meta, cluster.MetaStuckAfter)
	w.Restart = metaBool(g.Meta, cluster.MetaStuckRestart)
	if _, has := g.Meta[cluster.MetaStuckAfter]; w.Restart && !has {
		c.errorf(join(at, cluster.MetaStuckRestart), "has no effect without %s", cluster.MetaStuckAfter)
	}
	if w.StuckAfter == 0 {
		return nil
	}
	return &w
}

// after parses the jobs that must succeed first.
func (c *checker) after(j *cluster.Job) []string {
	text, has := j.Meta[cluster.MetaAfter]
	if !has {
		return nil
	}
	at := join("meta", cluster.MetaAfter)
	ids := slices.Compact(slices.Sorted(strings.FieldsSeq(text)))
	if len(ids) == 0 || len(ids) > cluster.MaxAfter {
		c.errorf(at, "must have the IDs of 1 to %d jobs, separated by spaces", cluster.MaxAfter)
	}
	if j.Type != cluster.JobTypeBatch || j.Spawns() {
		c.errorf(at, "applies only to batch jobs that are neither periodic nor parameterized")
	}
	return ids
}
