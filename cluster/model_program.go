package cluster

import (
	"cmp"
	"slices"
)

// A ModelProgram is the server that a version brings with its files. Such a version is code: it runs in the tasks that
// have the key MetaModelProgram, with their rights.
type ModelProgram struct {
	Engine string // a name from package engine
	Image  string `json:",omitempty"` // of a container that has the server; Packages is then empty

	// Command starts the server, in a writable directory with the version's files. It and the values of Env can hold
	// these placeholders:
	//
	//	{host}, {port}  where the server must listen
	//	{name}          the name under which it must serve the model
	//	{dir}           the absolute path of the files, read-only
	//	{slots}         the requests that it gets at once, or 0
	//	{threads}       the CPUs that the task can expect
	//	{gpus}          the number of its GPUs
	//	{gpu_share}     the part of a GPU's memory that it may fill, such as 0.45; it leaves a tenth of the share for CUDA
	Command []string
	Env     map[string]string `json:",omitempty"`
	// Packages describes the environment. In a registered version, its File pins each package by hash.
	Packages PythonRequest `json:",omitzero"`

	Protocol string
	Name     string        `json:",omitempty"` // the server's own name for the model; default: the registry's
	Health   string        `json:",omitempty"` // see ModelServer; default: /health, which the server may lack
	Paths    string        `json:",omitempty"` // see MetaModelPaths
	Slots    int           `json:",omitempty"`
	Trial    *TrialRequest `json:",omitempty"`

	MemoryMiB    int // the default for a replica
	GPUMemoryMiB int `json:",omitempty"` // on all its GPUs together; 0 unless the engine's packages are for GPUs
}

// A TrialRequest is a POST request that a server must answer with success before it gets any other.
type TrialRequest struct {
	Path, ContentType string
	Body              []byte // {name} stands for the server's name of the model, if the protocol is ProtocolOpenAI
}

// MaxProgram limits a ModelProgram as JSON, in bytes.
const MaxProgram = 64 << 10

// Names in NotesDir of the files that pin a version's packages. See MetaPythonLock.
const (
	LockNote        = "pylock.rxvision.toml"
	CondaLockNote   = "environment.rxvision.yml" // instead of LockNote, if there are conda packages
	LockRequestNote = "lock.json"                // the PythonRequest that installs one of those
)

// Program returns the version's own server, or nil.
func (v *ModelVersion) Program() *ModelProgram {
	if v == nil || v.Manifest == nil {
		return nil
	}
	return v.Manifest.Program
}

// RunsProgram reports whether the task's command and packages are those of its model's version.
func (t *Task) RunsProgram() bool {
	return t != nil && t.Server != nil && t.Meta[MetaModelProgram] == "true"
}

// ProgramTask returns the task for which RunsProgram holds, or nil. The receiver may be nil.
func (g *TaskGroup) ProgramTask() *Task {
	if g == nil {
		return nil
	}
	if i := slices.IndexFunc(g.Tasks, (*Task).RunsProgram); i >= 0 {
		return g.Tasks[i]
	}
	return nil
}

// CheckLoadable returns an error unless the task can serve a version of its model.
func (t *Task) CheckLoadable(v *ModelVersion) error {
	p := v.Program()
	isContainer := t.Driver == "docker" || t.Driver == "podman"
	var problem string
	switch {
	case v.Platform == PlatformFiles && !t.MountsModel():
		problem = "is a folder of weights, which the onnx driver cannot load: push an ONNX export, or run a server such as " +
			"llama.cpp or vLLM in a task of another driver"
	case !t.RunsProgram():
		return nil
	case p == nil:
		problem = "brings no server, which " + MetaModelProgram + " needs: give its path to `rxvision model deploy`"
	case p.Image != "" && !isContainer:
		problem = "runs in a container image, which needs the driver docker or podman"
	case p.Image == "" && isContainer:
		problem = "has no container image, so it needs the driver exec"
	case p.GPUMemoryMiB > 0 && t.GPUs() == 0:
		problem = "needs a GPU, and the task has none"
	default:
		return nil
	}
	return Errorf(CodeInvalid, "version %d of model %q %s", v.Version, v.Model, problem)
}

// Pin pins the task's model to v. A task that runs the version's program also gets its settings.
func (t *Task) Pin(v *ModelVersion) {
	t.Model.Pin(v)
	p := v.Program()
	if !t.RunsProgram() || p == nil {
		return
	}
	s := t.Server
	s.Program = Clone(p)
	s.Protocol = p.Protocol
	s.Slots = p.Slots
	s.Name = cmp.Or(p.Name, v.Model)
	s.Health = cmp.Or(p.Health, "/health")
}

// Engine returns the name of the engine that a task with its own server runs, or "" if that is unknown.
func (t *Task) Engine() string {
	if t.Server != nil && t.Server.Program != nil {
		return t.Server.Program.Engine
	}
	return t.Meta[MetaModelEngine]
}

// ServicePaths returns what callers may reach in a task's plain HTTP service; see MetaModelPaths.
func (t *Task) ServicePaths() string {
	if t.Server != nil && t.Server.Program != nil {
		return t.Server.Program.Paths
	}
	return t.Meta[MetaModelPaths]
}

// usesPrograms reports whether the group runs a version's program, or pins the packages for one.
func (g *TaskGroup) usesPrograms() bool { return g.ProgramTask() != nil || g.LocksPython() }

// LocksPython reports whether the group has the key MetaPythonLock. The receiver may be nil.
func (g *TaskGroup) LocksPython() bool { return g != nil && g.Meta[MetaPythonLock] == "true" }
