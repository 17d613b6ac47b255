package planner

import (
	"context"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
	"github.com/rxvision/rxvision/internal/inference/onnxfile"
	"github.com/rxvision/rxvision/internal/tree"
)

// PushStored passes an ONNX model in a run's files to push, as an archive in Triton's layout. The caller must have
// checked that the sender may read the namespace's files.
func (p *Planner) PushStored(
	ctx context.Context, namespace string, m apitype.StoredModel, push PushFunc,
) (*cluster.ModelVersion, error) {
	if p.Trees == nil {
		return nil, errInactive
	}
	files, l, _, err := openTree(ctx, p.Store.State().Snapshot(), p.Trees, namespace, m.Location)
	if err != nil {
		return nil, err
	}
	layout, err := onnxLayout(ctx, files, l.Path)
	if err != nil {
		return nil, err
	}
	if layout[path.Join(l.Path, modelconfig.Filename)] != "" && len(m.Parameters) > 0 {
		return nil, invalid("the run's model has its own %s: remove the flags for images and features, or name its ONNX file",
			modelconfig.Filename)
	}

	model := &product{added: settingsFiles(m.Source, m.Parameters)}
	model.files = files.Renamed(func(name string) (string, bool) {
		return layout[name], layout[name] != "" && model.added[layout[name]] == nil
	})
	return model.send(ctx, push)
}

// openTree returns the whole tree that holds a stored location, the parsed location, and the tree's key.
func openTree(
	ctx context.Context, snap *state.Snapshot, trees Trees, namespace, location string,
) (_ *tree.Contents, l cluster.Location, key cluster.CheckpointKey, err error) {
	if l, err = snap.Locate(namespace, location); err != nil {
		return nil, l, key, invalid("%v", err)
	}
	key, stored, err := snap.Data(namespace, location)
	if err != nil {
		return nil, l, key, err
	}
	files, err := trees.Contents(ctx, key, stored)
	return files, l, key, err
}

// storedFiles is the part of tree.Contents that onnxLayout uses.
type storedFiles interface {
	Regular() []cluster.ModelFile
	ReadFile(ctx context.Context, path string, limit int64) ([]byte, error)
}

// onnxLayout maps the files of the ONNX model at a path to their paths in a version. Like modeldir.Locate, it accepts a
// file, an MLflow model, a directory in Triton's layout, or another folder with ONNX files.
func onnxLayout(ctx context.Context, files storedFiles, at string) (map[string]string, error) {
	const maxManifest = 1 << 20 // bytes

	var names []string
	inFolder := map[string]string{}
	for _, f := range files.Regular() {
		if f.Path == at {
			return fileLayout(ctx, files, at)
		}
		name, inside := strings.CutPrefix(f.Path, at+"/")
		if (inside || at == "") && !strings.Contains("/"+name, "/.") {
			names = append(names, name)
			inFolder[f.Path] = name
		}
	}
	if slices.Contains(names, modelconfig.Filename) {
		return inFolder, nil
	}

	name, err := modeldir.Choose(names)
	if slices.Contains(names, modeldir.MLflowManifest) {
		text, readErr := files.ReadFile(ctx, path.Join(at, modeldir.MLflowManifest), maxManifest)
		if readErr != nil {
			return nil, readErr
		}
		name, err = modeldir.MLflowFile(text)
	}
	if err != nil {
		return nil, invalid("the run's folder %.200q: %v", at, err)
	}
	return fileLayout(ctx, files, path.Join(at, name))
}

// fileLayout is onnxLayout for an ONNX file, which brings its weights and its companions.
func fileLayout(ctx context.Context, files storedFiles, file string) (map[string]string, error) {
	// A larger file is not read into memory. It rarely has separate weights, and exporters name those after it.
	const maxGraph = 32 << 20

	graph, err := files.ReadFile(ctx, file, maxGraph)
	isLarge := cluster.CodeOf(err) == cluster.CodeTooLarge
	if err != nil && !isLarge {
		return nil, err
	}
	weights, err := onnxfile.WeightFilesOf(graph)
	if err != nil {
		return nil, invalid("%.200q %v", file, err)
	}

	dir := path.Dir(file)
	companions := modeldir.Companions(dir)
	sources := map[string]string{} // by path in the version
	for _, f := range files.Regular() {
		relative, _ := filepath.Rel(dir, f.Path) // cannot fail for local paths
		_, isWeights := slices.BinarySearch(weights, relative)
		if isLarge {
			isWeights = strings.HasPrefix(f.Path, file+".data") || strings.HasPrefix(f.Path, file+"_data")
		}
		name, isAbove := strings.CutPrefix(relative, "../")
		isShadowed := isAbove && sources["1/"+name] != ""
		if !isShadowed && (isWeights || matchesAny(companions, relative)) {
			sources["1/"+name] = f.Path
		}
	}
	sources[modeldir.ModelFile] = file

	layout := map[string]string{}
	for as, from := range sources {
		layout[from] = as
	}
	return layout, nil
}

func matchesAny(patterns []string, name string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		matches, _ := path.Match(pattern, name) // the patterns are valid
		return matches
	})
}
