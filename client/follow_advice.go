package client

import (
	"fmt"
	"regexp"
	"slices"

	nomad "github.com/hashicorp/nomad/api"
)

// tailBytes is how much of the end of each log is searched for the reason of a failure.
const tailBytes = 32 << 10

// A tail is a writer that keeps the last tailBytes.
type tail []byte

func (t *tail) Write(p []byte) (int, error) {
	*t = append(*t, p[max(0, len(p)-tailBytes):]...)
	*t = (*t)[max(0, len(*t)-tailBytes):]
	return len(p), nil
}

// Errors of other programs. A task controls the names in them, so those are short and plain.
var (
	// Without these prefixes, the text is often a warning about an optional library.
	missingLibrary = regexp.MustCompile(`(?:ImportError|OSError|error while loading shared libraries): ` +
		`(lib[\w.+-]{1,60}): cannot open shared object file: No such file`)
	missingHeader  = regexp.MustCompile(`fatal error: '?([\w./+-]{1,60}\.h)(?:: No such file|' file not found)`)
	missingProgram = regexp.MustCompile(`(?:command|execute) '` + buildProgram + `'(?: failed)?: No such file|` +
		`No such file or directory: '` + buildProgram + `'|: ` + buildProgram + `: (?:command )?not found|` +
		`Failed to find C compiler|No CMAKE_C(?:XX)?_COMPILER could be found`)
	missingGit   = regexp.MustCompile(`Git executable not found|Bad git executable|Cannot find command 'git'`)
	killedWorker = regexp.MustCompile(`DataLoader worker \(pid \d+\) is killed by signal: Killed`)

	// wheelLibrary matches libraries that come with Python packages.
	wheelLibrary = regexp.MustCompile(`^lib(torch|c10|cudart|cudnn|cublas|cufft|curand|cusolver|cusparse|nccl|nvrtc)`)
)

const buildProgram = `(?:\w+-linux-gnu-)?(?:gcc|g\+\+|cc|c\+\+|make)`

// debianPackages maps the files that projects often miss to their packages.
var debianPackages = map[string]string{
	"Python.h":            "python3-dev",
	"libGL.so.1":          "libgl1",
	"libglib-2.0.so.0":    "libglib2.0-0",
	"libgthread-2.0.so.0": "libglib2.0-0",
	"libgomp.so.1":        "libgomp1",
	"libSM.so.6":          "libsm6",
	"libxcb.so.1":         "libxcb1",
	"libXext.so.6":        "libxext6",
	"libXrender.so.1":     "libxrender1",
}

// An adviser tells the user what to do about the failure of a task.
type adviser struct {
	memoryMiB int // the limit, or 0 if it is not known
	hasImage  bool
}

func newAdviser(job *nomad.Job, alloc *AllocationStub, task string) (a adviser) {
	g := job.LookupTaskGroup(alloc.TaskGroup)
	if g == nil {
		return a
	}
	i := slices.IndexFunc(g.Tasks, func(t *nomad.Task) bool { return t.Name == task })
	if i < 0 {
		return a
	}
	a.hasImage = g.Tasks[i].Config["image"] != nil

	r := g.Tasks[i].Resources
	hasMemory := r != nil && r.MemoryMB != nil
	if !hasMemory || alloc.JobVersion != *job.Version {
		return a
	}
	if r.MemoryMaxMB == nil || *r.MemoryMaxMB == 0 { // otherwise the scheduler's settings decide which one applies
		a.memoryMiB = *r.MemoryMB
	}
	return a
}

// outOfMemory returns the advice for a task that has exceeded its limit.
func (a adviser) outOfMemory() string { return "it needs more memory: " + a.raiseMemory() }

func (a adviser) raiseMemory() string {
	limit := "its limit"
	if a.memoryMiB > 0 {
		limit = fmt.Sprintf("its limit of %d MiB", a.memoryMiB)
	}
	return "raise " + limit + " with --memory, or in the job file"
}

// fromOutput returns the advice for the last output of a failed task, or "" if that holds no known error.
func (a adviser) fromOutput(output string) string {
	library, header := lastName(missingLibrary, output), lastName(missingHeader, output)
	switch {
	case killedWorker.MatchString(output):
		return "a DataLoader worker was killed, as happens when a task lacks memory: use fewer workers, or " + a.raiseMemory()
	case library == "libcuda.so.1", library == "libnvidia-ml.so.1":
		return library + " belongs to NVIDIA's driver: ask for a GPU with --gpus, or use a package for CPUs"
	case wheelLibrary.MatchString(library):
		return library + " was not found: use packages that were built for the same versions of PyTorch and CUDA"
	case library != "":
		return a.install("the library "+library, debianPackages[library])
	case header != "":
		return a.install("the header "+header, debianPackages[header])
	case missingProgram.MatchString(output):
		return a.install("a compiler or make", "build-essential")
	case missingGit.MatchString(output):
		return a.install("Git", "git")
	}
	return ""
}

// lastName returns the first group of a pattern's last match, or "".
func lastName(pattern *regexp.Regexp, text string) string {
	matches := pattern.FindAllStringSubmatch(text, -1)
	if matches == nil {
		return ""
	}
	return matches[len(matches)-1][1]
}

func (a adviser) install(what, debianPackage string) string {
	how := ""
	if debianPackage != "" {
		how = " (Debian and Ubuntu: apt-get install " + debianPackage + ")"
	}
	if a.hasImage {
		return what + " is missing: add it to the image" + how
	}
	return what + " is missing: have it installed on the nodes" + how + ", or use an --image that has it"
}
