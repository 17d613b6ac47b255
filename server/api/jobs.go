package api

import (
	"net/url"
	"strconv"
	"strings"
	"unicode"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/jobspec"
)

// jobStub is a job in a list.
type jobStub struct {
	ID                string
	ParentID          string
	Name              string
	Namespace         string
	Datacenters       []string
	NodePool          string
	Multiregion       absent
	Type              string
	Priority          int
	Periodic          bool
	ParameterizedJob  bool
	Stop              bool
	Status            string
	StatusDescription string
	JobSummary        *cluster.JobSummary
	Meta              map[string]string `json:",omitempty"`
	CreateIndex       uint64
	ModifyIndex       uint64
	JobModifyIndex    uint64
	SubmitTime        int64
}

func stubOfJob(snap *state.Snapshot, j *cluster.Job, meta bool) *jobStub {
	stub := &jobStub{
		ID: j.ID, ParentID: j.ParentID, Name: j.Name, Namespace: j.Namespace, Periodic: j.Periodic != nil,
		ParameterizedJob: j.Parameterized(), Datacenters: j.Datacenters, NodePool: j.NodePool,
		Type: j.Type, Priority: j.Priority, Stop: j.Stop, Status: j.Status, StatusDescription: j.StatusDescription,
		JobSummary:  withChildren(j.Key(), snap.Summary(nil, j.Key())),
		CreateIndex: j.CreateIndex, ModifyIndex: j.ModifyIndex, JobModifyIndex: j.JobModifyIndex, SubmitTime: j.SubmitTime,
	}
	if meta {
		stub.Meta = j.Meta
	}
	return stub
}

// withChildren returns a job summary with all the fields that clients read. Every job should have a summary. If s is
// nil anyway, the result is an empty summary, because null would crash clients.
func withChildren(k cluster.JobKey, s *cluster.JobSummary) *cluster.JobSummary {
	out := cluster.JobSummary{JobID: k.ID, Namespace: k.Namespace}
	if s != nil {
		out = *s
	}
	if out.Children == nil {
		out.Children = new(cluster.ChildrenSummary)
	}
	return &out
}

func (s *Server) listJobs(r *request) (any, error) {
	meta, err := query.Bool(r.query, "meta")
	if err != nil {
		return nil, err
	}
	stopping, err := query.Bool(r.query, "stopping")
	if err != nil {
		return nil, err
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		if stopping {
			hasPrefix := func(j *cluster.Job) bool { return strings.HasPrefix(j.ID, r.opts.Prefix) }
			return s.jobPage(r, snap, ws, filter(snap.JobsWithStopping(r.namespace), hasPrefix), meta)
		}
		return s.jobPage(r, snap, ws, snap.Jobs(ws, r.namespace, r.opts.Prefix), meta)
	})
}

func (s *Server) jobPage(
	r *request, snap *state.Snapshot, ws state.WatchSet, jobs []*cluster.Job, meta bool,
) query.Result {
	jobs = filterVisible(r, acl.ListJobs, jobs, func(j *cluster.Job) string { return j.Namespace })
	return query.List[*cluster.Job]{
		Items:  jobs,
		Index:  snap.Index(ws, state.TableJobs, state.TableSummaries),
		Order:  query.ByName(jobSortKey),
		Render: func(j *cluster.Job) any { return stubOfJob(snap, j, meta) },
	}.Page(r.opts)
}

func (s *Server) readJob(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		j := snap.Job(ws, r.jobKey())
		if j == nil {
			return missing(snap, ws, state.TableJobs, "job not found")
		}
		return query.Result{Body: showJob(j), Index: j.ModifyIndex}
	})
}

func (s *Server) jobSummary(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		sum := snap.Summary(ws, r.jobKey())
		if sum == nil {
			return missing(snap, ws, state.TableSummaries, "job not found")
		}
		return query.Result{Body: withChildren(r.jobKey(), sum), Index: sum.ModifyIndex}
	})
}

// jobVersionsReply lists the retained versions of a job, newest first. Diffs[i] compares Versions[i] with
// Versions[i+1].
type jobVersionsReply struct {
	Versions []*jobView
	Diffs    []*api.JobDiff
	Index    uint64
}

func (s *Server) jobVersions(r *request) (any, error) {
	diffs, err := query.Bool(r.query, "diffs")
	if err != nil {
		return nil, err
	}
	tag := r.query.Get("diff_tag")
	wanted := r.query.Get("diff_version")
	if tag != "" && wanted != "" {
		return nil, badRequest("diff_tag and diff_version cannot both be given")
	}
	var against *uint64
	if v := wanted; v != "" {
		n, err := strconv.ParseUint(v, 10, 64)
		if err != nil {
			return nil, badRequest("Expect a number for `diff_version` query string parameter")
		}
		against = &n
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		versions := snap.JobVersions(ws, r.jobKey())
		if snap.Job(ws, r.jobKey()) == nil { // a purged job may still have versions that allocations refer to
			return missing(snap, ws, state.TableJobVersions, "job versions not found")
		}
		against := against
		if tag != "" {
			v := snap.JobVersionByTag(nil, r.jobKey(), tag)
			if v == nil {
				return query.Result{
					Index: snap.Index(nil, state.TableJobVersions),
					Err:   notFound("tag %q not found on job %q", tag, r.params["job"]),
				}
			}
			against = &v.Version
		}
		reply := &jobVersionsReply{}
		for i, v := range versions {
			reply.Versions = append(reply.Versions, showJob(v))
			reply.Index = max(reply.Index, v.ModifyIndex)
			switch {
			case !diffs:
			case against != nil:
				if v.Version != *against {
					reply.Diffs = append(reply.Diffs, jobspec.Diff(snap.JobVersion(nil, r.jobKey(), *against), v, true, nil))
				}
			case i+1 < len(versions):
				reply.Diffs = append(reply.Diffs, jobspec.Diff(versions[i+1], v, true, nil))
			}
		}
		return query.Result{Body: reply, Index: reply.Index}
	})
}

// jobSource is the API representation of a job submission.
type jobSource struct {
	*cluster.JobSubmission
	JobModifyIndex uint64
}

func (s *Server) jobSubmission(r *request) (any, error) {
	version, err := strconv.ParseUint(r.query.Get("version"), 10, 64)
	if err != nil {
		return nil, badRequest("Expect a number for `version` query string parameter")
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		sub := snap.Submission(ws, r.jobKey(), version)
		if sub == nil {
			return missing(snap, ws, state.TableSubmissions, "job source not found")
		}
		return query.Result{Body: &jobSource{sub, sub.JobModifyIndex}, Index: sub.JobModifyIndex}
	})
}

func (s *Server) jobAllocs(r *request) (any, error) {
	all, err := query.Bool(r.query, "all")
	if err != nil {
		return nil, err
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		allocs := snap.AllocsByJob(ws, r.jobKey())
		if j := snap.Job(ws, r.jobKey()); j != nil && !all {
			allocs = filter(allocs, func(a *cluster.Allocation) bool { return a.JobCreateIndex == j.CreateIndex })
		}
		return allocPage(r, snap, ws, allocs, allocFields{states: true})
	})
}

// filter returns the items for which keep returns true.
func filter[T any](list []T, keep func(T) bool) []T {
	var out []T
	for _, v := range list {
		if keep(v) {
			out = append(out, v)
		}
	}
	return out
}

func (s *Server) jobEvals(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		return evalPage(r, snap, ws, snap.EvalsByJob(ws, r.jobKey()))
	})
}

func (s *Server) jobDeployments(r *request) (any, error) {
	all, err := query.Bool(r.query, "all")
	if err != nil {
		return nil, err
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		list := snap.DeploymentsByJob(ws, r.jobKey())
		if j := snap.Job(ws, r.jobKey()); j != nil && !all {
			list = filter(list, func(d *cluster.Deployment) bool { return d.JobCreateIndex == j.CreateIndex })
		}
		return deploymentPage(r, snap, ws, list)
	})
}

func (s *Server) jobDeployment(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		d := snap.LatestDeployment(ws, r.jobKey())
		if j := snap.Job(ws, r.jobKey()); d == nil || j != nil && d.JobCreateIndex != j.CreateIndex {
			return query.Result{Body: endpoint.Null{}, Index: snap.Index(ws, state.TableDeployments)}
		}
		return query.Result{Body: d, Index: d.ModifyIndex}
	})
}

// jobSortKey returns a job's sort key. The key becomes a page token, which is sent in a header and so cannot contain
// control characters. An ID that has some is escaped, and marked with a space, which no other ID contains.
func jobSortKey(j *cluster.Job) string {
	id := j.ID
	if strings.ContainsFunc(id, unicode.IsControl) {
		id = " " + url.QueryEscape(id)
	}
	return j.Namespace + "." + id
}
