// Command codecgen writes codec_gen.go for the packages cluster and cluster/state. Its argument is the directory of
// package cluster.
//
// Run `go generate ./cluster` after changing a record or a command. That first replaces the generated code with the
// stubs in empty.txt, so that this program builds against the changed types.
package main

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/internal/codec/gen"
	"github.com/rxvision/rxvision/cluster/state"
)

func main() {
	dir := os.Args[1]
	err := write(dir, "cluster", "encoding/json", "time")
	if err == nil {
		err = write(filepath.Join(dir, "state"), "state", "encoding/json", reflect.TypeFor[cluster.Job]().PkgPath(), "time")
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "codecgen:", err)
		os.Exit(1)
	}
}

// write generates the code for one package, whose types refer to the given imports.
func write(dir, pkg string, imports ...string) error {
	source, err := gen.Generate(config(pkg, imports))
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, "codec_gen.go"), source, 0o644) //nolint:gosec // source code
}

func config(pkg string, imports []string) gen.Config {
	cfg := gen.Config{
		Package: pkg,
		Imports: imports,
		Command: "go generate ./cluster",
		Packed:  []reflect.Type{reflect.TypeFor[cluster.TaskState](), reflect.TypeFor[cluster.AllocMetric]()},
		Short: []reflect.Type{
			reflect.TypeFor[cluster.Allocation](),
			reflect.TypeFor[cluster.Evaluation](),
			reflect.TypeFor[cluster.Deployment](),
			reflect.TypeFor[state.ApplyPlans](),
			reflect.TypeFor[state.UpdateAllocs](),
		},
		Shared: shared,
		Unique: []string{"RequestID", "Source", "EmbeddedTmpl", "Allocation.ID", "Allocation.Name"},
	}
	for _, t := range state.Tables {
		cfg.Records = append(cfg.Records, reflect.TypeOf(t.New()).Elem())
	}
	for kind := range 256 {
		if c, err := state.DecodeCommand([]byte{byte(kind), 0x80}); err == nil {
			cfg.Messages = append(cfg.Messages, reflect.TypeOf(c).Elem())
		}
	}
	return cfg
}

// shared reports whether a field's values can be shared between records. The values must be common to many records
// and never modified in place.
func shared(f reflect.StructField) bool {
	switch f.Name {
	case "RestartPolicy", "ReschedulePolicy", "EphemeralDisk", "Update", "Migrate", "LogConfig", "Resources",
		"Constraints", "Datacenters", "Env", "Meta", "QueuedAllocations", "Attributes", "Summary":
		return true
	case "Tasks":
		return f.Type.Kind() == reflect.Map
	}
	return false
}
