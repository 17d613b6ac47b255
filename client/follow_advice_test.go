package client

import (
	"fmt"
	"strings"
	"testing"

	nomad "github.com/hashicorp/nomad/api"
)

func TestAdviceFromOutput(t *testing.T) {
	const absent = ": No such file or directory"
	const unloadable = ": cannot open shared object file" + absent
	for _, tc := range []struct{ output, want string }{
		{"ImportError: libGL.so.1" + unloadable, "nodes (Debian and Ubuntu: apt-get install libgl1)"},
		{"a: error while loading shared libraries: libx.so.2" + unloadable, "libx.so.2 is missing"},
		{"OSError: libcuda.so.1" + unloadable, "--gpus"},
		{"ImportError: libcudart.so.11.0" + unloadable, "versions of PyTorch and CUDA"},
		{"a.c:1:10: fatal error: Python.h" + absent, "python3-dev"},
		{"error: command 'x86_64-linux-gnu-gcc' failed" + absent, "build-essential"},
		{"error: [Errno 2] No such file or directory: 'g++'", "build-essential"},
		{"sh: 1: make: not found", "build-essential"},
		{"ImportError: Bad git executable.", "install git"},
		{"RuntimeError: DataLoader worker (pid 7) is killed by signal: Killed.", "64 MiB with --memory"},

		{"Could not load dynamic library; dlerror: libcudart.so.11.0" + unloadable, ""},
		{"OSError: ./libown.so" + unloadable, ""},
		{"ImportError: lib$(reboot).so" + unloadable, ""},
		{"error: command 'gcc' failed with exit code 1", ""},
	} {
		t.Run(tc.output, func(t *testing.T) {
			got := adviser{memoryMiB: 64}.fromOutput(tc.output)
			if !strings.Contains(got, tc.want) || (got == "") != (tc.want == "") {
				t.Errorf("got %q, want %q", got, tc.want)
			}
		})
	}
}

func TestAdviceNamesTheMemoryLimit(t *testing.T) {
	task := &nomad.Task{Name: "t", Resources: &nomad.Resources{MemoryMB: new(64)}}
	job := &nomad.Job{Version: new(uint64), TaskGroups: []*nomad.TaskGroup{nomad.NewTaskGroup("", 1).AddTask(task)}}
	for _, kind := range []string{nomad.TaskTerminated, nomad.TaskSetupFailure} {
		followed := followedTask{adviser: newAdviser(job, new(AllocationStub), "t")}
		kill := &nomad.TaskEvent{Type: kind, ExitCode: 137, Details: map[string]string{"oom_killed": "true"}}
		_, last := followed.notices([]*nomad.TaskEvent{kill}, "")
		if want := "64 MiB with --memory"; !strings.Contains(fmt.Sprint(last), want) {
			t.Errorf("%s: got %q, want %q", kind, last, want)
		}
	}
}

func TestTailKeepsTheEnd(t *testing.T) {
	var end tail
	fmt.Fprint(&end, strings.Repeat("a", 2*tailBytes))
	fmt.Fprint(&end, "b")
	if string(end) != strings.Repeat("a", tailBytes-1)+"b" {
		t.Errorf("got %d bytes, want the last %d", len(end), tailBytes)
	}
}
