package jobgen

import (
	"embed"
	"io/fs"

	"github.com/rxvision/rxvision/cluster"
)

// Folders in the working directory of a conversion.
const (
	ConvertInput  = "model"
	ConvertOutput = "export"
)

//go:embed convert/convert.py convert/requirements.txt convert/uv.toml
var converter embed.FS

// Converter returns the code of a job that exports a model to ONNX.
func Converter() fs.FS {
	files, _ := fs.Sub(converter, "convert") // the name is valid
	return files
}

// Convert makes the job export a model with Converter. The kind is one of those in convert.py. The caller sets the
// references of the code and of the only data source, after it has uploaded them.
func (r *Run) Convert(kind string, weightBytes int64) {
	// An export holds up to three copies of the weights, and 16-bit weights double when they are loaded.
	const librariesMiB, copies = 2048, 6
	r.Command = []string{"python", "convert.py", kind, ConvertInput, ConvertOutput}
	r.Workspace = cluster.Workspace{Python: "requirements.txt", Data: []cluster.DataSource{{Name: ConvertInput}}}
	r.Nodes = 1
	r.CPU = 500
	r.MemoryMiB = librariesMiB + int(copies*weightBytes>>20)
}
