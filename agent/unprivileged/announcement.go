package unprivileged

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// parseAnnouncement parses the text of rx_checkpoint.json. The time is 0 unless the text has one.
func parseAnnouncement(b []byte) (c cluster.Checkpoint, _ error) {
	var parsed struct {
		Step *int64     `json:"step"`
		Time *time.Time `json:"time"`
		Path string     `json:"path"`
	}
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	err := d.Decode(&parsed)
	if kind := (*json.UnmarshalTypeError)(nil); errors.As(err, &kind) { // the default message mentions Go types
		err = fmt.Errorf("%s must not be a JSON %s", cmp.Or(kind.Field, "the top-level value"), kind.Value)
	}
	switch {
	case err != nil:
		return c, fmt.Errorf(`must look like {"step": 1200, "time": "2006-01-02T15:04:05Z", "path": "/data/1200"}: %w`,
			err)
	case parsed.Step == nil || *parsed.Step < 0:
		return c, errors.New("must have a non-negative step")
	case len(parsed.Path) > cluster.MaxCheckpointPath:
		return c, fmt.Errorf("has a path of %d bytes; at most %d are allowed",
			len(parsed.Path), cluster.MaxCheckpointPath)
	}
	c = cluster.Checkpoint{Step: *parsed.Step, Path: parsed.Path}
	if parsed.Time != nil {
		c.Time = cluster.TimeOf(*parsed.Time)
	}
	return c, nil
}
