package api_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"io"
	"log/slog"
	"sync"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/registry"
)

// fakeModels is an in-memory registry. It accepts any model whose content does not start with "bad".
type fakeModels struct {
	api.Models // a real registry, for folders

	store api.Store
	mu    sync.Mutex
	blobs map[string][]byte
}

// folderBody lists an empty file, which newFakeModels has uploaded for the model "folder".
var folderBody = `{"Source":"s","Files":[{"Path":"a","Size":0,"Digest":"` + blob.Sum(nil).String() + `"}]}`

func newFakeModels(store api.Store) *fakeModels {
	blobs, _ := blob.OpenStore(context.Background(), "mem://", nil) // cannot fail
	receipts, _ := blob.OpenObjects(context.Background(), "mem://", nil)
	folders := registry.New(registry.Config{
		Store: store, Blobs: blobs, Receipts: receipts, Logger: slog.New(slog.DiscardHandler),
	})
	// See folderBody.
	_ = folders.Upload(context.Background(), "folder", "", blob.Sum(nil).String(), 0, bytes.NewReader(nil))
	return &fakeModels{Models: folders, store: store, blobs: map[string][]byte{}}
}

func (f *fakeModels) Push(
	ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, body io.Reader,
) (*cluster.ModelVersion, error) {
	b, err := io.ReadAll(body)
	if err != nil {
		return nil, err
	}
	if bytes.HasPrefix(b, []byte("bad")) {
		return nil, cluster.Errorf(cluster.CodeInvalid, "the file is not an ONNX model")
	}
	sum := sha256.Sum256(b)
	digest := "sha256:" + hex.EncodeToString(sum[:])
	f.mu.Lock()
	f.blobs[digest] = b
	f.mu.Unlock()
	res, err := f.store.Apply(ctx, &state.CreateModelVersion{
		Namespace: namespace, Description: description, Version: &cluster.ModelVersion{
			Model: name, Digest: digest, Size: int64(len(b)), Platform: "onnxruntime_onnx", Origin: origin,
			Inputs: []cluster.TensorSpec{{Name: "x", Datatype: "FP32", Shape: []int64{-1, 4}}},
		},
	})
	if err != nil {
		return nil, err
	}
	return f.store.State().Snapshot().ModelVersion(nil, name, res.Version), nil
}

// PushDir treats the archive as the model file. It pretends that every directory has the ensemble step "secret".
func (f *fakeModels) PushDir(
	ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, archive io.Reader,
	may func(string) bool,
) (*cluster.ModelVersion, error) {
	if !may("secret") {
		return nil, cluster.Errorf(cluster.CodeForbidden, "Permission denied")
	}
	return f.Push(ctx, name, namespace, description, origin, archive)
}

func (f *fakeModels) RegisterJob(
	ctx context.Context, cmd *state.RegisterJob, ensembles []*registry.Ensemble,
) (state.Result, error) {
	for _, e := range ensembles {
		cmd.Ensembles = append(cmd.Ensembles, e.Version)
	}
	return f.store.Apply(ctx, cmd)
}

func (f *fakeModels) Open(_ context.Context, digest string, offset int64) (io.ReadCloser, int64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	b, ok := f.blobs[digest]
	if !ok {
		return nil, 0, cluster.Errorf(cluster.CodeNotFound, "no artifact %s", digest)
	}
	return io.NopCloser(bytes.NewReader(b[offset:])), int64(len(b)), nil
}
