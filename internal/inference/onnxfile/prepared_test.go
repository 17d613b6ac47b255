package onnxfile

import (
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// writePrepared writes a graph whose only tensor is in a subgraph, and has the given external data.
func writePrepared(t *testing.T, entries map[string]string, weights string) (dir string) {
	message := protowire.AppendVarint(protowire.AppendTag(nil, 14, protowire.VarintType), 1)
	for key, value := range entries {
		message = appendField(message, fieldExternalData, appendField(appendField(nil, 1, []byte(key)), 2, []byte(value)))
	}
	for _, field := range []protowire.Number{5, 6, 5, 1, 7} { // initializer, body, attribute, node, graph
		message = appendField(nil, field, message)
	}
	dir = t.TempDir()
	rxtest.Must(t, os.WriteFile(filepath.Join(dir, PreparedGraph), message, 0o600))
	rxtest.Must(t, os.WriteFile(filepath.Join(dir, PreparedWeights), []byte(weights), 0o600))
	return dir
}

func TestAlignPrepared(t *testing.T) {
	entries := map[string]string{
		"location": PreparedWeights, "offset": "2", "length": "3", "prepacked_0": "Op+1|0;2;0|2;3;7",
	}
	dir := writePrepared(t, entries, "abcde")
	rxtest.Must(t, AlignPrepared(dir))

	var got map[string]string
	_, err := walkFile(filepath.Join(dir, PreparedGraph), "tensor", func(tensor []byte) (err error) {
		got, err = externalData(tensor)
		return err
	})
	rxtest.Must(t, err)
	entries["offset"] = "64"
	entries["prepacked_0"] = "Op+1|0;2;0|64;3;7"
	if !maps.Equal(got, entries) {
		t.Errorf("got %v, want %v", got, entries)
	}
	weights, err := os.ReadFile(filepath.Join(dir, PreparedWeights))
	rxtest.Must(t, err)
	if want := "abcde" + strings.Repeat("\x00", 59) + "cde"; string(weights) != want {
		t.Errorf("got the weights %q, want %q", weights, want)
	}
}

func TestAlignPreparedRefusals(t *testing.T) {
	for name, entries := range map[string]map[string]string{
		"another file":   {"location": "model.data", "offset": "0", "length": "1"},
		"beyond the end": {"location": PreparedWeights, "offset": "9", "length": "1"},
		"unknown syntax": {"location": PreparedWeights, "prepacked_0": "Op+1|0,2"},
	} {
		if err := AlignPrepared(writePrepared(t, entries, "abcde")); err == nil {
			t.Errorf("%s: got no error", name)
		}
	}
}
