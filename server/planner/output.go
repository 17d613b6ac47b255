package planner

import (
	"archive/tar"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/history"
	"github.com/rxvision/rxvision/server/registry"
)

const (
	pollInterval  = 500 * time.Millisecond
	retryInterval = 5 * time.Second
	// registerTimeout limits the attempts to register one output, for example while no node can check the model.
	registerTimeout = time.Hour
	maxOutputText   = 2000    // bytes
	maxOutputBytes  = 1 << 36 // of the files
)

// outputTo checks that the caller may add a version to a model, and returns the record of that. A printed job has none.
func (s *scope) outputTo(model string) (*cluster.JobOutput, error) {
	if s.purpose == ToPrint {
		return nil, cluster.ValidModelName(model)
	}
	output := &cluster.JobOutput{Model: model, Submitter: s.Submitter}
	if m := s.snap.Model(nil, model); m != nil {
		output.ModelIndex = m.CreateIndex
	}
	return output, s.needForModel(acl.ModelPush, model)
}

// jobWithOutput returns the ID of a job that has registered the same version, or will do so for the same submitter.
// It returns "" if there is none.
func jobWithOutput(snap *state.Snapshot, namespace string, want *cluster.JobOutput) string {
	if want == nil || want.Key == "" {
		return ""
	}
	for _, j := range snap.Jobs(nil, namespace, "") {
		if j.Output == nil || j.Output.Key != want.Key {
			continue
		}
		willRegister := j.Output.Pending() && !j.Stop && j.Output.Submitter == want.Submitter
		v := snap.ModelVersion(nil, want.Model, j.Output.Version)
		if hasRegistered := v != nil && v.Digest == j.Output.Digest; hasRegistered || willRegister {
			return j.ID
		}
	}
	return ""
}

// Registry is the part of the model registry that a Registrar uses.
type Registry interface {
	PushDir(
		ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, archive io.Reader,
		mayUseStep func(model string) bool,
	) (*cluster.ModelVersion, error)
	Receive(ctx context.Context, name, namespace string, size int64, body io.Reader) (digest string, err error)
	PushManifest(
		ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, source string,
		m cluster.ModelManifest,
	) (*cluster.ModelVersion, error)
}

// A Registrar registers the model versions that jobs produce, on behalf of their submitters.
type Registrar struct {
	Store    Store
	Trees    Trees
	Registry Registry
	IsLeader func() bool
	// Rights returns the present permissions of a submitter.
	Rights func(cluster.Submitter) (*acl.ACL, error)
	Logger *slog.Logger
	Panics *panics.Guard // may be nil
}

// Run registers outputs while this server is the leader, until ctx is done. It handles one job of each namespace at a
// time, so that a slow model delays only its own tenant.
func (r *Registrar) Run(ctx context.Context) error {
	var (
		wg     sync.WaitGroup
		busy   sync.Map // namespaces
		idleAt uint64   // the index of the jobs when none had a pending output
	)
	defer wg.Wait()
	for sleep.For(ctx, pollInterval) {
		snap := r.Store.State().Snapshot()
		index := snap.Index(nil, state.TableJobs)
		if !r.IsLeader() || index == idleAt {
			continue
		}

		idleAt = index
		for _, j := range snap.Jobs(nil, cluster.AllNamespaces, "") {
			if !j.Output.Pending() {
				continue
			}
			idleAt = 0
			if !history.HasEnded(snap, j) {
				continue
			}
			if _, isBusy := busy.LoadOrStore(j.Namespace, true); !isBusy {
				wg.Go(func() {
					defer busy.Delete(j.Namespace)
					if err := r.Panics.Try("outputs", j.Key(), func() error { return r.finish(ctx, j) }); err != nil {
						r.Logger.Debug("cannot record a job's output; retrying", "job", j.ID, "error", err)
					}
				})
			}
		}
	}
	return nil
}

// finish registers the output of a job that has ended, and records the version or the reason why there is none. A new
// leader may repeat it, because the same files give the same version.
func (r *Registrar) finish(ctx context.Context, j *cluster.Job) error {
	attempts, cancel := context.WithTimeout(registry.WithSubmitter(ctx, j.Submitter), registerTimeout)
	defer cancel()
	v, text, err := r.register(attempts, j)
	for isTemporary(err) && r.IsLeader() && sleep.For(attempts, retryInterval) {
		r.Logger.Warn("cannot register a job's model; retrying", "namespace", j.Namespace, "job", j.ID, "error", err)
		v, text, err = r.register(attempts, j)
	}
	if ctx.Err() != nil || !r.IsLeader() {
		return err
	}

	if err != nil {
		v, text = new(cluster.ModelVersion), err.Error()
	}
	_, err = r.Store.Apply(ctx, &state.FinishJobOutput{
		Namespace: j.Namespace, JobID: j.ID, JobIndex: j.CreateIndex,
		Version: v.Version, Digest: v.Digest, Text: errtext.ClipTo(text, maxOutputText),
	})
	return err
}

func isTemporary(err error) bool {
	codes := []cluster.Code{cluster.CodeUnavailable, cluster.CodeNoLeader, cluster.CodeInternal}
	return err != nil && slices.Contains(codes, cluster.CodeOf(err)) && !errors.Is(err, tree.ErrDamaged)
}

// A product is the model that a job has left, in Triton's layout.
type product struct {
	files       *tree.Contents
	added       map[string][]byte // further files, by path
	description string            // of the model
	origin      *cluster.ModelOrigin
	text        string // for cluster.JobOutput
}

// register makes one attempt to push a job's output.
func (r *Registrar) register(ctx context.Context, j *cluster.Job) (_ *cluster.ModelVersion, text string, _ error) {
	snap := r.Store.State().Snapshot()
	results, err := r.resultsOf(ctx, snap, j)
	if err != nil {
		return nil, "", err
	}
	owner, err := r.authorize(snap, j)
	if err != nil {
		return nil, "", fmt.Errorf("%w; `rxvision job download %s` gets the files", err, j.ID)
	}

	if req := requestOf(j).Package; req != nil {
		v, err := r.registerPackage(ctx, snap, j, req, results)
		return v, "", err
	}
	p, err := productOf(ctx, j, results)
	if err != nil {
		return nil, "", err
	}

	origin := cmp.Or(p.origin, &cluster.ModelOrigin{Namespace: j.Namespace, JobID: j.ID})
	noSteps := func(string) bool { return false }
	v, err := p.send(ctx, func(archive io.Reader) (*cluster.ModelVersion, error) {
		return r.Registry.PushDir(ctx, j.Output.Model, owner, p.description, origin, archive, noSteps)
	})
	return v, p.text, err
}

// A PushFunc registers the archive of a model directory.
type PushFunc func(archive io.Reader) (*cluster.ModelVersion, error)

// send streams the product to push. An error in reading its files takes precedence.
func (p *product) send(ctx context.Context, push PushFunc) (*cluster.ModelVersion, error) {
	archive, w := io.Pipe()
	written := make(chan error, 1)
	go func() {
		err := p.writeTar(ctx, w)
		w.CloseWithError(err)
		written <- err
	}()
	v, err := push(archive)
	archive.Close()

	if readErr := <-written; readErr != nil && !errors.Is(readErr, io.ErrClosedPipe) {
		err = readErr
	}
	return v, err
}

// resultsOf returns the files of a job, if it has succeeded as the planner wrote it.
func (r *Registrar) resultsOf(ctx context.Context, snap *state.Snapshot, j *cluster.Job) (*tree.Contents, error) {
	if now := snap.Job(nil, j.Key()); now == nil || now.JobModifyIndex != j.CreateIndex || now.Stop {
		return nil, invalid("its job was stopped or changed")
	}
	if run := history.Describe(snap, j); run == nil || run.Result != apitype.ResultSucceeded {
		return nil, invalid("its job has failed: see `rxvision job logs --namespace %s %s`", j.Namespace, j.ID)
	}
	key, stored, err := history.FinalFiles(snap, j)
	if err != nil {
		return nil, err
	}
	return r.Trees.Contents(ctx, key, stored)
}

// productOf returns the ONNX model among a job's files.
func productOf(ctx context.Context, j *cluster.Job, files *tree.Contents) (*product, error) {
	if req := requestOf(j); req.Convert != nil {
		return converted(j.Namespace, req.Convert, files)
	}
	return optimized(ctx, files)
}

// authorize checks that a job's submitter may still push to the model that it has named. It returns the model's owner.
func (r *Registrar) authorize(snap *state.Snapshot, j *cluster.Job) (owner string, _ error) {
	o := j.Output
	if o.Submitter == linkSubmitter {
		if l := snap.ModelLink(nil, o.Model); l == nil || l.Namespace != j.Namespace || snap.CheckModelLink(l) != nil {
			return "", invalid("model %q is no longer linked to MLflow", o.Model)
		}
		return j.Namespace, nil
	}
	rights, err := r.Rights(o.Submitter)
	if err != nil {
		return "", fmt.Errorf("the submitter's token is no longer valid: %w", err)
	}
	if !rights.Allow(acl.ModelPush, "", o.Model) || !rights.Allow(acl.SubmitJob, j.Namespace, "") {
		return "", cluster.Errorf(cluster.CodeForbidden, "Permission denied: the submitter no longer has both %s for "+
			"model %q and %s in namespace %q", acl.ModelPush, o.Model, acl.SubmitJob, j.Namespace)
	}

	m := cmp.Or(snap.Model(nil, o.Model), &cluster.Model{Namespace: j.Namespace})
	createdByTenant := o.ModelIndex == 0 && m.Namespace == j.Namespace
	isForeignCode := m.Owner() != j.Namespace && requestOf(j).Package != nil
	if isForeignCode || (m.CreateIndex != o.ModelIndex && !createdByTenant) {
		return "", invalid("model %q was deleted meanwhile, or another namespace has taken its name", o.Model)
	}
	return m.Namespace, nil
}

func (p *product) writeTar(ctx context.Context, w io.Writer) error {
	start := tar.NewWriter(w)
	for name, data := range p.added {
		if err := start.WriteHeader(&tar.Header{Name: name, Mode: 0o644, Size: int64(len(data))}); err != nil {
			return err
		}
		if _, err := start.Write(data); err != nil {
			return err
		}
	}
	if err := start.Flush(); err != nil {
		return err
	}
	return p.files.WriteTar(ctx, w, ".", maxOutputBytes)
}
