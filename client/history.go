package client

import (
	"context"
	"io"
	"net/http"
	"net/url"
	"strconv"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client/apitype"
)

// JobHistory is one run of a batch job that has finished.
type JobHistory struct {
	apitype.JobResult
	Job         *nomad.Job
	Allocations []*AllocationStub
}

// JobResults lists the finished batch jobs in the client's namespace, including the newest of those that were garbage
// collected.
func (c *Client) JobResults(ctx context.Context) (list []apitype.JobResult, err error) {
	err = c.get(ctx, []string{"history"}, nil, &list)
	return list, err
}

// JobHistory returns a finished run of a batch job. Run 0 is the job as it last ended. The stored runs count from 1,
// newest first.
func (c *Client) JobHistory(ctx context.Context, id string, run uint) (*JobHistory, error) {
	out := new(JobHistory)
	query := url.Values{"run": {strconv.FormatUint(uint64(run), 10)}}
	return out, c.get(ctx, []string{"history", "job", id}, query, out)
}

// DeleteJobHistory deletes all stored runs of a job, with their logs.
func (c *Client) DeleteJobHistory(ctx context.Context, id string) error {
	return c.call(ctx, http.MethodDelete, []string{"history", "job", id}, nil, nil)
}

// StoredTaskLog is like TaskLog, but reads the end of the output from the history. It needs l.JobID.
func (c *Client) StoredTaskLog(ctx context.Context, l TaskLog) (io.ReadCloser, error) {
	query := url.Values{
		"alloc": {l.AllocID}, "task": {l.Task}, "type": {l.Stream}, "offset": {strconv.FormatInt(l.Last, 10)},
	}
	res, err := c.do(ctx, http.MethodGet, []string{"history", "logs", l.JobID}, query, nil, 0)
	if err != nil {
		return nil, err
	}
	return res.Body, nil
}
