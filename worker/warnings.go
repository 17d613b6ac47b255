package worker

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

const oneRowAdvice = "the model was probably exported from one row; " +
	"export it again from an example with two rows, such as torch.randn(2, …)"

// Limits on the search for warnings. A slow model gets fewer runs, so that its push does not time out.
const (
	repeatRuns  = 3
	warningTime = 20 * time.Second
)

// declaresOneRow reports whether the model takes any number of rows, but declares an output with exactly one. PyTorch
// writes that when it mistakes the example's batch size for a constant. It proves nothing on its own: LightGBM's
// exports declare the same, and work.
func (m *model) declaresOneRow() bool {
	return m.batched && slices.ContainsFunc(m.session.Outputs(), func(t oip.TensorMetadata) bool {
		return len(t.Shape) > 0 && t.Shape[0] == 1
	})
}

// warnings returns the flaws that do not stop a model from being served, for the person who pushes it. The sample is
// the result of warmUp.
func (m *model) warnings(ctx context.Context, sample []oip.Tensor) (found []string) {
	if sample == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, warningTime)
	defer cancel()

	if row, err := m.row(sample); err == nil && m.batched && m.sequences == nil {
		result, err := m.runBatch(ctx, row, row)
		result.Release()
		switch {
		case err == nil || ctx.Err() != nil || errors.Is(err, errNoRows):
		case m.declaresOneRow():
			found = append(found, fmt.Sprintf("two rows fail: %s (%v)", oneRowAdvice, err))
		default:
			found = append(found, fmt.Sprintf("two rows fail, although the first dimension is variable; "+
				"if it is the batch size, export the model again from an example with two rows (%v)", err))
		}
	}

	// Zeros alone would hide a random factor, such as dropout.
	for _, inputs := range [][]oip.Tensor{randomRow(sample, 0), sample} {
		if name := m.unstableOutput(ctx, inputs); name != "" {
			return append(found, fmt.Sprintf("output %q differs between runs on the same input; "+
				"unless the model should be random, export it in evaluation mode (model.eval() in PyTorch)", name))
		}
	}
	return found
}

// unstableOutput returns the name of an output that differs between runs on the same inputs. It returns "" if there is
// none, or if the model rejects the inputs.
func (m *model) unstableOutput(ctx context.Context, inputs []oip.Tensor) string {
	bound, err := m.runner.Bind(inputs, nil)
	if err != nil {
		return ""
	}
	first, err := m.runner.Run(ctx, bound, nil)
	if err != nil {
		return ""
	}
	defer first.Release()

	name := ""
	for n := 1; n < repeatRuns && name == ""; n++ {
		again, err := m.runner.Run(ctx, bound, nil)
		if err != nil {
			return ""
		}
		for i := range again.Outputs {
			if !m.approxEqual(&first.Outputs[i], &again.Outputs[i]) {
				name = again.Outputs[i].Name
			}
		}
		again.Release()
	}
	return name
}
