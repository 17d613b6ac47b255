package mlflow

import (
	"archive/tar"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
)

// maxManifest limits the size of an MLmodel file, in bytes.
const maxManifest = 1 << 20

// pythonFiles lists what MLflow stores beside a model for Python's sake.
var pythonFiles = []string{
	"conda.yaml", "python_env.yaml", "requirements.txt", "registered_model_meta",
	"input_example.json", "serving_input_example.json", "environment_variables.txt", "code", "metadata",
}

// trace fills in where s.remote came from. It also returns its origin, or nil if the state no longer has the job.
func (s *aliasSync) trace(ctx context.Context, imported *cluster.MLflowImport) (*cluster.ModelOrigin, error) {
	const maxID = 256
	clip := func(id string) string { return cluster.Printable(id[:min(len(id), maxID)]) }
	tags := s.remote.Tags
	if tagValue(tags, tagJob) == "" && s.remote.RunID != "" { // it was registered by hand
		got, err := s.runCall(ctx, s.link.Namespace, http.MethodGet, "runs/get", object{"run_id": s.remote.RunID})
		if err != nil && !hasCode(err, codeMissing, codeInvalid) {
			return nil, err
		}
		tags = got.Run.Data.Tags
	}
	imported.RunID = clip(s.remote.RunID)
	imported.JobID = clip(tagValue(tags, tagJob))
	imported.AllocID = clip(tagValue(tags, tagAlloc))
	imported.CheckpointID = clip(tagValue(tags, tagCheckpoint))

	snap := s.cfg.Store.State().Snapshot()
	// The last checkpoint may still have been on its way when the version was registered.
	if a := snap.Alloc(nil, imported.AllocID); a != nil && a.Namespace == s.link.Namespace {
		imported.CheckpointID = cmp.Or(lastCheckpoint(snap, a, time.UnixMilli(s.remote.Created)), imported.CheckpointID)
	}
	for _, allocID := range []string{imported.AllocID, ""} {
		origin := cluster.ModelOrigin{Namespace: s.link.Namespace, JobID: imported.JobID, AllocID: allocID}
		j := snap.Job(nil, cluster.JobKey{Namespace: origin.Namespace, ID: origin.JobID})
		// Without the allocation, the origin is the job's current version, which must predate the model.
		if j != nil && (allocID != "" || j.SubmitTime/1e6 < s.remote.Created) && snap.CheckOrigin(origin) == nil {
			return &origin, nil
		}
	}
	return nil, nil
}

// A remoteFile is a file or directory in MLflow's artifact store.
type remoteFile struct {
	Path string
	Dir  bool  `json:"is_dir"`
	Size int64 `json:"file_size"`
}

// push streams the files of s.remote to the registry, which checks them on a node and records a version.
func (s *aliasSync) push(ctx context.Context, origin *cluster.ModelOrigin) (*cluster.ModelVersion, error) {
	if s.cfg.Registry == nil {
		return nil, errors.New("this server has no model registry")
	}
	if s.remote.Status != "READY" {
		return nil, fmt.Errorf("MLflow's version %s has the status %.40s", s.remote.Version, s.remote.Status)
	}
	root, onnx, files, err := s.readManifest(ctx)
	if errors.Is(err, modeldir.ErrOtherFlavor) {
		return s.pushProgram(ctx, root, origin)
	}
	if err != nil {
		return nil, err
	}

	var v *cluster.ModelVersion
	write := func(ctx context.Context, w io.Writer) error { return s.writeArchive(ctx, w, root, onnx, files) }
	readErr, writeErr := s.stream(ctx, write, func(archive io.Reader) (err error) {
		noSteps := func(string) bool { return false } // a link grants no right to other models
		v, err = s.cfg.Registry.PushDir(ctx, s.link.Model, s.link.Namespace, "", origin, archive, noSteps)
		return err
	})
	return v, cmp.Or(writeErr, refusalOf(readErr))
}

// readManifest returns the directory of s.remote, its ONNX file and all files for a worker. With
// modeldir.ErrOtherFlavor, it returns only the directory.
func (s *aliasSync) readManifest(ctx context.Context) (root, onnx string, files []remoteFile, err error) {
	if root, err = s.locate(ctx); err != nil {
		return "", "", nil, err
	}
	if files, err = s.list(ctx, root, pythonFiles); err != nil {
		return "", "", nil, err
	}
	i := slices.IndexFunc(files, func(f remoteFile) bool { return f.Path == modeldir.MLflowManifest })
	if i < 0 || files[i].Size > maxManifest {
		return "", "", nil, refusef("it has no %s file of at most %d bytes: log the model with a flavor's log_model",
			modeldir.MLflowManifest, maxManifest)
	}
	var manifest strings.Builder
	if err := s.download(ctx, &manifest, root, files[i]); err != nil {
		return "", "", nil, err
	}

	onnx, err = modeldir.MLflowFile([]byte(manifest.String()))
	if err != nil && !errors.Is(err, modeldir.ErrOtherFlavor) {
		err = refusal{err}
	}
	return root, onnx, slices.Delete(files, i, i+1), err
}

// stream passes what one function writes to another, which may stop early. It returns the writer's error only if that
// may have caused the reader's: a failed download looks like a damaged file.
func (s *aliasSync) stream(
	ctx context.Context, write func(context.Context, io.Writer) error, read func(io.Reader) error,
) (readErr, writeErr error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	r, w := io.Pipe()
	written := make(chan error, 1)
	go func() {
		err := s.cfg.Panics.Catch("mlflow", s.link.Model, func() error { return write(ctx, w) })
		written <- err
		w.CloseWithError(err)
	}()

	if readErr = read(r); readErr != nil && len(written) > 0 {
		return readErr, <-written
	}
	cancel()
	r.Close()
	<-written
	return readErr, nil
}

// locate returns the directory of s.remote in the artifact store.
func (s *aliasSync) locate(ctx context.Context) (string, error) {
	var got struct {
		URI string `json:"artifact_uri"`
	}
	query := object{"name": s.link.Name, "version": s.remote.Version}
	if err := s.call(ctx, s.link.Namespace, http.MethodGet, "model-versions/get-download-uri", query, &got); err != nil {
		return "", err
	}
	if rest, ok := strings.CutPrefix(got.URI, "runs:/"); ok {
		id, dir, _ := strings.Cut(rest, "/")
		run, err := s.runCall(ctx, s.link.Namespace, http.MethodGet, "runs/get", object{"run_id": id})
		if hasCode(err, codeMissing, codeInvalid) {
			return "", refusal{err}
		}
		if err != nil {
			return "", err
		}
		got.URI = run.Run.Info.ArtifactURI + "/" + dir
	}

	root, ok := strings.CutPrefix(got.URI, "mlflow-artifacts:/")
	root = strings.TrimSuffix(root, "/")
	if !ok || checkArtifactPath(root, s.link.Namespace) != nil {
		return "", refusef("its files are at %.200q, but must be in the workspace's own artifact store "+
			"(mlflow server --serve-artifacts)", got.URI)
	}
	return root, nil
}

// list returns the files below root, with relative paths. It leaves out the skipped files and folders.
func (s *aliasSync) list(ctx context.Context, root string, skipped []string) (files []remoteFile, err error) {
	entries := 0
	for dirs := []string{""}; len(dirs) > 0; dirs = dirs[1:] {
		var got struct{ Files []remoteFile }
		query := object{"path": path.Join(root, dirs[0])}
		if err := s.call(ctx, s.link.Namespace, http.MethodGet, "/api/2.0/"+artifactsRoute, query, &got); err != nil {
			return nil, err
		}
		for _, f := range got.Files {
			f.Path = path.Join(dirs[0], path.Base(f.Path))
			entries++
			switch {
			case entries > modelconfig.MaxFiles:
				return nil, refusef("it has more than %d files: save the weights in one file", modelconfig.MaxFiles)
			case slices.Contains(skipped, f.Path):
			case f.Dir:
				dirs = append(dirs, f.Path)
			default:
				files = append(files, f)
			}
		}
	}
	return files, nil
}

// writeArchive writes files as a tar archive of a model directory. The files that log_model took as extra_files are
// placed beside the ONNX file. A config.pbtxt goes to the top, with the text files that it may name as labels.
func (s *aliasSync) writeArchive(ctx context.Context, w io.Writer, root, onnx string, files []remoteFile) error {
	if !slices.ContainsFunc(files, func(f remoteFile) bool { return f.Path == onnx }) {
		return refusef("its ONNX file %.100q is missing: log the model again", onnx)
	}
	archive := tar.NewWriter(w)
	for _, f := range files {
		name := strings.TrimPrefix(f.Path, "extra_files/")
		switch {
		case f.Path == onnx:
			name = modeldir.ModelFile
		case name != modelconfig.Filename && path.Ext(name) != ".txt":
			name = "1/" + name
		}
		if err := archive.WriteHeader(&tar.Header{Name: name, Size: f.Size, Mode: 0o644}); err != nil {
			return err
		}
		if err := s.download(ctx, archive, root, f); err != nil {
			return err
		}
	}
	return archive.Close()
}

// download copies a file to w. MLflow may send no length, so the size is compared with that in the listing.
func (s *aliasSync) download(ctx context.Context, w io.Writer, root string, f remoteFile) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	res, err := s.open(ctx, s.link.Namespace, http.MethodGet, path.Join("/api/2.0", artifactsRoute, root, f.Path), nil)
	if err != nil {
		return fmt.Errorf("download %s: %w", f.Path, err)
	}
	body := res.Body
	defer body.Close()

	const chunk = 1 << 20
	stalled := time.AfterFunc(callTimeout, func() { cancel(errors.New("MLflow has stopped sending")) })
	defer stalled.Stop()
	for left := f.Size; left > 0 && err == nil; left -= chunk {
		stalled.Reset(callTimeout)
		_, err = io.CopyN(w, body, min(left, chunk))
	}
	if err == nil {
		if extra, _ := io.CopyN(io.Discard, body, 1); extra == 0 {
			return nil
		}
	}
	if err == nil || errors.Is(err, io.EOF) {
		err = fmt.Errorf("it does not have the listed %d bytes", f.Size)
	}
	return fmt.Errorf("download %s: %w", f.Path, cmp.Or(context.Cause(ctx), err))
}
