package attempt

import (
	"errors"
	"io"
	"time"
)

// beginParts is like begin for a plain HTTP service, whose stream may have any format.
func (s *eventStream) beginParts() outcome {
	s.in = make([]byte, streamBuffer)
	s.readPart()
	if s.ended == nil {
		s.first = time.Since(s.at.since)
		return outcome{response: s.response, events: s}
	}

	_ = s.body.Close() // nothing was written through it
	f := facts{response: s.response}
	s.response.Body = s.out
	if !errors.Is(s.ended, io.EOF) {
		f.err = s.ended
	}
	return s.client.judge(s.ctx, &s.at, f, 0)
}

// readPart leaves the next bytes in s.out.
func (s *eventStream) readPart() {
	var size int
	size, s.ended = s.body.Read(s.in)
	s.out = s.in[:size]
	if size > 0 {
		s.at.watchdog.progress()
		s.at.replica.Recovered()
	}
}

// copyParts is like copyEvents after beginParts.
func (s *eventStream) copyParts(keep bool) (body []byte, _ error) {
	s.to.Begin(s.response)
	for ; ; s.readPart() {
		keep = keep && s.roomToRecord(len(body))
		if keep {
			body = append(body, s.out...)
		}
		if err := s.to.Write(s.out); err != nil {
			return nil, err
		}
		if errors.Is(s.ended, io.EOF) {
			return body, nil
		}
		if s.ended != nil {
			return nil, s.ended
		}
	}
}
