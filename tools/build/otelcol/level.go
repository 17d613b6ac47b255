package main

import (
	"regexp"
	"strings"
)

// levels maps the level names of common logging libraries to ours.
var levels = map[string]string{
	"trace": "debug", "debug": "debug",
	"info": "info", "notice": "info",
	"warn": "warn", "warning": "warn",
	"err": "error", "error": "error", "critical": "error", "fatal": "error", "panic": "error", "alert": "error",
}

// letterLevels maps the one-letter levels of glog, Abseil, PyTorch and ONNX Runtime to ours.
var letterLevels = map[string]string{"V": "debug", "I": "info", "W": "warn", "E": "error", "F": "error"}

// maxHeadBytes limits the start of a line in which a level may appear. Later words belong to the message.
const maxHeadBytes = 100

var (
	// rankPrefix matches what torchrun and PyTorch put before the lines of a distributed job, such as "[rank0]: ".
	rankPrefix = regexp.MustCompile(`^(\[[a-z]+\d+\]: ?)+`)
	// color matches an escape sequence that sets a color.
	color = regexp.MustCompile("\x1b\\[[0-9;]*m")
	// letterLevel matches "E1226 09:14:03", "[E1226 09:14:03" and "2026-12-26 09:14:03.5 [E:onnxruntime:".
	letterLevel = regexp.MustCompile(`^(?:\[?([VIWEF])\d{3,4} \d\d:|[\d-]+ [\d:.]+ \[([VIWEF]):)`)
	// crash matches the first line of a Go panic, rxvision's reason for exiting, and both ends of a Python traceback.
	crash = regexp.MustCompile(`^(panic: |fatal error: |rxvision: |Traceback \(most|[\w.]*(Error|Exception)(: |$))`)
	// pythonWarning matches "train.py:12: UserWarning: ".
	pythonWarning = regexp.MustCompile(`^\S+:\d+: \w*Warning: `)
)

// textLevel returns the level of a line that has no fields, or "" if the line shows none.
func textLevel(line string) string {
	head := line[:min(len(line), maxHeadBytes)]
	if strings.Contains(head, "\x1b") {
		head = color.ReplaceAllLiteralString(head, "")
	}
	head = head[len(rankPrefix.FindString(head)):]
	if m := letterLevel.FindStringSubmatch(head); m != nil {
		return letterLevels[m[1]+m[2]]
	}
	switch {
	case crash.MatchString(head):
		return "error"
	case pythonWarning.MatchString(line): // the path may be long
		return "warn"
	case strings.HasPrefix(head, "  "): // quoted source code, or the continuation of another line
		return ""
	}
	isSeparator := func(r rune) bool { return strings.ContainsRune(" \t:[]()|", r) }
	for word := range strings.FieldsFuncSeq(head, isSeparator) {
		if word != strings.ToUpper(word) {
			continue
		}
		if level := levels[strings.ToLower(word)]; level != "" {
			return level
		}
	}
	return ""
}
