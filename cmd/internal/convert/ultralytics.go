package convert

import (
	"bytes"
	"context"
	"fmt"
	"regexp"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
)

// statedVersion matches the key "version" and its value in a pickle. Between them are a memo and the value's length.
var statedVersion = regexp.MustCompile(`(?s)X\x07\x00{3}version.{2,5}X.\x00{3}(\d{1,3}\.\d{1,3}\.\d{1,4})[qr]`)

// recognizeUltralytics returns the model if the files hold a checkpoint of Ultralytics. Nothing is unpickled: PyTorch
// puts the pickle first into its archive, uncompressed, so the names of the classes can be read as text.
func recognizeUltralytics(ctx context.Context, files *modelfiles.Listing) (*Model, error) {
	const maxPickle = 2 << 20 // bytes; the tensors come after it

	names := matching(files.Names(), []string{"*.pt", "weights/*.pt"})
	if len(names) == 0 {
		return nil, nil
	}
	start, err := files.Head(ctx, names[0], maxPickle)
	if err != nil {
		return nil, err
	}
	if !bytes.HasPrefix(start, []byte("PK\x03\x04")) || !bytes.Contains(start, []byte("cultralytics.nn.tasks\n")) {
		return nil, nil
	}
	// Loading it runs code, so the user must name it.
	if !files.IsFile {
		return nil, fmt.Errorf("the folder has checkpoints of Ultralytics: add one of %s to the path",
			modeldir.Summary(names))
	}

	m := &Model{
		Kind: apitype.ConvertUltralytics, Title: "a checkpoint of Ultralytics", WeightBytes: files.Size(names[0]),
		Files: files, names: names,
	}
	if match := statedVersion.FindSubmatch(start); match != nil {
		m.LibraryVersion = string(match[1])
	}
	return m, nil
}
