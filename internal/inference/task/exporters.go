package task

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// HubModel holds the keys of config.json that describe the outputs of an image model of transformers or timm.
type HubModel struct {
	Architectures []string          `json:"architectures"`
	Type          string            `json:"model_type"`
	Problem       string            `json:"problem_type"`
	Labels        map[string]string `json:"id2label"`
	FocalLoss     *bool             `json:"use_focal_loss"`

	FromTimm   bool     `json:"-"`
	Classes    *int     `json:"num_classes"`
	LabelNames []string `json:"label_names"`
}

// HasSuffix reports whether the name of the model's class ends with one of the suffixes.
func (c *HubModel) HasSuffix(suffixes ...string) bool {
	return len(c.Architectures) > 0 &&
		slices.ContainsFunc(suffixes, func(s string) bool { return strings.HasSuffix(c.Architectures[0], s) })
}

// Settings returns the settings and the labels, as the pipelines of transformers would apply them. Both are nil if the
// file names no kind of model.
func (c *HubModel) Settings(outputs []oip.TensorMetadata) (*Postprocess, []string, error) {
	if !c.FromTimm && len(c.Architectures) == 0 && !c.hasSharedSpace() {
		return nil, nil, nil
	}
	labels, err := c.labels()
	for _, t := range Photos {
		post := t.fromHub(c, len(labels), outputs)
		if post != nil && (t.Traits(post).Unlabeled || t == PhotoTask(zeroShot{})) {
			return post, nil, nil
		}
		if post != nil && err == nil {
			return post, labels, nil
		}
	}
	return nil, labels, cmp.Or(err,
		fmt.Errorf("config.json: the outputs of %.80s are not supported", strings.Join(c.Architectures, ", ")))
}

// hasSharedSpace reports whether the model embeds both photos and texts. Not all of them name their class.
func (c *HubModel) hasSharedSpace() bool {
	return zeroShotActivations[c.Type] != "" && !c.HasSuffix("Classification")
}

// headless reports whether the model is one of timm without its classifier.
func (c *HubModel) headless() bool { return c.FromTimm && c.Classes != nil && *c.Classes == 0 }

func (c *HubModel) labels() (labels []string, err error) {
	if len(c.Architectures) > 0 && len(c.Labels) > 0 {
		return orderedLabels(c.Labels)
	}
	if c.LabelNames != nil || c.Classes == nil || len(c.Architectures) > 0 {
		return c.LabelNames, nil
	}
	for i := range min(*c.Classes, MaxLabels+1) { // numbers as labels let a task check the size of the output
		labels = append(labels, strconv.Itoa(i))
	}
	return labels, nil
}
