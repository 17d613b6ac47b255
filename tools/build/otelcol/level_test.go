package main

import (
	"strings"
	"testing"
)

func TestTextLevel(t *testing.T) {
	for want, lines := range map[string][]string{
		"error": {
			"ERROR:root:loss is NaN",
			"2026-12-26 09:14:03,518 - train - CRITICAL - loss is NaN",
			"2026-12-26T09:14:03.518Z [ERROR] agent: no route",
			"2026-12-26 09:14:03.518 UTC [12] FATAL:  role does not exist",
			"[ALERT]    (12) : backend 'models' has no server available!",
			"E1226 09:14:03.518000 12 api.py:869] failed",
			"[rank1]:[E105 09:14:03.518 ProcessGroupNCCL.cpp:616] timeout",
			"\x1b[1;31m2026-12-26 09:14:03.518 [E:onnxruntime:, executor.cc:516 Execute] failed\x1b[m",
			"Traceback (most recent call last):",
			"[default0]:[rank0]: torch.OutOfMemoryError: CUDA out of memory",
			"AssertionError",
			"panic: runtime error: index out of range",
			"rxvision: listen tcp 127.0.0.1:7646: bind: address already in use",
		},
		"warn": {
			"WARNING:root:the previous ERROR was harmless",
			"gpu-1:12:34 [0] transport.cc:50 NCCL WARN connection closed",
			"2026-12-26 09:14:03.518 | \x1b[33mWARNING \x1b[0m | train:step:7 - slow",
			"/" + strings.Repeat("lib/", 40) + "loader.py:12: UserWarning: few workers",
		},
		"info":  {"INFO:     Started server process [12]", "I1226 09:14:03.518 12 server.cc:7] ERROR count is 0"},
		"debug": {"[DEBUG] step 7"},
		"": {
			"", "validation error 0.03", "Error rate: 3%", "NO_ERROR", "MeanSquaredError 0.1", "\xff",
			`    logging.log(level, "text" if ok else ERROR)`,
			strings.Repeat("word ", 20) + "ERROR",
		},
	} {
		for _, line := range lines {
			if got := textLevel(line); got != want {
				t.Errorf("%q has the level %q, want %q", line, got, want)
			}
		}
	}
}
