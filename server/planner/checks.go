package planner

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
)

// This file has the steps that several kinds of request share.

// needForModel returns an error unless the caller has a capability for a model.
func (c *Caller) needForModel(capability acl.Capability, model string) error {
	if err := cluster.ValidModelName(model); err != nil {
		return err
	}
	if !c.ACL.Allow(capability, "", model) {
		return cluster.Errorf(cluster.CodeForbidden, "Permission denied: this needs %s", c.ACL.Lack(capability, "", model))
	}
	return nil
}

// findVersion returns the ONNX model that NAME, NAME@ALIAS or NAME:VERSION stands for now.
func (s *scope) findVersion(ref string) (*cluster.Model, *cluster.ModelVersion, error) {
	name, which := apitype.SplitModel(ref)
	if err := s.needForModel(acl.ModelRead, name); err != nil {
		return nil, nil, err
	}
	m := s.snap.Model(nil, name)
	if m == nil {
		return nil, nil, cluster.Errorf(cluster.CodeNotFound, "model %q is not registered", name)
	}

	v, err := (&apitype.ModelInfo{Model: *m, Versions: s.snap.ModelVersions(nil, name)}).Find(which)
	if err == nil && v.Platform == cluster.PlatformFiles {
		err = invalid("version %d of model %q is no ONNX model, so a worker cannot run it: batch, evaluate, optimize "+
			"and require need an ONNX export. To score it, call its deployment from a script in `rxvision run`", v.Version, name)
	}
	return m, v, err
}

func versionRef(v *cluster.ModelVersion) string { return fmt.Sprintf("%s:%d", v.Model, v.Version) }

func randomName(prefix string) string {
	return fmt.Sprintf("%.80s-%s", prefix, strings.ToLower(rand.Text()[:8]))
}

var variableName = regexp.MustCompile(`^[A-Za-z_]\w*$`)

// userJob returns a job file with the options of a run or a batch prediction. The prefix starts the default name.
func (s *scope) userJob(o apitype.JobOptions, prefix string) (jobFile, error) {
	f := jobFile{
		Name: cmp.Or(o.Name, randomName(prefix)), Priority: o.Priority, TimeLimit: o.TimeLimit, Secrets: o.Secrets,
		Meta: map[string]string{cluster.MetaAfter: strings.Join(o.After, " ")},
	}
	for name := range o.Env {
		if !variableName.MatchString(name) {
			return f, invalid("--env %.80q: use letters, digits and underscores in the name", name)
		}
	}
	if strings.Contains(f.Name, "/") {
		return f, invalid("--name %.128q: use a name without a slash", f.Name)
	}

	// The job must not replace another one, or continue the files of an earlier one.
	key := cluster.JobKey{Namespace: s.Namespace, ID: f.Name}
	taken := s.snap.Job(nil, key) != nil || slices.ContainsFunc(s.snap.JobCheckpointSets(key),
		func(set *cluster.CheckpointSet) bool { return len(set.Stored) > 0 })
	if taken && s.purpose != ToPrint {
		return f, cluster.Errorf(cluster.CodeConflict,
			"job %q or its files exist: choose another name, and add --resume %[1]s to continue it; to delete it "+
				"instead, run `rxvision job stop --purge %[1]s` and `rxvision checkpoint delete --all %[1]s`", f.Name)
	}
	return f, s.checkSecrets(o.Secrets)
}

// checkSecrets reports a missing variable, if the caller may know that.
func (s *scope) checkSecrets(paths []string) error {
	const maxSecrets = 16
	if len(paths) > maxSecrets {
		return invalid("--secrets is given %d times: use at most %d variables", len(paths), maxSecrets)
	}
	for _, path := range paths {
		if s.ACL.Allow(acl.VariablesRead, s.Namespace, path) && s.snap.Variable(nil, s.Namespace, path) == nil {
			return invalid("--secrets: namespace %q has no variable %.128q: see `rxvision secret set`", s.Namespace, path)
		}
	}
	return nil
}

// checkSize refuses a request whose groups, each of about the given bytes, would make the job too large to parse.
func checkSize(groups, bytes int) error {
	const maxJobBytes = 1 << 20 // the limit of the parser
	if groups*bytes > maxJobBytes {
		return invalid("the job would exceed %d MiB: put long arguments and variables into a file", maxJobBytes>>20)
	}
	return nil
}

// dataList returns the value of cluster.MetaData. In a check, it leaves out the folders that have yet to be uploaded.
func (s *scope) dataList(sources ...cluster.DataSource) (string, error) {
	var entries, names []string
	for _, d := range sources {
		location, _, _ := strings.Cut(d.Source, "#")
		switch err := cluster.CheckFolderPath(d.Name, names); {
		case err != nil:
			return "", invalid("--data PATH=SOURCE: %v", err)
		case len(names) == cluster.MaxDataSources:
			return "", invalid("--data: there are more than %d sources", cluster.MaxDataSources)
		case strings.ContainsFunc(d.Source, unicode.IsSpace):
			return "", invalid("the location of %s has a space: write it as %%20", d.Name)
		case location != "":
			entries = append(entries, d.Name+"="+d.Source)
		case s.purpose != ToCheck:
			return "", invalid("the location of %s is empty: upload the folder first", d.Name)
		}
		names = append(names, d.Name)
	}
	return strings.Join(entries, " "), nil
}

// checkDataPaths refuses job/RUN/PATH if the run has no such path. It leaves the check to the node if the files are yet
// to be written, or if their list cannot be read quickly.
func (s *scope) checkDataPaths(ctx context.Context, job *cluster.Job) error {
	const patience = 3 * time.Second // the caller holds one of a few slots
	workspace := job.TaskGroups[0].Workspace
	if workspace == nil || job.After != nil || s.planner.Trees == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()

	for _, d := range workspace.Data {
		key, stored, err := s.snap.Input(s.Namespace, d.Location())
		if err != nil || d.Path == "" {
			continue
		}
		if files, err := s.planner.Trees.Contents(ctx, key, stored); err == nil && !files.Select(d.Path) {
			return invalid("%s has no folder or file %.200q: check the path with `rxvision job download`",
				d.Location(), d.Path)
		}
	}
	return nil
}

// tornInputs returns a warning for each run whose last files a job does not get, because they may be half written.
func (s *scope) tornInputs(job *cluster.Job) (warnings []string) {
	for _, ref := range job.TaskGroups[0].Workspace.Inputs() {
		key, used, err := s.snap.Input(s.Namespace, ref)
		if err != nil || strings.Contains(ref, "@"+used.ID()) {
			continue
		}
		stored := s.snap.CheckpointSet(key).Stored
		if last := stored[len(stored)-1]; last.Kind == cluster.KindFailed {
			warnings = append(warnings, fmt.Sprintf("%s ended right after a write, so an earlier state of its files is "+
				"used. For the last one, which may be half written, name %[1]s@%s", key.JobID, last.ID()))
		}
	}
	return warnings
}
