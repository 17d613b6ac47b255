package task

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// An export holds what Ultralytics states about a model in its properties. Older versions state less:
//
//	YOLOv5, and up to 8.0.20   stride, names
//	8.0                        task, batch, imgsz, kpt_shape
//	8.3                        args
//	8.4.8                      end2end
//	8.4.100                    head
type export struct {
	task      string   // empty if it is not stated
	classes   int      // 0 if the names cannot be read
	keypoints []int    // points, and values per point
	layouts   []Layout // those that the properties leave possible
	hasNMS    bool     // the graph removes overlapping boxes
}

// ultralyticsTasks lists the values of the property "task", which are also the names of our tasks.
var ultralyticsTasks = []string{Classify, "detect", "segment", "pose", "obb", "semantic", "depth"}

// withNMS matches the property "args", a dict in Python's syntax, if the graph removes overlapping boxes.
var withNMS = regexp.MustCompile(`[{,] ?['"]nms['"]: ?True[,}]`)

// FromUltralytics returns the settings for a model with the given number of classes that Ultralytics has exported.
// If maxRows is not 0, the model finds nothing in further photos of a run.
func FromUltralytics(m oip.ModelMetadata, classes int) (post Postprocess, maxRows int64, err error) {
	p := m.Properties
	e := &export{task: p["task"], classes: classes}
	post = Postprocess{Task: p["task"], export: e}
	_ = json.Unmarshal([]byte(tupleAsList.Replace(p["kpt_shape"])), &e.keypoints) // the task pose reports its lack
	if slices.ContainsFunc(e.keypoints, func(n int) bool { return n < 1 || n > MaxLabels }) {
		return post, 0, fmt.Errorf(`the model's property "kpt_shape" is %.40q: expected numbers from 1 to %d`,
			p["kpt_shape"], MaxLabels)
	}

	switch {
	case post.Task == "":
		post.Task = earlyTask(m.Outputs)
		e.layouts = []Layout{YOLO, YOLOv5}
	case !slices.Contains(ultralyticsTasks, post.Task):
		return post, 0, fmt.Errorf("the Ultralytics task %.40q is not supported, only %s",
			post.Task, strings.Join(ultralyticsTasks, ", "))
	case p["head"] == "RTDETRDecoder":
		e.layouts = []Layout{RTDETR}
	case withNMS.MatchString(p["args"]):
		e.layouts = []Layout{YOLOFiltered}
		e.hasNMS = true
		maxRows, _ = strconv.ParseInt(p["batch"], 10, 32)
		maxRows = max(1, maxRows)
	case p["end2end"] == "True":
		e.layouts = []Layout{YOLOFiltered}
	case p["head"] != "" && p["end2end"] != "":
		e.layouts = []Layout{YOLO}
	case p["end2end"] != "":
		e.layouts = append([]Layout{YOLO}, rtDETRLayouts(p["version"])...)
	default:
		e.layouts = []Layout{YOLO, YOLOFiltered, rtDETRScores}
	}
	return post, maxRows, nil
}

// rtDETRLayouts returns the layouts that an RT-DETR of the given version may have. With two classes, their shapes are
// equal.
func rtDETRLayouts(version string) []Layout {
	const lastWithScores = 46
	patch, err := strconv.Atoi(strings.TrimPrefix(version, "8.4."))
	switch {
	case err != nil:
		return []Layout{RTDETR, rtDETRScores}
	case patch <= lastWithScores:
		return []Layout{rtDETRScores}
	}
	return []Layout{RTDETR}
}

var tupleAsList = strings.NewReplacer("(", "[", ")", "]")

// earlyTask returns the task of an export that states none. Those exporters wrote only three kinds of model.
func earlyTask(outputs []oip.TensorMetadata) string {
	switch {
	case len(outputs) == 2:
		return "segment"
	case len(outputs) > 0 && len(outputs[0].Shape) == 2:
		return Classify
	}
	return "detect"
}

// check returns an error if the settings contradict the export. e may be nil.
func (e *export) check(s *PhotoSettings) error {
	switch {
	case e == nil:
	case e.classes > 0 && len(s.Labels) != e.classes:
		return fmt.Errorf("the model has %d classes, got %d labels", e.classes, len(s.Labels))
	case e.task != "" && s.Task != e.task && s.Output == "":
		return fmt.Errorf("the model was exported for the task %s, not %s: omit --task, or set --output too", e.task, s.Task)
	}
	return nil
}

// extra returns the number of values that the export has after each box: its keypoints, or the weights of its mask.
func (e *export) extra(outputs []oip.TensorMetadata) int {
	if len(e.keypoints) == 2 {
		return e.keypoints[0] * e.keypoints[1]
	}
	if prototypes := findPrototypes(outputs); prototypes != nil {
		return int(max(0, prototypes.Shape[1]))
	}
	return 0
}
