package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"

	"github.com/rxvision/rxvision/client/apitype"
)

// LogSearch describes a search of the log store. Zero fields select the server's defaults.
type LogSearch struct {
	Query     string
	Namespace string
	// Since and Until are durations before now, such as "1h" or "2d", or times in RFC 3339 format.
	Since, Until string
	Limit        int
	Follow       bool
}

// SearchLogs passes each line and notice to handle. With Follow, it runs until ctx is done or an error occurs.
func (c *Client) SearchLogs(ctx context.Context, s LogSearch, handle func(apitype.LogEvent) error) error {
	query := url.Values{
		"query": {s.Query}, "namespace": {s.Namespace}, "since": {s.Since}, "until": {s.Until},
		"limit": {strconv.Itoa(s.Limit)}, "follow": {strconv.FormatBool(s.Follow)},
	}
	res, err := c.do(ctx, http.MethodGet, []string{"logs"}, query, nil, 0)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	body := &io.LimitedReader{R: res.Body}
	for decoder := json.NewDecoder(body); ; {
		body.N = maxJSON // for each event
		var event apitype.LogEvent
		switch err := decoder.Decode(&event); {
		case errors.Is(err, io.EOF) && !s.Follow:
			return nil
		case err != nil:
			return fmt.Errorf("server %s: the stream of logs was interrupted: %w", c.addr, err)
		case event.Error != "":
			return errors.New(event.Error)
		case event != apitype.LogEvent{}:
			if err := handle(event); err != nil {
				return err
			}
		}
	}
}

// TaskLog selects the output of a task.
type TaskLog struct {
	AllocID, Task string
	JobID         string // only for StoredTaskLog
	Stream        string // "stdout" or "stderr"
	Last          int64  // bytes from the end; 0 means the whole log
	Follow        bool   // continue until the task ends
}

// TaskLog reads a task's output from its node. The caller must close the reader, and must not trust its content.
func (c *Client) TaskLog(ctx context.Context, l TaskLog) (io.ReadCloser, error) {
	query := url.Values{"task": {l.Task}, "type": {l.Stream}, "plain": {"true"}, "follow": {strconv.FormatBool(l.Follow)}}
	if l.Last > 0 {
		query.Set("origin", "end")
		query.Set("offset", strconv.FormatInt(l.Last, 10))
	}
	res, err := c.do(ctx, http.MethodGet, []string{"client", "fs", "logs", l.AllocID}, query, nil, 0)
	if err != nil {
		return nil, err
	}
	return res.Body, nil
}
