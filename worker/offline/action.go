package offline

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// act does what evaluations and optimizations need apart from rows. It prints its result as JSON.
func act(ctx context.Context, c *Config) (err error) {
	var result any
	switch c.Action {
	case "describe":
		result, err = describeServing(ctx, c)
	case "tensors":
		result, err = writeTensors(ctx, c)
	case "time":
		result, err = measureSpeed(ctx, c)
	default:
		err = fmt.Errorf("unknown action %q: use describe, tensors or time", c.Action)
	}
	if err != nil {
		return err
	}
	return json.NewEncoder(c.Progress).Encode(result)
}

// A serving describes what clients get from a model.
type serving struct {
	Metadata   oip.ModelMetadata
	Server     json.RawMessage // the worker's own metadata, with its release
	TextLabels []string
	Threshold  float64 // for objects
	TopK       int     // likewise
}

func describeServing(ctx context.Context, c *Config) (s serving, err error) {
	m := &model{Config: c}
	if err := m.readMetadata(ctx); err != nil {
		return s, err
	}
	s.Metadata = m.meta
	if record, _ := vision.Parse(m.meta); record != nil { // the worker has loaded it
		s.Threshold, s.TopK = record.Postprocess.ObjectLimits()
	}

	if slices.Contains(task.Names(task.OfTexts(m.meta.Properties)), route.ClassifyText) {
		request := fmt.Appendf(nil, `{"model":%q,"input":["a"]}`, m.Model)
		text, err := m.call(ctx, http.MethodPost, route.Named(route.ClassifyText).Pattern, request)
		if err != nil {
			return s, err
		}
		var answer textAnswer
		if err := json.Unmarshal(text, &answer); err != nil {
			return s, err
		}
		s.TextLabels = answer.Labels
	}

	s.Server, err = m.call(ctx, http.MethodGet, "/v2", nil)
	return s, err
}

// writeTensors writes the model's inputs for each listed photo, as a binary response of the Open Inference Protocol.
// It leaves out bad photos, and returns the paths of the files, which are beside the list.
func writeTensors(ctx context.Context, c *Config) ([]string, error) {
	m := &model{Config: c}
	files := []string{}
	err := m.readList(ctx, true, func(in *input) error {
		content, err := in.load(ctx)
		if err == nil {
			body := inferBody(content, nil, object{"binary_data_output": true}, object{"name": vision.TensorsOutput})
			content, err = m.call(ctx, http.MethodPost, m.inferPath(), body)
		}
		if errors.As(err, new(badInput)) || m.blamesInput(oip.StatusOf(err)) {
			return nil
		}
		if err != nil {
			return err
		}

		name := fmt.Sprintf("%s.%d", c.List, len(files))
		files = append(files, name)
		return os.WriteFile(name, content, 0o600)
	})
	return files, err
}

// A speed holds requests per second.
type speed struct {
	Alone, Loaded float64 // for one client, and for many
	PerCPU        float64 // for one client, by this process's CPU time, which other work on the node hardly changes
}

// measureSpeed times one short round over the listed inputs.
func measureSpeed(ctx context.Context, c *Config) (s speed, _ error) {
	const warmUp, round = 200 * time.Millisecond, 600 * time.Millisecond
	m, err := describe(ctx, c, nil)
	if err != nil {
		return s, err
	}
	var inputs []*input
	for in, err := range m.listed(ctx, true) {
		if err != nil {
			return s, err
		}
		inputs = append(inputs, in)
	}
	if inputs == nil {
		return s, errors.New("the list of inputs is empty")
	}

	if _, _, err := m.rates(ctx, inputs, 1, warmUp); err != nil {
		return s, err
	}
	if s.Alone, s.PerCPU, err = m.rates(ctx, inputs, 1, round); err != nil {
		return s, err
	}
	s.Loaded, _, err = m.rates(ctx, inputs, c.Parallel, round)
	return s, err
}

// rates returns the requests that some clients get per second, and per second of CPU time. All inputs are sent equally
// often, so that a faster model gets no other mix of them.
func (m *model) rates(
	ctx context.Context, inputs []*input, clients int, atLeast time.Duration,
) (byClock, byCPU float64, _ error) {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(clients)
	start, startCPU, sent := time.Now(), cpuTime(), 0.0
	for time.Since(start) < atLeast {
		for _, in := range inputs {
			sent++
			g.Go(func() error {
				_, err := m.predict(ctx, []*input{in})
				return err
			})
		}
	}
	err := g.Wait()
	return sent / time.Since(start).Seconds(), sent / max(time.Microsecond, cpuTime()-startCPU).Seconds(), err
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // cannot fail with these arguments
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
