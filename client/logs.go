package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"path"
	"strconv"
	"strings"

	nomad "github.com/hashicorp/nomad/api"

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
	return c.openLog(ctx, l, true)
}

// A LogFrame is a piece of a task's output. A log consists of numbered files, of which the node keeps the newest.
type LogFrame struct {
	Data   []byte
	File   int
	Offset int64 // of Data in the file
}

// ReadLogFrames is like TaskLog, but passes the output to handle together with its position. It returns handle's error.
func (c *Client) ReadLogFrames(ctx context.Context, l TaskLog, handle func(LogFrame) error) error {
	stream, err := c.openLog(ctx, l, false)
	if err != nil {
		return err
	}
	defer stream.Close()
	body := &io.LimitedReader{R: stream}
	for decoder := json.NewDecoder(body); ; {
		body.N = maxJSON // for each frame
		var f nomad.StreamFrame
		if err := decoder.Decode(&f); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return fmt.Errorf("server %s: the output was interrupted: %w", c.addr, err)
		}
		if len(f.Data) == 0 { // a heartbeat
			continue
		}
		file, _ := strconv.Atoi(strings.TrimPrefix(path.Ext(f.File), "."))
		if err := handle(LogFrame{Data: f.Data, File: file, Offset: f.Offset - int64(len(f.Data))}); err != nil {
			return err
		}
	}
}

func (c *Client) openLog(ctx context.Context, l TaskLog, plain bool) (io.ReadCloser, error) {
	query := url.Values{
		"task": {l.Task}, "type": {l.Stream}, "plain": {strconv.FormatBool(plain)}, "follow": {strconv.FormatBool(l.Follow)},
	}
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
