// Package jobgen holds the Python programs of the jobs that the planner generates.
package jobgen

import (
	"embed"
	"io/fs"
)

//go:embed convert/convert.py convert/requirements.txt convert/uv.toml quality/program/*.py quality/program/*.txt
//go:embed ultralytics/convert.py ultralytics/requirements.txt ultralytics/uv.toml
var files embed.FS

// Converter returns the program that exports a model to ONNX.
func Converter() fs.FS { return folder("convert") }

// Ultralytics returns the program that has the library of that name export a checkpoint. Nodes install the library.
func Ultralytics() fs.FS { return folder("ultralytics") }

// UltralyticsVersion is the version of that library with which the program is tested.
const UltralyticsVersion = "8.4.190"

// Quality returns the program that scores a model on labeled data, or searches for a faster version.
func Quality() fs.FS { return folder("quality/program") }

func folder(name string) fs.FS {
	program, _ := fs.Sub(files, name) // cannot fail: the name is valid
	return program
}

// Files that the program of Quality leaves in its working directory.
const (
	ResultFile  = "result.json"
	DetailsFile = "details.json" // an apitype.EvaluationDetails
)

// Python is the range of versions for which all pinned packages of the programs have wheels.
const Python = ">=3.11,<3.15"
