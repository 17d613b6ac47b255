//go:build !laptop

package interpolate

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/rxvision/rxvision/internal/proc"
)

// Limits of the child process.
const (
	maxCPUSeconds = 2
	maxTime       = 2 * time.Minute // allows for a busy machine
	maxMemory     = 128 << 20       // bytes, on top of the memory used at startup
	maxResult     = 4 << 20         // bytes of JSON
)

// childArg selects the child's mode. It is followed by the path of a file that holds a request.
const childArg = "__rx-interpolate"

type request struct {
	Scope     Scope
	Templates []string
}

type response struct {
	Values map[string]any
	Error  string
}

func (s Scope) evaluateInChild(ctx context.Context, templates []string) (map[string]any, error) {
	file, err := os.CreateTemp("", "rx-interpolate-")
	if err != nil {
		return nil, err
	}
	defer file.Close()
	// The variables hold secrets, so the file must not outlive this process.
	if err := os.Remove(file.Name()); err != nil {
		return nil, err
	}
	if err := json.NewEncoder(file).Encode(request{s, templates}); err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, maxTime)
	defer cancel()
	out, err := proc.Output(ctx, proc.Spec{
		Path: "/proc/self/exe", Args: []string{childArg, fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), file.Fd())},
		Env: []string{"GOMAXPROCS=1"}, Rlimits: proc.Rlimits{CPUSeconds: maxCPUSeconds}, OOMScoreAdj: 1000,
		Stdout: proc.LogFiles{MaxBytes: maxResult},
	})
	if failed, ok := errors.AsType[*proc.ExitError](err); ok {
		return nil, fmt.Errorf("evaluating the expressions failed (%v): they may use at most %d s of CPU time and %d MiB",
			failed.Status, maxCPUSeconds, maxMemory>>20)
	}
	var r response
	if err == nil {
		err = json.Unmarshal(out, &r)
	}
	if err != nil {
		return nil, fmt.Errorf("evaluate the expressions: %w", err)
	}
	if r.Error != "" {
		return nil, errors.New(r.Error)
	}
	return r.Values, nil
}

// Main evaluates templates and exits if the process was started by Scope.Evaluate. Otherwise it returns immediately.
func Main() {
	if len(os.Args) != 3 || os.Args[1] != childArg {
		return
	}
	values, err := serve(os.Args[2])
	r := response{Values: values}
	if err != nil {
		r.Error = err.Error()
	}
	_ = json.NewEncoder(os.Stdout).Encode(r) // the parent reports incomplete output
	os.Exit(0)                               //nolint:forbidigo // this is the main function of the child process
}

func serve(path string) (map[string]any, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	var r request
	if err := errors.Join(json.Unmarshal(text, &r), proc.LimitMemory(maxMemory)); err != nil {
		return nil, err
	}
	return evaluate(r.Templates, r.Scope.context())
}
