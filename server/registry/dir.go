package registry

import (
	"archive/tar"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
)

// Limits on a model directory.
const (
	maxConfig = 1 << 20 // size of config.pbtxt in bytes
	maxPath   = 255
)

// Default location of a model's ONNX file.
const (
	versionDir = "1/"
	modelFile  = "model.onnx"
)

// modelDir is a model directory that is being uploaded.
type modelDir struct {
	cluster.ModelManifest
	budget *budget
	held   []blob.Digest
	size   int64
	config []byte
}

// PushDir is like Push, but takes a tar archive of a model directory in Triton's layout. The archive may contain a
// config.pbtxt and supporting files such as labels and dictionaries. The model itself must be in the version
// directory "1".
//
// An ensemble has no version directory. Its steps are registered models. PushDir pins each step to the requested
// version, which defaults to the latest. The callback reports whether the caller may use a model as a step. All
// configuration errors are reported together.
func (r *Registry) PushDir(
	ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, archive io.Reader,
	allowed func(model string) bool,
) (*cluster.ModelVersion, error) {
	done, err := r.startPush(ctx, name, namespace)
	if err != nil {
		return nil, err
	}
	defer done()
	b, err := r.budgetOf(ctx, name, namespace)
	if err != nil {
		return nil, err
	}
	f := modelDir{budget: b}
	defer func() {
		for _, d := range f.held {
			r.release(d)
		}
	}()
	if err := r.unpack(ctx, &f, archive); err != nil {
		return nil, err
	}
	if f.Models, err = f.steps(r.cfg.Store.State().Snapshot(), name, allowed); err != nil {
		return nil, err
	}
	if len(f.Files) == 1 && f.config == nil { // equivalent to pushing the file alone
		return r.record(ctx, &cluster.ModelVersion{
			Model: name, Digest: f.Files[0].Digest, Size: f.Files[0].Size, Origin: origin,
		}, namespace, description)
	}
	text, err := json.Marshal(&f.ModelManifest)
	if err != nil {
		return nil, fmt.Errorf("manifest of model %q: %w", name, err)
	}
	digest, size, err := r.put(ctx, bytes.NewReader(text), cluster.MaxManifest)
	if err != nil {
		return nil, err
	}
	f.held = append(f.held, digest)
	return r.record(ctx, &cluster.ModelVersion{
		Model: name, Digest: digest.String(), Size: size, Manifest: &f.ModelManifest, Origin: origin,
	}, namespace, description)
}

// unpack stores the files of an archive.
func (r *Registry) unpack(ctx context.Context, f *modelDir, body io.Reader) error {
	for archive := tar.NewReader(body); ; {
		h, err := archive.Next()
		if errors.Is(err, io.EOF) {
			slices.SortFunc(f.Files, func(a, b cluster.ModelFile) int { return strings.Compare(a.Path, b.Path) })
			return nil
		}
		if err != nil {
			return cluster.Errorf(cluster.CodeInvalid, "the model directory is not a valid tar archive: %v", err)
		}
		h.Name = path.Clean(h.Name)
		switch {
		case h.Typeflag == tar.TypeDir:
			continue
		case h.Typeflag != tar.TypeReg:
			return cluster.Errorf(cluster.CodeInvalid, "%q is not a regular file or directory", h.Name)
		case !filepath.IsLocal(h.Name) || h.Name == "." || len(h.Name) > maxPath:
			return cluster.Errorf(cluster.CodeInvalid,
				"%.100q is not a valid path in a model directory: expected a relative path of at most %d bytes",
				h.Name, maxPath)
		case inOtherVersion(h.Name): // workers would serve that version instead of the one that was checked
			return cluster.Errorf(cluster.CodeInvalid,
				"%q belongs to another version: push one version at a time, in directory 1", h.Name)
		case sparse(h): // a few bytes could expand to any size
			return cluster.Errorf(cluster.CodeInvalid, "%q is a sparse file: archive it as a regular file", h.Name)
		case slices.ContainsFunc(f.Files, func(o cluster.ModelFile) bool { return o.Path == h.Name }):
			return cluster.Errorf(cluster.CodeInvalid, "%q appears twice in the archive", h.Name)
		case slices.ContainsFunc(f.Files, func(o cluster.ModelFile) bool {
			return strings.HasPrefix(o.Path, h.Name+"/") || strings.HasPrefix(h.Name, o.Path+"/")
		}):
			return cluster.Errorf(cluster.CodeInvalid,
				"%q conflicts with another entry: a path cannot be both a file and a directory", h.Name)
		case len(f.Files) == modelconfig.MaxFiles:
			return cluster.Errorf(cluster.CodeTooLarge, "the model directory exceeds the limit of %d files",
				modelconfig.MaxFiles)
		}
		var content io.Reader = archive
		if h.Name == modelconfig.Filename {
			if err := checkConfigSize(h.Size); err != nil {
				return err
			}
			if f.config, err = io.ReadAll(archive); err != nil {
				return cluster.Errorf(cluster.CodeInvalid, "%s cannot be read: %v", h.Name, err)
			}
			content = bytes.NewReader(f.config)
		}
		digest, size, err := r.putWithin(ctx, f.budget, content, r.cfg.MaxModel-f.size)
		if err != nil {
			return err
		}
		f.held = append(f.held, digest)
		f.size += size
		f.Files = append(f.Files, cluster.ModelFile{Path: h.Name, Digest: digest.String(), Size: size})
	}
}

func checkConfigSize(size int64) error {
	if size > maxConfig {
		return cluster.Errorf(cluster.CodeInvalid,
			"%s has %d bytes, more than the limit of %d", modelconfig.Filename, size, maxConfig)
	}
	return nil
}

// inOtherVersion reports whether a path belongs to a version directory other than "1". Any numeric first path element
// counts as a version directory.
func inOtherVersion(name string) bool {
	top, _, _ := strings.Cut(name, "/")
	_, err := strconv.ParseUint(top, 10, 64)
	return err == nil && !strings.HasPrefix(name, versionDir)
}

func sparse(h *tar.Header) bool {
	for key := range h.PAXRecords {
		if strings.HasPrefix(key, "GNU.sparse.") {
			return true
		}
	}
	return false
}

// steps returns the models that an ensemble uses directly or indirectly, each pinned to a version and sorted by name.
// A worker serves one version of each model, so conflicting versions are an error.
func (f *modelDir) steps(
	snap *state.Snapshot, name string, allowed func(model string) bool,
) (needed []*cluster.ModelRef, err error) {
	config, err := modelconfig.ParseText(f.config)
	if err != nil {
		return nil, cluster.Errorf(cluster.CodeInvalid, "%s: %v", modelconfig.Filename, err)
	}
	var problems []string
	code := cluster.CodeInvalid
	file := versionDir + cmp.Or(config.DefaultModelFilename, modelFile)
	if config.GetEnsembleScheduling() == nil && !slices.ContainsFunc(f.Files, func(o cluster.ModelFile) bool {
		return o.Path == file || o.Path == file+"/"+modelFile // Triton's layout for multi-file models
	}) {
		problems = append(problems, fmt.Sprintf("there is no %s, and no ensemble_scheduling in %s",
			file, modelconfig.Filename))
	}
	if config.Name != "" && config.Name != name {
		problems = append(problems, fmt.Sprintf("name: %q does not match the pushed name %q: remove the field",
			config.Name, name))
	}
	if config.GetVersionPolicy().GetSpecific() != nil {
		problems = append(problems, "version_policy: the registry assigns version numbers: remove the field")
	}
	neededBy := map[string]string{}
	need := func(ref *cluster.ModelRef, step string) {
		i := slices.IndexFunc(needed, func(o *cluster.ModelRef) bool { return o.Name == ref.Name })
		switch {
		case ref.Name == name:
			problems = append(problems, fmt.Sprintf("%s: an ensemble cannot be a step of itself", step))
		case i < 0:
			needed = append(needed, ref)
			neededBy[ref.Name] = step
		case needed[i].Digest != ref.Digest:
			problems = append(problems,
				fmt.Sprintf("%s needs version %d of model %s, but %s needs version %d: a worker serves only one version; "+
					"re-push the ensemble that uses the older one",
					neededBy[ref.Name], needed[i].Version, ref.Name, step, ref.Version))
		}
	}
	for i, s := range config.GetEnsembleScheduling().GetStep() {
		if strings.HasPrefix(s.ModelName, modelconfig.Builtin) {
			continue
		}
		at := fmt.Sprintf("step %d, %s", i+1, s.ModelName)
		if !allowed(s.ModelName) {
			code = cluster.CodeForbidden
			problems = append(problems, at+": Permission denied: an ensemble's steps need model:read")
			continue
		}
		ref := &cluster.ModelRef{Name: s.ModelName}
		if s.ModelVersion > 0 {
			ref.Reference = fmt.Sprintf("%s:%d", s.ModelName, s.ModelVersion)
			ref.Version = uint64(s.ModelVersion)
		}
		v, err := snap.ResolveModel(ref)
		if err != nil {
			problems = append(problems, fmt.Sprintf("%s: %v", at, err))
			continue
		}
		if v.Platform == cluster.PlatformFiles {
			problems = append(problems, fmt.Sprintf("%s: version %d is a folder of weights: use an ONNX model", at, v.Version))
			continue
		}
		ref.Pin(v)
		ref.Reference = fmt.Sprintf("%s:%d", ref.Name, ref.Version)
		need(ref, at)
		for _, below := range v.Steps() {
			if !allowed(below.Name) {
				code = cluster.CodeForbidden
				problems = append(problems,
					fmt.Sprintf("%s: Permission denied: its own step %s needs model:read too", at, below.Name))
			}
			need(below, at)
		}
	}
	if problems != nil {
		return nil, cluster.Errorf(code, "%s: %s", modelconfig.Filename, strings.Join(problems, "; "))
	}
	slices.SortFunc(needed, func(a, b *cluster.ModelRef) int { return strings.Compare(a.Name, b.Name) })
	return needed, nil
}
