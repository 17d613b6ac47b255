package convert

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/rxvision/rxvision/cmd/internal/project"
	"github.com/rxvision/rxvision/internal/inference/hub"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/jobgen"
)

const exportFile = "model.onnx"

// Work holds the local folders of one conversion. They are in the cache of downloads, and count toward its limit.
type Work struct {
	Code, Data string // to upload
	Results    string // for the job's files; it does not exist yet
	Export     string // the ONNX file, with its companions beside it; it exists if IsDone

	address string
	cache   *hub.Client
	temp    string
}

// Prepare downloads the model's files if necessary, and gathers them with the converter. The caller must close the
// result.
//
// The export is reused for the same files, converter and scope. A job's output is only as trustworthy as the place
// where it ran, so the scope must name the region and the namespace.
func (m *Model) Prepare(ctx context.Context, cache *hub.Client, scope string) (_ *Work, err error) {
	w := &Work{address: m.Address, cache: cache}
	if err = os.MkdirAll(cache.Cache, 0o700); err == nil {
		w.temp, err = os.MkdirTemp(cache.Cache, "converting-")
	}
	if err != nil {
		return nil, fmt.Errorf("%w: set XDG_CACHE_HOME to a writable directory", err)
	}
	defer func() {
		if err != nil {
			w.Close()
		}
	}()
	w.Code = filepath.Join(w.temp, "converter")
	w.Data = filepath.Join(w.temp, jobgen.ConvertInput)
	w.Results = filepath.Join(w.temp, "results")

	if err := os.CopyFS(w.Code, jobgen.Converter()); err != nil {
		return nil, err
	}
	for _, name := range m.names {
		file, err := m.files.Download(ctx, name)
		if err != nil {
			return nil, err
		}
		if err := project.LinkOrCopy(file, filepath.Join(w.Data, name)); err != nil {
			return nil, err
		}
	}

	key, err := digest(os.DirFS(w.temp), scope, m.Kind, m.Address)
	w.Export = filepath.Join(cache.Cache, fmt.Sprintf("converted-%.16x", key), exportFile)
	return w, err
}

// digest returns a hash of the names and contents of all files, and of some settings.
func digest(files fs.FS, settings ...string) ([]byte, error) {
	all := sha256.New()
	fmt.Fprintf(all, "%q\n", settings)
	err := fs.WalkDir(files, ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		file, err := files.Open(name)
		if err != nil {
			return err
		}
		defer file.Close()
		one := sha256.New()
		_, err = io.Copy(one, file)
		fmt.Fprintf(all, "%q %x\n", name, one.Sum(nil))
		return err
	})
	return all.Sum(nil), err
}

// IsDone reports whether the cache has the export. If so, the export counts as just used.
func (w *Work) IsDone() bool {
	_, err := os.Stat(w.Export)
	return err == nil && w.cache.Keep(filepath.Dir(w.Export)) == nil
}

// Finish moves the export from Results to the cache, and records where the model came from. A task wrote these files,
// so it takes no links, and does not believe what they state about their source.
func (w *Work) Finish() error {
	dir := filepath.Join(w.temp, "finished")
	if err := project.MoveFiles(filepath.Join(w.Results, jobgen.ConvertOutput), dir); err != nil {
		return err
	}
	for _, name := range []string{exportFile, modelconfig.SamplePrefix + "0", modelconfig.SamplePrefix + "1"} {
		if _, err := os.Stat(filepath.Join(dir, name)); err != nil {
			return fmt.Errorf("the job's files lack %s/%s", jobgen.ConvertOutput, name)
		}
	}

	source := filepath.Join(dir, exportFile+modelconfig.SourceSuffix)
	err := os.RemoveAll(source)
	if err == nil && w.address != "" {
		err = os.WriteFile(source, []byte(w.address+"\n"), 0o600)
	}
	if err != nil {
		return err
	}
	if err := os.Rename(dir, filepath.Dir(w.Export)); err != nil && !errors.Is(err, fs.ErrExist) { // another push won
		return err
	}
	return w.cache.Keep(filepath.Dir(w.Export))
}

// Discard removes the export from the cache, so that the next push converts the model again.
func (w *Work) Discard() error { return os.RemoveAll(filepath.Dir(w.Export)) }

// Close removes all folders but that of the export.
func (w *Work) Close() {
	_ = os.RemoveAll(w.temp) // the cache's limit removes what is left
}
