package jobspec

import (
	"cmp"
	"path/filepath"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// checkpoints parses the checkpoint settings in a group's meta block. It returns nil if the group has not opted in.
func (c *checker) checkpoints(job *cluster.Job, g *cluster.TaskGroup, path string) *cluster.CheckpointPolicy {
	if !metaBool(g.Meta, cluster.MetaCheckpoint) {
		for _, key := range []string{
			cluster.MetaCheckpointContinue, cluster.MetaCheckpointInterval, cluster.MetaCheckpointKeep,
			cluster.MetaCheckpointRetention, cluster.MetaResumeArgs, cluster.MetaResumeIf, cluster.MetaScratch,
		} {
			if _, has := g.Meta[key]; has {
				c.errorf(join(path, key), "has no effect without rx_checkpoint = \"true\"")
			}
		}
		return nil
	}

	at := join(path, cluster.MetaCheckpoint)
	if job.PerNode() {
		c.errorf(at, "jobs of type %s cannot have checkpoints: their allocations never move to another node", job.Type)
	}
	if g.Update != nil && g.Update.Canary > 0 {
		c.errorf(at, "a group with checkpoints cannot have canaries: two allocations would share one checkpoint")
	}

	p := &cluster.CheckpointPolicy{
		Keep:      cmp.Or(metaInt(g.Meta, cluster.MetaCheckpointKeep), cluster.DefaultCheckpointKeep),
		Retention: cmp.Or(metaDuration(g.Meta, cluster.MetaCheckpointRetention), cluster.DefaultCheckpointRetention),
		Interval:  cmp.Or(metaDuration(g.Meta, cluster.MetaCheckpointInterval), cluster.DefaultCheckpointInterval),
	}
	p.Continue = metaBool(g.Meta, cluster.MetaCheckpointContinue)
	c.checkRestore(g, path)
	return p
}

// checkRestore validates the keys for scratch folders and for the arguments after a restore.
func (c *checker) checkRestore(g *cluster.TaskGroup, at string) {
	const maxScratch = 32
	if n := len(g.Scratch()); n > maxScratch {
		c.errorf(join(at, cluster.MetaScratch), "has %d paths; at most %d are allowed", n, maxScratch)
		return
	}
	for _, pattern := range g.Scratch() {
		c.checkPattern(pattern, join(at, cluster.MetaScratch))
	}

	text, hasArgs := g.Meta[cluster.MetaResumeArgs]
	if hasArgs && len(g.ResumeArgs()) == 0 {
		c.errorf(join(at, cluster.MetaResumeArgs), `%s is not a list of strings: use jsonencode(["--resume"])`, quote(text))
	}
	if pattern, has := g.Meta[cluster.MetaResumeIf]; has {
		c.checkPattern(pattern, join(at, cluster.MetaResumeIf))
		if !hasArgs {
			c.errorf(join(at, cluster.MetaResumeIf), "has no effect without %s", cluster.MetaResumeArgs)
		}
	}
}

func (c *checker) checkPattern(pattern, at string) {
	_, err := filepath.Match(pattern, "")
	if err != nil || !cluster.ValidCheckpointPath(pattern) || strings.Contains(pattern, "**") {
		c.errorf(at, "%s is not a path inside the directory, such as data or runs/*/cache", quote(pattern))
	}
}

// checkCheckpointTask checks that a group with checkpoints has one task that can write them.
func (c *checker) checkCheckpointTask(g *cluster.TaskGroup, path string) {
	if g.Checkpoints == nil || len(g.Tasks) == 0 {
		return
	}
	at := join(path, "meta."+cluster.MetaCheckpoint)
	switch t := g.CheckpointTask(); {
	case t == nil:
		c.errorf(at, "only one task gets the checkpoint directory: set leader = true in the task that saves")
	case t.Serves():
		c.errorf(at, "task %s serves a model, and saves no checkpoints", quote(t.Name))
	case t.RunsBatch() && g.ResumeArgs() != nil:
		c.errorf(at, "task %s has no command to which %s could be added", quote(t.Name), cluster.MetaResumeArgs)
	case g.Task(cluster.CheckpointDirName) != nil:
		c.errorf(at, "the checkpoint directory needs the name of task %q: rename the task", cluster.CheckpointDirName)
	}
}
