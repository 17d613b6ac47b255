package task

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
)

// An Activation converts scores to probabilities.
type Activation string

// The values of Activation.
const (
	Softmax Activation = "softmax"
	Sigmoid Activation = "sigmoid" // for independent labels
	None    Activation = "none"
	Auto    Activation = "auto" // Softmax, unless the model ends with such a function
)

// activationOf returns the activation that the pipelines of transformers apply for a problem_type.
func activationOf(problem string, classes int, otherwise Activation) Activation {
	switch {
	case problem == "regression":
		return None
	case problem == "multi_label_classification" || classes == 1:
		return Sigmoid
	}
	return otherwise
}

// apply converts scores in place.
func (a Activation) apply(scores []float64) {
	switch a {
	case Softmax, Auto:
		softmax(scores)
	case Sigmoid:
		for i, v := range scores {
			scores[i] = 1 / (1 + math.Exp(-v))
		}
	}
}

// softmax converts logits to probabilities in place. It subtracts the largest logit first to avoid overflow.
func softmax(scores []float64) {
	top := slices.Max(scores)
	sum := 0.0
	for i, v := range scores {
		if v == top {
			scores[i] = 1 // avoids Inf - Inf
		} else {
			scores[i] = math.Exp(v - top)
		}
		sum += scores[i]
	}
	for i := range scores {
		scores[i] /= sum
	}
}

// orderedLabels returns the values of the key id2label in config.json.
func orderedLabels(byID map[string]string) (labels []string, err error) {
	for i := range len(byID) {
		label, ok := byID[strconv.Itoa(i)]
		if !ok {
			return nil, fmt.Errorf("config.json: id2label has %d entries, but none for class %d", len(byID), i)
		}
		labels = append(labels, cmp.Or(label, strconv.Itoa(i)))
	}
	return labels, nil
}

// float32s converts values, and reports whether all results are finite.
func float32s(values []float64) (converted []float32, finite bool) {
	converted = make([]float32, len(values))
	for i, v := range values {
		converted[i] = float32(v)
		if math.IsNaN(v) || math.IsInf(float64(converted[i]), 0) {
			return nil, false
		}
	}
	return converted, true
}
