package main

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"
)

func TestFilesAreCurrent(t *testing.T) {
	const committed = "../../../monitoring/dashboards"
	fresh := t.TempDir()
	if err := write(fresh); err != nil {
		t.Fatal(err)
	}
	for _, b := range boards {
		want, err := os.ReadFile(filepath.Join(fresh, b.name+".json"))
		if err != nil {
			t.Fatal(err)
		}
		if got, _ := os.ReadFile(filepath.Join(committed, b.name+".json")); !bytes.Equal(got, want) {
			t.Errorf("%s.json is out of date: run `make dashboards`", b.name)
		}
	}
	if files, _ := filepath.Glob(committed + "/*.json"); len(files) > len(boards) {
		t.Errorf("some of %q are not generated: delete them", files)
	}
}
