package registry

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
)

// Ensemble is a model version that a job defines: see NewEnsemble and NewExternal. It exists only in memory until
// RegisterJob is called.
type Ensemble struct {
	Version *cluster.ModelVersion // the version number, inputs and outputs are not set yet
	Path    string                // location of the ensemble in the job; set by the caller, for error messages

	config, manifest []byte
}

// NewEnsemble builds an ensemble in memory without storing anything. The resulting model version matches what PushDir
// would create from a directory that contains only the given configuration. Steps are resolved in snap. The callback
// reports whether a model may be used as a step.
func NewEnsemble(
	snap *state.Snapshot, name string, config []byte, allowed func(model string) bool,
) (*Ensemble, error) {
	size := int64(len(config))
	if err := checkConfigSize(size); err != nil {
		return nil, err
	}
	f := modelDir{config: config}
	f.Files = []cluster.ModelFile{{Path: modelconfig.Filename, Digest: blob.Sum(config).String(), Size: size}}
	var err error
	if f.Models, err = f.steps(snap, name, allowed); err != nil {
		return nil, err
	}
	return newInline(name, &f.ModelManifest, config)
}

// NewExternal builds the version of a model whose server brings its own weights. Its only file holds the source, which
// is any text that tells the versions apart.
func NewExternal(name, source string) (*Ensemble, error) {
	text := []byte(source + "\n")
	file := cluster.ModelFile{Path: "SOURCE", Digest: blob.Sum(text).String(), Size: int64(len(text))}
	manifest := &cluster.ModelManifest{Platform: cluster.PlatformFiles, Files: []cluster.ModelFile{file}}
	e, err := newInline(name, manifest, text)
	if err != nil {
		return nil, err
	}
	e.Version.Platform = cluster.PlatformFiles
	e.Version.Properties = map[string]string{"source": source}
	return e, nil
}

// newInline builds a version whose manifest lists one file, with the given contents.
func newInline(name string, files *cluster.ModelManifest, config []byte) (*Ensemble, error) {
	manifest, err := json.Marshal(files)
	if err != nil {
		return nil, fmt.Errorf("manifest of model %q: %w", name, err)
	}
	v := &cluster.ModelVersion{
		Model:    name,
		Digest:   blob.Sum(manifest).String(),
		Size:     int64(len(manifest)),
		Manifest: files,
	}
	return &Ensemble{Version: v, config: config, manifest: manifest}, nil
}

// RegisterJob stores a job's ensembles and checks them on a node. It then adds their model versions to cmd and
// applies the command. One log entry records both the job and the versions, so a rejected job leaves no version
// behind. Result.Err is set if the state machine rejected the job.
func (r *Registry) RegisterJob(
	ctx context.Context, cmd *state.RegisterJob, ensembles []*Ensemble,
) (state.Result, error) {
	var held []blob.Digest
	defer func() {
		for _, d := range held {
			r.release(d)
		}
	}()
	for _, e := range ensembles {
		digests, err := r.stage(ctx, cmd.Job.Namespace, e)
		held = append(held, digests...)
		if err == nil {
			err = r.backUp(ctx, e.Version)
		}
		if err != nil {
			return state.Result{}, cluster.Errorf(cluster.CodeOf(err), "%s: %v", e.Path, err)
		}
		cmd.Ensembles = append(cmd.Ensembles, e.Version)
	}
	return r.apply(ctx, cmd)
}

// stage stores and checks an ensemble. The caller must release the returned digests, even after an error.
func (r *Registry) stage(ctx context.Context, namespace string, e *Ensemble) (held []blob.Digest, err error) {
	done, err := r.startPush(ctx, e.Version.Model, namespace)
	if err != nil {
		return nil, err
	}
	defer done()
	config, _, err := r.put(ctx, bytes.NewReader(e.config), r.cfg.MaxModel)
	if err != nil {
		return nil, err
	}
	held = append(held, config)
	manifest, _, err := r.put(ctx, bytes.NewReader(e.manifest), cluster.MaxManifest)
	if err != nil {
		return held, err
	}
	held = append(held, manifest)
	if known := r.cfg.Store.State().Snapshot().VersionByDigest(e.Version.Model, e.Version.Digest); known != nil {
		e.Version = known
		return held, nil
	}
	if e.Version.Platform == cluster.PlatformFiles {
		return held, nil
	}
	return held, r.check(ctx, e.Version)
}
