// Package modelapi serves the routes for models: pushes, aliases, evaluations, links to MLflow and downloads.
package modelapi

import (
	"context"
	"io"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/access"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/limit"
	"github.com/rxvision/rxvision/server/evaluations"
	"github.com/rxvision/rxvision/server/identity"
	"github.com/rxvision/rxvision/server/mlflow"
	"github.com/rxvision/rxvision/server/planner"
)

// Store is the part of the replicated store that the handlers use.
type Store interface {
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	State() *state.State
}

// Registry is the part of the model registry that the handlers use.
type Registry interface {
	// Push stores body as the next version of a model. A new model belongs to the given namespace. The origin is the
	// job or allocation that produced the version, or nil if unknown.
	Push(
		ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, body io.Reader,
	) (*cluster.ModelVersion, error)
	// PushDir is like Push, but takes a tar archive of a model directory in Triton's layout. The callback reports
	// whether a model may be used as an ensemble step.
	PushDir(
		ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, archive io.Reader,
		may func(model string) bool,
	) (*cluster.ModelVersion, error)
	// MissingFiles, Upload and PushFiles are the steps that push a folder of weights.
	MissingFiles(ctx context.Context, name, namespace string, files []cluster.ModelFile) (digests []string, err error)
	Upload(ctx context.Context, name, namespace, digest string, size int64, body io.Reader) error
	PushFiles(
		ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, source string,
		files []cluster.ModelFile,
	) (*cluster.ModelVersion, error)
	// Open returns an artifact's content starting at offset, and its total size.
	Open(ctx context.Context, digest string, offset int64) (io.ReadCloser, int64, error)
}

// Handlers holds what the routes need. Without one of the optional parts, its routes return an error.
type Handlers struct {
	Store       Store
	Planner     *planner.Planner
	Registry    Registry             // optional
	Evaluations *evaluations.Service // optional
	Keyring     *identity.Keyring    // optional
	MLflow      *mlflow.Bridge       // optional

	Uploads, Downloads, FolderUploads, Archives *limit.Limiter
}

func (h *Handlers) snapshot() *state.Snapshot { return h.Store.State().Snapshot() }

// Routes lists the routes for models.
var Routes = []endpoint.Route[*Handlers]{
	endpoint.Get("/v1/models", (*Handlers).listModels, access.Need(access.Anywhere, acl.ModelRead)),
	endpoint.Get("/v1/models/:model", (*Handlers).readModel, access.Need(access.Model, acl.ModelRead)),
	endpoint.Put("/v1/models/:model", (*Handlers).pushModel, access.Need(access.Model, acl.ModelPush)),
	endpoint.Put("/v1/models/:model/uploads", (*Handlers).missingUploads, access.Need(access.Model, acl.ModelPush)),
	endpoint.Put("/v1/models/:model/uploads/:digest", (*Handlers).uploadFile, access.Need(access.Model, acl.ModelPush)),
	endpoint.Put("/v1/models/:model/stored", (*Handlers).pushStored, access.Need(access.Model, acl.ModelPush)),
	endpoint.Put("/v1/models/:model/folder", (*Handlers).pushFolder, access.Need(access.Model, acl.ModelPush)),
	endpoint.Get("/v1/models/:model/versions/:version", (*Handlers).readModelVersion,
		access.Need(access.Model, acl.ModelRead)),
	endpoint.Put("/v1/models/:model/namespaces", (*Handlers).shareModel,
		access.Need(access.Owner).OrAll(acl.ModelPush, acl.SubmitJob)),
	endpoint.Put("/v1/models/:model/alias/:alias", (*Handlers).setAlias, access.Need(access.Model, acl.ModelAlias)),
	endpoint.Delete("/v1/models/:model/alias/:alias", (*Handlers).deleteAlias, access.Need(access.Model, acl.ModelAlias)),
	endpoint.Put("/v1/models/:model/alias/:alias/requirement", (*Handlers).setRequirement,
		access.Need(access.Owner).OrAll(acl.ModelRequire, acl.SubmitJob)),
	endpoint.Delete("/v1/models/:model/alias/:alias/requirement", (*Handlers).deleteRequirement,
		access.Need(access.Owner).OrAll(acl.ModelRequire, acl.SubmitJob)),
	endpoint.Get("/v1/models/:model/versions/:version/evaluations/:id", (*Handlers).readEvaluationDetails,
		access.Need(access.Owner).OrAll(acl.ModelRead, acl.ReadFS)),
	endpoint.Get("/v1/models/:model/history", (*Handlers).modelHistory, access.Need(access.Model, acl.ModelRead)),
	endpoint.Put("/v1/models/:model/retention", (*Handlers).setModelRetention,
		access.Need(access.Owner).OrAll(acl.ModelPush, acl.SubmitJob)),
	endpoint.Delete("/v1/models/:model", (*Handlers).deleteModel,
		access.Need(access.Owner).OrAll(acl.ModelPush, acl.SubmitJob)),
	endpoint.Delete("/v1/models/:model/versions/:version", (*Handlers).deleteModel,
		access.Need(access.Owner).OrAll(acl.ModelPush, acl.SubmitJob)),
	endpoint.Get("/v1/models/:model/link", (*Handlers).readModelLink, access.Need(access.Model, acl.ModelRead)),
	endpoint.Put("/v1/models/:model/link", (*Handlers).linkModel,
		access.Need(access.Model).OrAll(acl.ModelPush, acl.ModelAlias)),
	endpoint.Delete("/v1/models/:model/link", (*Handlers).unlinkModel,
		access.Need(access.Model).OrAll(acl.ModelPush, acl.ModelAlias)),
	endpoint.Get("/v1/artifacts/:digest", (*Handlers).readArtifact, access.Need(access.Artifact, acl.ModelRead)),
}

// SignedRoutes lists the routes that create and serve signed URLs.
var SignedRoutes = []endpoint.Route[*Handlers]{
	endpoint.Put("/v1/models/:model/versions/:version/urls", ifKeyring((*Handlers).signModelFiles),
		access.Need(access.Model, acl.ModelRead)),
	endpoint.Get("/v1/files/:digest", ifKeyring((*Handlers).readSignedFile), access.Need(access.Open)),
}

func ifKeyring(handle endpoint.Handler[*Handlers]) endpoint.Handler[*Handlers] {
	return func(h *Handlers, r *endpoint.Request) (any, error) {
		if h.Keyring == nil {
			return nil, endpoint.ErrNoKeyring
		}
		return handle(h, r)
	}
}
