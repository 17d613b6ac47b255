package state

import "github.com/rxvision/rxvision/cluster"

// FinishJobOutput records what has become of a job's pending output.
type FinishJobOutput struct {
	Stamp
	Namespace, JobID string
	JobIndex         uint64 // the job's CreateIndex
	Version          uint64
	Digest, Text     string
}

func (*FinishJobOutput) kind() Kind { return KindFinishJobOutput }

func (t *tx) finishJobOutput(c *FinishJobOutput) *cluster.Error {
	old := t.Job(nil, cluster.JobKey{Namespace: c.Namespace, ID: c.JobID})
	if old == nil || old.CreateIndex != c.JobIndex || !old.Output.Pending() {
		return cluster.Errorf(cluster.CodeNotFound, "job %.200q has no pending output", c.JobID)
	}

	output := *old.Output
	output.Done = true
	output.Version = c.Version
	output.Digest = c.Digest
	output.Text = c.Text

	j := *old
	j.Output = &output
	j.ModifyIndex = t.index
	t.storeJob(&j)
	return nil
}

// keepRequest lets a generated job keep its request if a user registers it again unchanged.
func keepRequest(j, old *cluster.Job) {
	if j.Request != "" || old.Request == "" {
		return
	}
	j.Request = old.Request
	if !cluster.SpecEqual(j, old) {
		j.Request = ""
	}
}
