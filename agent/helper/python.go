package helper

import "github.com/rxvision/rxvision/cluster"

// The methods for installing the Python project in a checkpoint directory. They need Restore or CopyModel. An error
// with cluster.CodeInvalid is permanent.
const (
	// ReadProject returns a Project as JSON.
	ReadProject Method[cluster.PythonRequest, Attached] = "read-project"
	// CopyProject copies the code to the attached directory, for one step.
	CopyProject Method[ProjectDir, None] = "copy-project"
	// InspectCopy returns the inputs of that step: the paths that it has used, separated by zero bytes. It then
	// removes all files from the attached copy that the step has not written.
	InspectCopy Method[Attached, Attached] = "inspect-copy"
	// DigestInputs returns a text that changes with those inputs.
	DigestInputs Method[Attached, string] = "digest-inputs"
	// ReadReport returns the Report that a step has left in the attached directory, as JSON.
	ReadReport Method[Attached, Attached] = "read-report"
	// AddBuilt copies what InspectCopy has left in the attached directory to the code. Those files are not stored.
	AddBuilt Method[ProjectDir, None] = "add-built"
	// ReadTorch describes PyTorch in an environment.
	ReadTorch Method[SitePackages, Torch] = "read-torch"
)

// CopyModel fills a working directory with the files of a model.
const CopyModel Method[ModelCopy, None] = "copy-model"

// A ModelCopy has the model's directory and the working directory attached, and the files' paths, which zero bytes
// separate.
type ModelCopy struct {
	UID, GID int    // -1 means the helper's
	Seen     string // where the task sees the model's directory
	Command  string // is copied even if it is large
	Attached
}

// Names of the files in cluster.NotesDir with the versions of a run's packages.
const (
	PinsNote  = "requirements.txt"
	CondaNote = "conda.txt"
)

// A ProjectDir is an attached directory, with the owner of the files to create.
type ProjectDir struct {
	UID, GID int // -1 means the helper's
	Attached
}

// A Project holds what must be known about a task's code before any of it runs.
type Project struct {
	Digest    string // changes with the file of requirements, and with the names of all files
	HasPython bool   // some file is a Python module
	Python    string // the versions that it accepts, such as "==3.10.*"; "" means any

	Own               Own
	ListsDependencies bool     // the file is a pyproject.toml that states them
	Groups            []string // of dependencies, which Poetry installs by default

	Conda *Conda
	Pip   []string // the lines of a conda environment's section for pip

	Pins []string // the versions that an earlier attempt or run has noted
}

// Own states whether the project itself is installed. It is "" if the project is no package.
type Own string

// The values of Own. They differ in what happens if the project cannot be installed.
const (
	OwnRequired   Own = "required"   // the task fails
	OwnOptional   Own = "optional"   // the task gets a warning, because its requirements do not name the project
	OwnUndeclared Own = "undeclared" // nothing, because the project names no build tool
)

// Conda holds the part of an environment.yml that micromamba installs.
type Conda struct {
	Channels  []string
	Specs     []string // such as "numpy>=2" or "pytorch::pytorch"
	Variables map[string]string
	Header    string            // the first line of a CondaNote that belongs to these settings
	Pins      []string          // from such a note, or from a lock
	Digests   map[string]string // from a lock: the SHA-256 of each of Pins
}

// A Report is the result of a step in package pyenv.
type Report struct {
	// The step "base" describes Python.
	Version, ABI string
	Site         string            // the relative path of site-packages
	Installed    map[string]string // versions, by package
	Conda        []string          // packages, as NAME=VERSION=BUILD
	CondaDigests map[string]string // the SHA-256 of each of those
	Variables    map[string]string // that the activation of those sets

	// The steps "resolve" and "build" describe the project.
	Plan     Plan
	Packages []Package
}

// A Plan holds the choices with which a project could be resolved or built.
type Plan struct {
	Own       bool // the project itself is installed
	OwnFailed bool // it is not, and the user must be told
	Overrides bool // the further requirements replace those of the project
}

// A Package is one resolved requirement.
type Package struct {
	Name, Version string
	// Key identifies its wheels. It is "" if installing the package needs a build, or the project's files.
	Key         string
	Bytes       int64  // of its largest wheel, or 0
	Pin         string // its line in a file of constraints; "" for a local package
	Requirement string // a line that gets the same files from the operator's index, or ""
	Lock        string // its entry in a pylock.toml; "" if only its name and version on the operator's index are known
}

// SitePackages names that folder in an attached environment.
type SitePackages struct {
	Path string
	Attached
}

// Torch describes a build of PyTorch.
type Torch struct {
	Version string // "" if it is not installed, or does not state its CUDA version
	CUDA    string // such as "13.0"; "" for a build without CUDA
}
