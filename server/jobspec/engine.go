package jobspec

import (
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/engine"
)

// checkEngine checks the key rx_model_engine in the meta block at path.
func (c *checker) checkEngine(meta map[string]string, path string) {
	name := meta[cluster.MetaModelEngine]
	if _, known := engine.TraitsOf(name); name != "" && !known {
		c.errorf(join(path, cluster.MetaModelEngine), "unknown engine %s: use one of %s, or remove the key",
			quote(name), strings.Join(engine.Names(), ", "))
	}
}
