package worker

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/pb"
	"github.com/rxvision/rxvision/internal/inference/onnxfile"
	"github.com/rxvision/rxvision/worker/ort"
)

// Prepare optimizes a model for this host's CPU and ONNX Runtime, and writes it to dir; see Config.Prepared. It fails
// unless the result has the model's metadata and returns the same bits for some inputs. It needs memory for two copies
// of the weights. Like Check, it belongs in a separate process with resource limits.
func Prepare(ctx context.Context, source Model, library, dir string) error {
	config := cmp.Or(source.Config, new(pb.ModelConfig))
	options := resolveSettings(config, new(Config)).session
	if !onlyCPU(options.Providers) {
		return errors.New("its configuration asks for an accelerator")
	}
	loadWith := func(into, prepared string) (*model, error) {
		o := ort.Options{Optimize: options.Optimize, NoArena: true, PrepareInto: into, Prepared: prepared}
		return load(ctx, source, config, library, o, slog.New(slog.DiscardHandler))
	}

	// One session is open at a time. The one that writes cannot be the reference, because it stores weights otherwise.
	original, err := loadWith("", "")
	if err != nil {
		return err
	}
	answers := original.testAnswers(ctx)
	original.runner.Close()
	if len(answers) == 0 {
		return errors.New("no valid input is known to verify it with: add a sample in test_data_set_0")
	}

	writer, err := loadWith(dir, "")
	if err != nil {
		return fmt.Errorf("write it: %w", err)
	}
	writer.runner.Close()
	if err := onnxfile.AlignPrepared(dir); err != nil {
		return err
	}

	prepared, err := loadWith("", dir)
	if err != nil {
		return fmt.Errorf("load what was written: %w", err)
	}
	defer prepared.runner.Close()
	return prepared.checkEqual(ctx, original, answers)
}

func onlyCPU(providers []ort.Provider) bool {
	return !slices.ContainsFunc(providers, func(p ort.Provider) bool { return p.Name != "cpu" })
}

// A testAnswer holds all outputs of a model for some inputs.
type testAnswer struct{ inputs, outputs []oip.Tensor }

// testAnswers runs the model on its test inputs, and skips those that it rejects.
func (m *model) testAnswers(ctx context.Context) (answers []testAnswer) {
	for _, inputs := range m.testInputs(ctx) {
		if outputs, err := m.probe(ctx)(inputs); err == nil {
			answers = append(answers, testAnswer{inputs, outputs})
		}
	}
	return answers
}

// checkEqual returns an error if a client could tell the model from the original, which has given the answers.
func (m *model) checkEqual(ctx context.Context, original *model, answers []testAnswer) error {
	if !reflect.DeepEqual(m.metadata, original.metadata) || !reflect.DeepEqual(m.optional, original.optional) {
		return errors.New("ONNX Runtime changes its inputs, outputs or properties when it saves it")
	}
	for _, want := range answers {
		got, err := m.probe(ctx)(want.inputs)
		if err != nil {
			return err
		}
		for i, t := range want.outputs {
			if !slices.Equal(got[i].Shape, t.Shape) || !bytes.Equal(got[i].Data, t.Data) {
				return fmt.Errorf("output %q is random, or differs after ONNX Runtime has saved the model", t.Name)
			}
		}
	}
	return nil
}

// loadShared is like load, but maps the model's prepared files if it has any and they load.
func loadShared(
	ctx context.Context, source Model, config *pb.ModelConfig, w *Config, o ort.Options, log *slog.Logger,
) (*model, error) {
	shared := o
	shared.Prepared = w.Prepared[source.Name+"/"+source.Version]
	if shared.Prepared == "" || !onlyCPU(o.Providers) {
		return load(ctx, source, config, w.Library, o, log)
	}
	m, err := load(ctx, source, config, w.Library, shared, log)
	if err == nil || ctx.Err() != nil {
		return m, err
	}

	log.Warn("the prepared model does not load; using the original", "model", source.Name, "error", err)
	if m, err = load(ctx, source, config, w.Library, o, log); err == nil {
		m.badPrepared = true
	}
	return m, err
}
