package canary

import (
	"bytes"
	"fmt"
	"math"
	"slices"
	"strconv"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// Tolerances for floating-point comparison. Different builds of a model round differently.
const (
	relativeTolerance = 1e-3
	absoluteTolerance = 1e-5
)

// Diff describes the first difference between two sets of outputs, ignoring order and rounding.
// It returns "" if there is none.
func Diff(incumbent, canary []oip.Tensor) string {
	if len(incumbent) != len(canary) {
		return fmt.Sprintf("%d outputs instead of %d", len(canary), len(incumbent))
	}
	for _, want := range incumbent {
		i := slices.IndexFunc(canary, func(t oip.Tensor) bool { return t.Name == want.Name })
		if i < 0 {
			return fmt.Sprintf("no output %q", errtext.Clip(want.Name))
		}
		got := canary[i]
		switch {
		case got.Datatype != want.Datatype || !slices.Equal(got.Shape, want.Shape):
			return fmt.Sprintf("output %q is %s %v instead of %s %v",
				errtext.Clip(want.Name), got.Datatype, got.Shape, want.Datatype, want.Shape)
		case bytes.Equal(got.Data, want.Data):
			continue
		}
		if d := diffValues(want, got); d != "" {
			return fmt.Sprintf("output %q has %s", errtext.Clip(want.Name), d)
		}
	}
	return ""
}

// DiffPhoto is like Diff, for the answers to a photo. Objects, masks and depths may differ as task.Result.Diff allows.
func DiffPhoto(incumbent, canary []oip.Tensor) string {
	want, ok := task.Decode(incumbent)
	got, ok2 := task.Decode(canary)
	if ok && ok2 && want.HasPlaces() {
		return want.Diff(&got)
	}
	return Diff(incumbent, canary)
}

// diffValues compares two tensors of the same type and shape. It works in chunks because converting to float64 takes
// extra memory.
func diffValues(want, got oip.Tensor) string {
	const chunk = 4096 // elements
	size := want.Datatype.Size()
	if size == 0 {
		return diffStrings(want, got)
	}
	for at := 0; at < len(want.Data); at += chunk * size {
		end := min(at+chunk*size, len(want.Data))
		numbers := func(t oip.Tensor) ([]float64, error) {
			t.Data = t.Data[at:end]
			t.Shape = []int64{int64((end - at) / size)}
			return t.Floats()
		}
		a, err := numbers(want)
		b, _ := numbers(got) // fails only if the previous call did
		if err != nil {
			return "different values"
		}
		for i := range a {
			if !near(a[i], b[i]) {
				return fmt.Sprintf("%g instead of %g at element %d", b[i], a[i], at/size+i)
			}
		}
	}
	return ""
}

// diffStrings compares string tensors. In classification results ("score:class"), scores need only be within
// tolerance.
func diffStrings(want, got oip.Tensor) string {
	a, err := want.ByteStrings()
	b, err2 := got.ByteStrings()
	if err != nil || err2 != nil || len(a) != len(b) {
		return "different strings"
	}
	for i := range a {
		score, class, _ := bytes.Cut(a[i], []byte{':'})
		score2, class2, _ := bytes.Cut(b[i], []byte{':'})
		x, err := strconv.ParseFloat(string(score), 64)
		y, err2 := strconv.ParseFloat(string(score2), 64)
		scored := err == nil && err2 == nil
		equivalent := scored && bytes.Equal(class, class2) && near(x, y)
		if !bytes.Equal(a[i], b[i]) && !equivalent {
			return fmt.Sprintf("%q instead of %q at element %d", errtext.Clip(string(b[i])), errtext.Clip(string(a[i])), i)
		}
	}
	return ""
}

func near(a, b float64) bool {
	if a == b || math.IsNaN(a) && math.IsNaN(b) {
		return true
	}
	return math.Abs(a-b) <= max(absoluteTolerance, relativeTolerance*math.Abs(a)) && !math.IsInf(a, 0)
}
