// Command dashboards writes rxvision's Grafana dashboards to the directory that its argument names.
//
// It is a module of its own, so that rxvision does not depend on Grafana's SDK. It uses the classic dashboard schema,
// because Grafana releases before 12 read no other.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
)

var boards = []board{region, model, node, tenants, recovery}

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: dashboards DIRECTORY")
		os.Exit(2)
	}
	if err := write(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "dashboards:", err)
		os.Exit(1)
	}
}

// write writes one JSON file per dashboard to dir.
func write(dir string) error {
	for _, b := range boards {
		d, err := b.build()
		if err != nil {
			return fmt.Errorf("building %s: %w", b.name, err)
		}
		var text bytes.Buffer
		enc := json.NewEncoder(&text)
		enc.SetIndent("", "  ")
		if err := enc.Encode(d); err != nil {
			return fmt.Errorf("encoding %s: %w", b.name, err)
		}
		if err := os.WriteFile(filepath.Join(dir, b.name+".json"), text.Bytes(), 0o644); err != nil {
			return err
		}
	}
	return nil
}
