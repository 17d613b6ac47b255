package task

import (
	"context"
	"encoding/json"
	"errors"
	"math"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// Package photo compares each task with its library. These tests cover the options and the limits.

func detector(layout Layout, labels ...string) *PhotoSettings {
	s := record("detect", Auto, labels...)
	s.Detector = layout
	return s
}

// transposed returns rows of the given width as columns.
func transposed(width int, rows ...float32) (columns []float32) {
	for i := range width {
		for row := range slices.Chunk(rows, width) {
			columns = append(columns, row[i])
		}
	}
	return columns
}

// TestLayouts checks that every layout yields the same two objects.
func TestLayouts(t *testing.T) {
	nan := float32(math.NaN())
	want := []Class{class("b", 0.9, 1, 80, 60, 160, 140), class("a", 0.8, 0, 80, 60, 160, 140)}
	for layout, out := range map[Layout]struct {
		shape  []int64
		values []float32
	}{
		YOLO: {[]int64{1, 6, 4}, transposed(6,
			30, 50, 20, 20, 0.1, 0.9,
			31, 50, 20, 20, 0.1, 0.8, // duplicate
			30, 50, 20, 20, 0.8, nan, // another class
			70, 50, 20, 20, 0.2, 0.2,
		)},
		YOLOv5: {[]int64{1, 4, 7}, []float32{
			30, 50, 20, 20, 0.9, 0.1, 1,
			35, 50, 20, 20, 0.8, 0.1, 1, // a duplicate only by YOLOv5's default
			30, 50, 20, 20, 0.8, 1, nan,
			70, 50, 20, 20, 0.2, 1, 1,
		}},
		YOLOFiltered: {[]int64{1, 3, 6}, []float32{20, 40, 40, 60, 0.9, 1, 20, 40, 40, 60, 0.8, 0, 20, 40, 40, 60, nan, 0}},
		RTDETR:       {[]int64{1, 3, 6}, []float32{0.3, 0.5, 0.2, 0.2, 0.9, 1, 0.3, 0.5, 0.2, 0.2, 0.8, 0, 0, 0, 0, 0, 0, 0}},
		rtDETRScores: {[]int64{1, 3, 6}, []float32{0.3, 0.5, 0.2, 0.2, 0.1, 0.9, 0.3, 0.5, 0.2, 0.2, 0.8, nan, 17: 0}},
	} {
		t.Run(string(layout), func(t *testing.T) {
			for _, tc := range []struct {
				options   Options
				want      []Class
				truncated bool
			}{
				{Options{}, want, false},
				{Options{TopK: 2}, want, false},
				{Options{TopK: 1}, want[:1], true},
				{Options{Threshold: new(0.85)}, want[:1], false},
				{Options{Threshold: new(1.0)}, []Class{}, false},
				{Options{Classes: []string{"a"}, TopK: 1}, want[1:], false},
			} {
				got, err := interpret(detector(layout, "a", "b"), tc.options, out.shape, out.values...)
				rxtest.Must(t, err)
				if !sameClasses(got.Classes, tc.want) || got.Classes == nil || got.Truncated != tc.truncated {
					t.Errorf("with %v: got %+v, want %v", tc.options.Texts(), got, tc.want)
				}
			}
		})
	}
}

func TestOverlapOption(t *testing.T) {
	values := transposed(5, 30, 50, 20, 20, 0.9, 35, 50, 20, 20, 0.8) // they overlap by 0.6
	for overlap, want := range map[float64]int{0: 1, 0.5: 1, 0.7: 2} {
		got, err := interpret(detector(YOLO, "a"), Options{IoU: &overlap}, []int64{1, 5, 2}, values...)
		if err != nil || len(got.Classes) != want {
			t.Errorf("with iou %g: got %v, %v; want %d objects", overlap, got.Classes, err, want)
		}
	}
}

func TestFullOutputIsTruncated(t *testing.T) {
	got, err := interpret(detector(YOLOFiltered, "a"), Options{}, []int64{1, 1, 6}, 20, 40, 40, 60, 0.9, 0)
	want := []string{"the model returns at most 1 objects: export it with a higher max_det"}
	if err != nil || !got.Truncated || !slices.Equal(got.Warnings, want) {
		t.Errorf("got %+v, %v; want %s", got, err, want)
	}
}

func TestBadObjectsAreRefused(t *testing.T) {
	for want, row := range map[string][]float32{
		"the model found class 2, but it has 2 labels": {20, 40, 40, 60, 0.9, 2},
		"expected finite numbers":                      {float32(math.Inf(1)), 40, 40, 60, 0.9, 0},
	} {
		_, err := interpret(detector(YOLOFiltered, "a", "b"), Options{}, []int64{1, 1, 6}, row...)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}

func TestResolve(t *testing.T) {
	s := detector(YOLO, "a", "0")
	s.Options = Options{Threshold: new(0.4), TopK: 7}
	for query, want := range map[string]string{
		"top_k=2":        `{"threshold":0.4,"top_k":2}`,
		"conf=0":         `{"threshold":0,"top_k":7}`,
		"classes=a,1":    `{"threshold":0.4,"top_k":7,"classes":["a","1"]}`,
		"classes=[2]":    `classes: the model has no class "2": use a label or an index`,
		"classes=[2.50]": `classes: the model has no class "2.50": use a label or an index`,
		"classes=[null]": `classes is "[null]"; want a JSON array, or items that are separated by commas`,
		"classes=[":      `classes is "["; want a JSON array, or items that are separated by commas`,
		"classes=a,":     "classes: expected up to 1024 items, none of them empty",
		"iou=1&iou=1":    "option iou is given twice",
		"conf=1&conf=1":  "option threshold is given twice",
		"masks=png":      `masks: expected rle or polygons, got "png"`,
		"masks=rle":      "option masks does not apply to the task detect, whose options are: threshold, top_k, classes, iou",
		"template=photo": "template: expected a text with {} once, in the place of the label",
	} {
		values, _ := url.ParseQuery(query)
		o, err := ParseOptions(values)
		if err == nil {
			o, err = s.Resolve("detect", o)
		}
		got, _ := json.Marshal(o)
		if err != nil {
			got = []byte(err.Error())
		}
		if string(got) != want {
			t.Errorf("%s: got %s, want %s", query, got, want)
		}
	}
}

func TestSearchEndsWithItsRequest(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	f := finder{PhotoSettings: detector(YOLO, "a")}
	table, err := f.table(oip.FromFloat32("y", []int64{1, 5, 1}, []float32{30, 50, 20, 20, 0.9}), 0)
	rxtest.Must(t, err)
	if found, _, err := f.find(ctx, table, &Photo{}); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, %v; want %v", found, err, context.Canceled)
	}
}
