package api

import (
	"encoding/binary"
	"log/slog"
	"math/rand/v2"
	"strings"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/api/apitype"
)

// maxRequestID is the maximum length of a client's request ID, in bytes.
const maxRequestID = 128

// assignIDs sets the request's ID and trace ID. It ignores invalid values from the client.
func (s *Server) assignIDs(r *request) {
	r.id = r.Header.Get(apitype.RequestIDHeader)
	r.idFromClient = validRequestID(r.id) && s.scrub(r, r.id) == r.id
	if !r.idFromClient {
		r.id = newID()
	}
	r.traceID = traceID(r.Header.Get("Traceparent"))
	r.http.Header().Set(apitype.RequestIDHeader, r.id)
}

func validRequestID(id string) bool {
	invisible := func(c rune) bool { return c <= ' ' || c > '~' }
	return id != "" && len(id) <= maxRequestID && !strings.ContainsFunc(id, invisible)
}

// newID returns a random UUID. It is cheaper than uuid.NewString, but must not be used as a secret.
func newID() string {
	var id uuid.UUID
	binary.LittleEndian.PutUint64(id[:8], rand.Uint64())
	binary.LittleEndian.PutUint64(id[8:], rand.Uint64())
	id[6] = id[6]&0x0f | 0x40 // version 4
	id[8] = id[8]&0x3f | 0x80
	return id.String()
}

// traceID returns the trace ID in a traceparent header (W3C Trace Context), or "" if there is no valid one.
func traceID(header string) string {
	const size = len("00-0123456789abcdef0123456789abcdef-0123456789abcdef-01")
	if len(header) < size || header[2] != '-' || header[35] != '-' {
		return ""
	}
	id := header[3:35]
	if strings.Trim(id, "0123456789abcdef") != "" || strings.Trim(id, "0") == "" {
		return ""
	}
	return id
}

// logger returns the logger for lines about a request.
func (s *Server) logger(r *request) *slog.Logger {
	if r.traceID == "" {
		return s.log.With("request_id", r.id)
	}
	return s.log.With("request_id", r.id, "trace_id", r.traceID)
}
