package jobspec

import (
	"errors"
	"fmt"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/batch"
)

// batchBlock checks the block "batch" of an onnx task, and returns it with texts as its values.
func batchBlock(value any) (map[string]string, error) {
	blocks := mapsOf(value)
	if len(blocks) != 1 {
		return nil, errors.New("must be one block, with an input and an output")
	}
	block := map[string]string{}
	for _, key := range sortedKeys(blocks[0]) {
		var ok bool
		if block[key], ok = scalar(blocks[0][key]); !ok {
			return nil, fmt.Errorf("%s must be a string or a number, not %s", quote(key), describe(blocks[0][key]))
		}
	}
	_, err := batch.Parse(block)
	return block, err
}

// checkBatch checks what a task that runs a model over many inputs needs from its group.
func (c *checker) checkBatch(g *cluster.TaskGroup, t *cluster.Task, path string) {
	switch {
	case !t.RunsBatch() || t.Model == nil:
		return
	case t.Model.Version == 0:
		c.errorf(join(path, "model"), "needs a version, as in NAME:3, so that all rows of the output come from the same")
	case g.Count > 1:
		c.errorf(join(path, cluster.BatchKey), "would run %d times: use a count of 1, and one group for each shard", g.Count)
	case t.Features != nil:
		c.errorf(join(path, featuresKey), "has no effect with %s, because only gateways read features", cluster.BatchKey)
	}
}
