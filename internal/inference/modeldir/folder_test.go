package modeldir

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestSelectFiles(t *testing.T) {
	const gguf = "README.md Q8/m-Q8_0-00001-of-00002.gguf Q8/m-Q8_0-00002-of-00002.gguf m-Q4_K_M.gguf mmproj-f16.gguf"
	for _, c := range []struct {
		name, files string
		Selection
		want string
	}{
		{
			"safetensors are preferred",
			".gitattributes config.json model.safetensors onnx/model.onnx original/params.json pytorch_model.bin",
			Selection{},
			"[config.json model.safetensors] <nil>",
		},
		{"several quantizations", gguf, Selection{}, `choose with --include among ["Q8/m-Q8_0-*" "m-Q4_K_M.gguf"]`},
		{"shards are one model", gguf, Selection{Exclude: []string{"*Q4*"}}, "00002-of-00002.gguf mmproj-f16.gguf] <nil>"},
		{"a star matches a slash", gguf, Selection{Include: []string{"*1-of*"}}, "[Q8/m-Q8_0-00001-of-00002.gguf] <nil>"},
		{"a typo", gguf, Selection{Include: []string{"Q8/", "*q4*"}}, `--include "*q4*" matches no file`},
	} {
		t.Run(c.name, func(t *testing.T) {
			names, err := c.Select(strings.Fields(c.files))
			if err == nil {
				names, err = OneFormat(names)
			}
			if got := fmt.Sprint(names, err); !strings.Contains(got, c.want) {
				t.Errorf("got %s, want %s", got, c.want)
			}
		})
	}
}

func TestListFolderRefusesLinksOutside(t *testing.T) {
	dir := t.TempDir()
	outside := filepath.Join(t.TempDir(), "id_rsa")
	rxtest.Must(t, os.WriteFile(outside, nil, 0o600))
	rxtest.Must(t, os.Symlink(outside, filepath.Join(dir, "model.safetensors")))
	if _, _, err := ListFolder(dir, Selection{}); err == nil || !strings.Contains(err.Error(), "outside the model's") {
		t.Errorf("got error %v, want one about the link", err)
	}
}
