package mlflow

import (
	"context"
	"net/http"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/addon"
)

// MayHaveWorkspace reports whether MLflow has a workspace for a namespace, or cannot be asked. b may be nil.
func (b *Bridge) MayHaveWorkspace(ctx context.Context, namespace string) bool {
	if b == nil {
		return false
	}
	if !b.Enabled() { // a stopped add-on keeps its data
		sets := b.cfg.Store.State().Snapshot().CheckpointSets(nil, addon.Namespace)
		return slices.ContainsFunc(sets, func(s *cluster.CheckpointSet) bool { return s.Key.JobID == addon.MLflow.Name })
	}
	err := b.call(ctx, cluster.DefaultNamespace, http.MethodGet, workspacesPath+"/"+Workspace(namespace), nil, nil)
	return !hasCode(err, codeMissing)
}
