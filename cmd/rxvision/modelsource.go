package main

import (
	"fmt"
	"path"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/inference/hub"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
)

const modelSourceHelp = `The model is one of:
  FILE.onnx       an ONNX file, with the weights files that it refers to
  DIR             a folder of Hugging Face or MLflow, or a model directory in Triton's layout
  hf://ORG/MODEL  a repository on the Hugging Face Hub; add @REVISION or /FILE.onnx to choose one.
                  HF_TOKEN and HF_ENDPOINT apply.
If there are test_data_set_N folders beside the ONNX file, the model must reproduce their outputs.`

// modelSource is a model on the local disk.
type modelSource struct {
	file string // the ONNX file; empty for a model directory in Triton's layout
	dir  string // the directory of file, or the model directory
	name string // the default name of the model
}

// findModel finds the model that an argument names, as modelSourceHelp describes, and downloads it if necessary. If it
// chooses among files, it prints its choice.
func findModel(cmd *cobra.Command, address string) (modelSource, error) {
	if strings.HasPrefix(address, hub.Scheme) {
		return downloadModel(cmd, address)
	}
	if strings.Contains(address, "://") {
		return modelSource{}, fmt.Errorf("%s: expected a file, a directory or %sORG/MODEL", address, hub.Scheme)
	}
	file, err := modeldir.Locate(address)
	switch {
	case err != nil || file == "":
		return modelSource{dir: address}, err
	case file == address:
		return modelSource{file: file, dir: filepath.Dir(file), name: baseName(file)}, nil
	}

	fmt.Fprintln(cmd.ErrOrStderr(), "using", file)
	name, err := modeldir.FolderName(address)
	return modelSource{file: file, dir: filepath.Dir(file), name: name}, err
}

// downloadModel downloads a model from the Hugging Face Hub, unless it is in the cache.
func downloadModel(cmd *cobra.Command, address string) (modelSource, error) {
	from, err := hub.Parse(address)
	if err != nil {
		return modelSource{}, err
	}
	client, err := newHub(cmd)
	if err != nil {
		return modelSource{}, err
	}

	file, exact, err := client.Download(cmd.Context(), from)
	if err != nil {
		return modelSource{}, err
	}
	fmt.Fprintln(cmd.ErrOrStderr(), "using", printable(exact.String()))
	return modelSource{file: file, dir: filepath.Dir(file), name: path.Base(from.Repository)}, nil
}

// newHub returns a client for the Hugging Face Hub that shows the progress of its downloads.
func newHub(cmd *cobra.Command) (*hub.Client, error) {
	client, err := hub.FromEnvironment()
	if err != nil {
		return nil, err
	}
	client.Progress = func(name string) func(done, total int64) {
		return newBar(cmd.ErrOrStderr(), "download "+printable(name)).Set
	}
	return client, nil
}

// baseName returns a file's name without its directory and extension.
func baseName(path string) string {
	b := filepath.Base(path)
	return b[:len(b)-len(filepath.Ext(b))]
}
