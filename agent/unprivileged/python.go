package unprivileged

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/agent/unprivileged/pyproject"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// maxDocumentBytes limits the descriptions of a project that the agent has to hold.
const maxDocumentBytes = 4 << 20

// A project is the code in a workDir.
type project struct {
	*workDir
	files  codeList
	copied *pyproject.Copy // for the current step
}

// A codeList tracks which files of a workDir are code; see checkpoint.Writer.
type codeList interface {
	CodeFiles() []string
	ChangeCode(names []string, change func(names []string) error) error
}

func offerProject(w *workDir, files codeList) {
	p := &project{workDir: w, files: files}
	offer(w, helper.ReadProject, func(r cluster.PythonRequest) (helper.Attached, error) {
		return document(p.code().Read(r))
	})
	offer(w, helper.CopyProject, p.copy)
	offer(w, helper.InspectCopy, p.inspect)
	offer(w, helper.DigestInputs, func(in helper.Attached) (string, error) {
		return p.code().DigestInputs(pyproject.SplitPaths(in.Data)), nil
	})
	offer(w, helper.ReadReport, func(in helper.Attached) (helper.Attached, error) {
		defer in.Close()
		return document(pyproject.ReadReport(taskfs.FromFile(in.Files[0])))
	})
	offer(w, helper.AddBuilt, p.addBuilt)
	offer(w, helper.ReadTorch, func(in helper.SitePackages) (helper.Torch, error) {
		defer in.Close()
		return pyproject.ReadTorch(taskfs.FromFile(in.Files[0]), in.Path), nil
	})
}

// errNoCopy means that an earlier helper has made the copy.
var errNoCopy = errors.New("the process that reads the project was restarted during the installation")

// offer handles a method under the directory's lock. Its errors are permanent, unless the node has caused them.
func offer[In, Out any](w *workDir, m helper.Method[In, Out], handle func(In) (Out, error)) {
	m.Handle(w.agent.Conn, func(_ context.Context, in In) (Out, error) {
		w.mu.Lock()
		defer w.mu.Unlock()
		out, err := handle(in)
		if err == nil || proc.IsHostFault(err) || errors.Is(err, errNoCopy) {
			return out, err
		}
		return out, permanent(err)
	})
}

// document attaches a result as JSON, because it may be too large for the head of a message.
func document[T any](result T, err error) (helper.Attached, error) {
	if err != nil {
		return helper.Attached{}, err
	}
	text, err := json.Marshal(result)
	if len(text) > maxDocumentBytes {
		return helper.Attached{}, fmt.Errorf("the list of packages has more than %d MiB", maxDocumentBytes>>20)
	}
	return helper.Attached{Data: text}, err
}

func (p *project) code() pyproject.Code {
	return pyproject.Code{Dir: p.dir, Files: p.files.CodeFiles()}
}

func (p *project) copy(in helper.ProjectDir) (_ helper.None, err error) {
	defer in.Close()
	p.copied.Stop() // its step may have failed
	p.copied, err = p.code().Copy(taskfs.FromFile(in.Files[0]), in.UID, in.GID)
	return helper.None{}, err
}

func (p *project) inspect(in helper.Attached) (helper.Attached, error) {
	defer in.Close()
	if p.copied == nil {
		return helper.Attached{}, errNoCopy
	}
	dir := taskfs.FromFile(in.Files[0])
	inputs := p.copied.Inputs(dir)
	return helper.Attached{Data: []byte(strings.Join(inputs, "\x00"))}, p.copied.Prune(dir)
}

func (p *project) addBuilt(in helper.ProjectDir) (helper.None, error) {
	defer in.Close()
	built := taskfs.FromFile(in.Files[0])
	removed, err := pyproject.ListRemoved(built)
	if err != nil {
		return helper.None{}, err
	}
	err = p.files.ChangeCode(removed, func(names []string) error { return pyproject.RemoveFiles(p.dir, names) })
	if err != nil {
		return helper.None{}, err
	}

	files, err := pyproject.ListBuilt(built)
	if err != nil {
		return helper.None{}, err
	}
	return helper.None{}, p.files.ChangeCode(files, func(files []string) error {
		return pyproject.CopyFiles(built, p.dir, files, in.UID, in.GID)
	})
}
