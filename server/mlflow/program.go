package mlflow

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/inference/engine"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
)

// This file imports the models that MLflow's own server runs. Such a model is code.

// pushProgram returns the version that a job has made of s.remote. A new request starts that job. While it runs, the
// error is no refusal, so the request is repeated.
func (s *aliasSync) pushProgram(
	ctx context.Context, root string, origin *cluster.ModelOrigin,
) (*cluster.ModelVersion, error) {
	key := fmt.Sprintf("link-%x", sha256.Sum256(fmt.Append(nil, s.link.CreateIndex, s.remote.id())))
	snap := s.cfg.Store.State().Snapshot()
	var job *cluster.Job
	for _, j := range snap.Jobs(nil, s.link.Namespace, "") {
		if j.Output != nil && j.Output.Key == key && (job == nil || j.CreateIndex > job.CreateIndex) {
			job = j
		}
	}

	last := s.link.Aliases[s.alias]
	if job != nil {
		switch v := snap.VersionByDigest(s.link.Model, job.Output.Digest); {
		case v != nil:
			return v, nil
		case job.Output.Pending():
			return nil, s.awaitPackages(ctx, job.ID, last)
		case last.Awaited() == s.remote.Version:
			return nil, refusef("its packages were not installed: %s", job.Output.Text)
		}
	}

	req, err := s.upload(ctx, root)
	if err != nil {
		return nil, err
	}
	if origin != nil {
		req.JobID, req.AllocID = origin.JobID, origin.AllocID
	}
	id, err := s.cfg.Package(ctx, s.link.Namespace, key, req)
	if err != nil {
		return nil, refusalOf(err)
	}
	return nil, s.awaitPackages(ctx, id, last)
}

// awaitPackages records that the request waits for a job, and returns that as an error.
func (s *aliasSync) awaitPackages(ctx context.Context, job string, last cluster.LinkedAlias) error {
	waiting := fmt.Errorf("job %s installs the packages of MLflow's version %s", job, s.remote.Version)
	if last.Awaited() == s.remote.Version {
		return waiting
	}
	s.tag(ctx, s.remote.Version, tagResult, "waiting: "+waiting.Error())
	last.Waiting = s.remote.Version
	last.Problem = waiting.Error()
	return cmp.Or(s.save(ctx, new(state.PutModelLink), last), waiting)
}

// upload copies the files of s.remote to the registry, and returns the request that makes a version of them.
func (s *aliasSync) upload(ctx context.Context, root string) (*apitype.PackageRequest, error) {
	files, err := s.list(ctx, root, nil)
	if err != nil {
		return nil, err
	}
	var source engine.Source
	sizes := map[string]int64{}
	for _, f := range files {
		source.Files = append(source.Files, cluster.ModelFile{Path: f.Path, Size: f.Size})
		sizes[f.Path] = f.Size
	}
	var outage error
	source.Read = func(ctx context.Context, name string, read func(io.Reader) error) error {
		write := func(ctx context.Context, w io.Writer) error {
			return s.download(ctx, w, root, remoteFile{Path: name, Size: sizes[name]})
		}
		readErr, writeErr := s.stream(ctx, write, read)
		outage = cmp.Or(outage, writeErr)
		return readErr
	}

	plan, err := engine.Choose(ctx, source, engine.Options{Engine: engine.MLflow})
	if err != nil {
		return nil, cmp.Or[error](outage, refusal{err})
	}
	if _, isAdded := plan.Added[plan.Program.Packages.File]; !isAdded {
		return nil, refusef("its requirements name files of its own: download it, and use `rxvision model deploy`")
	}

	req := &apitype.PackageRequest{Model: s.link.Model, Program: plan.Program, Added: plan.Added}
	for _, name := range plan.Files {
		f := cluster.ModelFile{Path: name, Size: sizes[name]}
		err := source.Read(ctx, name, func(body io.Reader) (err error) {
			f.Digest, err = s.cfg.Registry.Receive(ctx, s.link.Model, s.link.Namespace, f.Size, body)
			return err
		})
		if err != nil {
			return nil, cmp.Or(outage, refusalOf(err))
		}
		req.Files = append(req.Files, f)
	}
	return req, nil
}

// checkCode returns an error if a caller who may not run code would point a linked alias at a version that is code.
func (b *Bridge) checkCode(r Request, snap *state.Snapshot, name string, version any) error {
	if r.Caller.may(acl.SubmitJob, r.Namespace) {
		return nil
	}
	for _, l := range linksTo(snap, r.Namespace, name) {
		s := aliasSync{Bridge: b, link: l}
		isCode, err := s.isCode(r.Context(), fmt.Sprint(version))
		if err != nil {
			return err
		}
		if isCode {
			return denied("a model without the flavor onnx is code, so moving an alias to it needs %s in namespace %.128q",
				acl.SubmitJob, r.Namespace)
		}
	}
	return nil
}

// isCode reports whether one of MLflow's versions would be served by MLflow's server. Only those who may run code can
// change its files afterward.
func (s *aliasSync) isCode(ctx context.Context, version string) (_ bool, err error) {
	s.remote, err = s.readVersion(ctx, "model-versions/get", object{"name": s.link.Name, "version": version})
	if hasCode(err, codeMissing, codeInvalid) || (err == nil && s.remote == nil) {
		return false, cluster.Errorf(cluster.CodeNotFound, "the registered model has no version %.40q", version)
	}
	if err != nil {
		return false, err
	}
	if v := s.imported(); v != nil {
		return v.Program() != nil, nil
	}

	_, _, _, err = s.readManifest(ctx)
	if errors.Is(err, modeldir.ErrOtherFlavor) {
		return true, nil
	}
	if errors.As(err, new(refusal)) { // it will not be served
		return false, nil
	}
	return false, err
}

// imported returns the version that has the files of s.remote, or nil.
func (s *aliasSync) imported() *cluster.ModelVersion {
	isRemote := func(known *cluster.MLflowImport) bool {
		return known.Namespace == s.link.Namespace && known.Name == s.link.Name && known.From == s.remote.id()
	}
	for _, v := range s.cfg.Store.State().Snapshot().ModelVersions(nil, s.link.Model) {
		if slices.ContainsFunc(v.MLflow, isRemote) {
			return v
		}
	}
	return nil
}
