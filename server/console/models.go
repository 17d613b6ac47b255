package console

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// ModelRow summarizes a model.
type ModelRow struct {
	Name, Namespace, Description string
	Title                        string // Org/Name for the name Org--Name, and otherwise the name
	State                        string // "serving" or "stored"
	Latest                       uint64
	Aliases                      map[string]uint64
	Ready                        int // replicas

	text   string
	pushed cluster.Time
	move   *cluster.AliasMove // the latest, or nil
}

func (m *ModelRow) keys() (text, status string) { return m.text, m.State }

// readyReplicas counts the replicas of a model that take requests, by version.
func readyReplicas(snap *state.Snapshot, model string) map[uint64]int {
	ready := map[uint64]int{}
	for _, a := range snap.AllocsServing(nil, model) {
		if a.ServingReady() && !a.Terminal() {
			ready[a.Serving.Version]++
		}
	}
	return ready
}

func modelRow(snap *state.Snapshot, m *cluster.Model) ModelRow {
	title := strings.Replace(m.Name, "--", "/", 1)
	if cluster.RegistryName(title) != m.Name {
		title = m.Name
	}
	row := ModelRow{
		Name: m.Name, Namespace: m.Namespace, Description: m.Description, State: "stored", Latest: m.LatestVersion,
		Aliases: m.Aliases, Title: title, text: strings.ToLower(m.Name + " " + title + " " + m.Description),
	}
	for _, n := range readyReplicas(snap, m.Name) {
		row.Ready += n
		row.State = "serving"
	}
	if v := snap.ModelVersion(nil, m.Name, m.LatestVersion); v != nil {
		row.pushed = cluster.Time(v.CreateTime)
	}
	for _, move := range snap.AliasMoves(nil, m.Name) {
		if row.move == nil || move.Index > row.move.Index {
			row.move = move
		}
	}
	return row
}

func indexModels(snap *state.Snapshot, _ []*ModelRow) (rows []*ModelRow) {
	for _, m := range snap.Models(nil) {
		rows = append(rows, new(modelRow(snap, m)))
	}
	return rows
}

// Models returns a page of the models that the caller may read, by name.
func (v *Views) Models(ctx context.Context, caller *acl.ACL, f Filter) (Page[ModelRow], error) {
	rows, err := v.models.get(ctx, v.seen)
	return paginate(rows, f, func(m *ModelRow) bool { return caller.Allow(acl.ModelRead, "", m.Name) }), err
}

// Model is the page of a model.
type Model struct {
	ModelRow
	Versions      []Version // the newest MaxPage, and older ones that have an alias or a replica; newest first
	TotalVersions int
	Jobs          []JobRow          // that serve the model, and that the caller may read
	Rollouts      []*Rollout        // the active deployments of Jobs
	Features      []Features        // that Jobs give the model
	Requirements  map[string]string // of its aliases, in words
	May           []acl.Capability
}

// Features describes the inputs that gateways fill from a feature service.
type Features struct {
	JobID, Project, Service string
	Keys                    []cluster.FeatureField
	Inputs                  []cluster.FilledInput
}

// Version is a version of a model.
type Version struct {
	Version             uint64
	Digest              string
	Bytes               int64
	Created             cluster.Time
	Submitter           string
	Ready               int     // replicas
	Wanted              bool    // a job serves it, perhaps with no replica at the moment
	Task                string  // what it does with a photo: classify, detect or embed; "" if it takes only tensors
	Photos              *Photos // nil if it takes none
	Inputs, Outputs     []cluster.TensorSpec
	From                string // the address that it was pushed from, such as hf://ORG/MODEL
	Trial, TrialWarning string // see cluster.ModelVersion.TrialOutcome
	Origin              *cluster.ModelOrigin
	MLflow              []*cluster.MLflowImport
	Evaluations         []*cluster.ModelEvaluation
	Files               []cluster.ModelFile  // of a folder of weights; only for the newest version
	Source              string               // where the weights come from, if the server brings its own
	Texts               []TextTask           // what it does with texts
	Protocol            string               // of the server, unless that is our worker
	Request             []cluster.TensorSpec // what callers send instead of Inputs, if gateways add features
}

// Photos describes the pictures that a version was made for.
type Photos struct {
	Width, Height int // of its input, in pixels
	Gray          bool
	Labels        []string // a few, spread over all
	TotalLabels   int
}

// TextTask is something that a version does with texts.
type TextTask struct{ Name, Title, Settings string }

// ModelPage returns the page of a model. The caller must have model:read.
func ModelPage(snap *state.Snapshot, caller *acl.ACL, m *cluster.Model) *Model {
	versions := snap.ModelVersions(nil, m.Name)
	out := &Model{
		ModelRow: modelRow(snap, m), TotalVersions: len(versions),
		May: held(caller, m.Owner(), m.Name, acl.ModelAlias, acl.ModelInfer, acl.ReadFS), Requirements: map[string]string{},
	}
	for alias, r := range m.Requirements {
		out.Requirements[alias] = r.String()
	}
	ready := readyReplicas(snap, m.Name)
	aliased := map[uint64]bool{}
	for _, version := range m.Aliases {
		aliased[version] = true
	}
	for i, v := range versions {
		if i < MaxPage || aliased[v.Version] || ready[v.Version] > 0 {
			out.Versions = append(out.Versions, describeVersion(v, ready[v.Version]))
		}
	}

	if len(versions) > 0 && versions[0].Platform == cluster.PlatformFiles {
		out.Versions[0].Files = versions[0].Manifest.Files
	}

	visible := inNamespaces(caller, acl.ReadJob)
	for _, j := range snap.JobsServing(nil) {
		if !serves(j, m.Name) {
			continue
		}
		listed := visible(j.Namespace) && len(out.Jobs) < MaxPage
		if m.Allows(j.Namespace) {
			out.addTasks(snap, j, listed)
		}
		if !listed {
			continue
		}
		out.Jobs = append(out.Jobs, jobRow(snap, j))
		if d := snap.LatestDeployment(nil, j.Key()); d != nil && d.Active() {
			out.Rollouts = append(out.Rollouts, rollout(d))
		}
	}
	slices.SortFunc(out.Jobs, func(a, b JobRow) int { return cmp.Compare(a.text, b.text) })
	return out
}

func describeVersion(v *cluster.ModelVersion, ready int) Version {
	out := Version{
		Version: v.Version, Digest: v.Digest, Bytes: v.Bytes(), Created: cluster.Time(v.CreateTime), Ready: ready,
		Inputs: v.Inputs, Outputs: v.Outputs, Origin: v.Origin, MLflow: v.MLflow, Submitter: v.Submitter,
		From: v.Properties[modelconfig.SourceProperty], Evaluations: v.Evaluations, TrialWarning: v.TrialWarning(),
	}
	out.Trial, _ = v.TrialOutcome()
	if record := photoRecord(v); record != nil {
		const maxLabels = 10
		pre, n := record.Preprocess, len(record.Labels)
		out.Task = record.Postprocess.Task
		out.Photos = &Photos{Width: pre.Width, Height: pre.Height, Gray: pre.Channels == 1, TotalLabels: n}
		for i := range min(n, maxLabels) {
			out.Photos.Labels = append(out.Photos.Labels, errtext.Clip(record.Labels[i*n/min(n, maxLabels)]))
		}
	}
	for _, t := range task.OfTexts(v.Properties) {
		out.Texts = append(out.Texts, TextTask{t.Name(), t.About().Title, v.Properties[t.About().Property]})
	}
	if v.Platform == cluster.PlatformFiles {
		out.Source = v.Properties["source"]
	}
	return out
}

// addTasks records how to call the versions that a job serves, which gateways also reveal. It adds the job's features
// only if the job is listed.
func (m *Model) addTasks(snap *state.Snapshot, j *cluster.Job, listed bool) {
	for _, g := range j.TaskGroups {
		for _, t := range g.Tasks {
			if !t.Serves() || t.Model.Name != m.Name {
				continue
			}
			var protocol string
			if t.Server != nil {
				protocol = t.Server.Protocol
			}
			b := bindFeatures(snap, t)
			if f := t.Features; listed && b.Filled != nil {
				m.Features = append(m.Features, Features{j.ID, f.Project, f.Service, f.Keys, b.Filled})
			}
			for i := range m.Versions {
				// During a rollout, no job names the version that is being replaced.
				if v := &m.Versions[i]; v.Version == t.Model.Version || !v.Wanted {
					v.Wanted = v.Version == t.Model.Version
					v.Protocol = protocol
					v.Request = b.Request
				}
			}
		}
	}
}

// bindFeatures returns an empty binding if the task has no features.
func bindFeatures(snap *state.Snapshot, t *cluster.Task) *cluster.FeatureBinding {
	if v := snap.ModelVersion(nil, t.Model.Name, t.Model.Version); v != nil && t.Features != nil {
		if b, err := t.Features.Bind(v); err == nil {
			return b
		}
	}
	return new(cluster.FeatureBinding)
}

func serves(j *cluster.Job, model string) bool {
	for _, ref := range j.Models() {
		if ref.Name == model {
			return true
		}
	}
	return false
}

// photoRecord returns a version's settings for photos, or nil if it takes none.
func photoRecord(v *cluster.ModelVersion) *vision.Record {
	tensors := func(specs []cluster.TensorSpec) (out []oip.TensorMetadata) {
		for _, s := range specs {
			out = append(out, oip.TensorMetadata{Name: s.Name, Datatype: oip.Datatype(s.Datatype), Shape: s.Shape})
		}
		return out
	}
	record, err := vision.Parse(oip.ModelMetadata{
		Name: v.Model, Inputs: tensors(v.Inputs), Outputs: tensors(v.Outputs), Properties: v.Properties,
	})
	if err != nil {
		return nil
	}
	return record
}
