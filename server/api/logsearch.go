package api

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/logsearch"
)

const (
	// maxLogFollow ends follows that their users have forgotten.
	maxLogFollow = 12 * time.Hour
	// logHeartbeat is the longest silence on a follow while the store responds.
	logHeartbeat = 10 * time.Second
)

var (
	errNoLogStore = notImplemented("this server has no log store: start the servers with --log-store=URL of " +
		`VictoriaLogs, or read one job's logs with "rxvision job logs"`)
	errFollowExpired = fmt.Errorf("the follow reached its time limit of %s: start it again", maxLogFollow)
)

// searchLogs implements `rxvision logs`.
func (s *Server) searchLogs(r *request) (any, error) {
	if s.cfg.Logs == nil {
		return nil, errNoLogStore
	}
	req, follow, err := parseLogSearch(r, time.Now())
	if err != nil {
		return nil, err
	}
	if req.Scope, err = s.logScope(r, req.Query); err != nil {
		return nil, err
	}
	// The first slot limits the number of requests that wait for the second.
	waiting := s.blocked
	if follow {
		waiting = s.logFollows
	}
	if _, err := s.acquire(r, waiting, ""); err != nil {
		return nil, err
	}
	release, err := s.logSearches.Wait(r.Context(), s.requester(r), queueTimeout)
	if err != nil {
		return nil, err
	}
	r.cleanups = append(r.cleanups, release)
	history, err := s.cfg.Logs.Search(r.Context(), req)
	if err != nil {
		return nil, err
	}
	return endpoint.Stream(func(w http.ResponseWriter) error {
		w.Header().Set("Content-Type", "application/x-ndjson")
		w.Header().Set("Cache-Control", "no-store")
		stream := &logStream{server: s, r: r, w: w, scope: req.Scope}
		if err := stream.send(historyEvents(history)); err != nil || !follow {
			return err
		}
		release()
		ctx, cancel := context.WithTimeoutCause(r.Context(), maxLogFollow, errFollowExpired)
		defer cancel()
		err := s.cfg.Logs.Follow(ctx, req, history, stream.send)
		if cause := context.Cause(r.Context()); cause != nil && !isRefusal(cause) {
			return r.Context().Err()
		}
		return json.NewEncoder(w).Encode(apitype.LogEvent{Error: cmp.Or(context.Cause(ctx), err).Error()})
	}), nil
}

// parseLogSearch reads the parameters of a search, and reports all invalid ones.
func parseLogSearch(r *request, now time.Time) (req logsearch.Request, follow bool, err error) {
	var queryErr, sinceErr, untilErr error
	req.Query, queryErr = logsearch.Parse(r.query.Get("query"))
	req.Since, sinceErr = parseLogTime("since", r.query.Get("since"), now)
	req.Until, untilErr = parseLogTime("until", r.query.Get("until"), now)
	limit, limitErr := query.Int(r.query, "limit", 0)
	follow, followErr := query.Bool(r.query, "follow")
	errs := []error{queryErr, sinceErr, untilErr, limitErr, followErr}
	if limit < 0 || limit > apitype.MaxLogLines {
		errs = append(errs, fmt.Errorf("limit %d: use 1 to %d lines", limit, apitype.MaxLogLines))
	}
	req.Limit = cmp.Or(int(limit), apitype.DefaultLogLines)
	if req.Since.IsZero() {
		req.Since = cmp.Or(req.Until, now).Add(-apitype.DefaultLogPeriod)
	}
	switch {
	case req.Until.IsZero():
	case follow:
		errs = append(errs, errors.New("until and follow exclude each other: use only one"))
	case sinceErr == nil && !req.Since.Before(req.Until):
		errs = append(errs, fmt.Errorf("since (%s) must be before until (%s)",
			req.Since.UTC().Format(time.RFC3339), req.Until.UTC().Format(time.RFC3339)))
	}
	if err := errors.Join(errs...); err != nil {
		return req, false, badRequest("%v", err)
	}
	return req, follow, nil
}

// parseLogTime parses a time, or a duration before now. It returns the zero time for an empty text.
func parseLogTime(name, text string, now time.Time) (time.Time, error) {
	if text == "" {
		return time.Time{}, nil
	}
	at, _ := time.Parse(time.RFC3339Nano, text) // zero if the text has another form
	if ago, err := time.ParseDuration(text); err == nil && ago >= 0 {
		at = now.Add(-ago)
	}
	if number, ok := strings.CutSuffix(text, "d"); ok {
		if days, err := strconv.ParseUint(number, 10, 16); err == nil {
			at = now.Add(-time.Duration(days) * 24 * time.Hour)
		}
	}
	if at.Year() < 1971 || at.Year() > 2200 { // the store counts nanoseconds since 1970
		return time.Time{}, fmt.Errorf(
			"%s %q: use a duration such as 30m, 1h or 2d, or a time such as 2026-12-24T18:00:00Z", name, errtext.Clip(text))
	}
	return at, nil
}

// mayReadLogs reports whether the caller may read the task logs of a namespace, as with `nomad alloc logs`.
func (r *request) mayReadLogs(namespace string) bool {
	return r.may(acl.ReadLogs, namespace, "") || r.may(acl.ReadFS, namespace, "")
}

// logScope returns the lines that a request may search. It fails if the query asks only for others, because an empty
// result would suggest that there are none.
func (s *Server) logScope(r *request, q logsearch.Query) (logsearch.Scope, error) {
	management := r.caller.ACL.IsManagement()
	scope := logsearch.Scope{Platform: r.may(acl.AgentRead, "", ""), Restricted: management}
	readable := r.namespaceFilter(r.mayReadLogs)
	switch {
	case r.namespace != cluster.AllNamespaces:
		scope.Namespaces = filter([]string{r.namespace}, readable)
	case management:
		scope.AllNamespaces = true
	default:
		// Do not wait for the leader: logs matter most when there is none.
		for _, n := range s.cfg.Store.State().Snapshot().Namespaces(nil, "") {
			if readable(n.Name) {
				scope.Namespaces = append(scope.Namespaces, n.Name)
			}
		}
	}
	needs := ""
	switch component := q.Requires("component"); {
	case component == "":
	case logsearch.ClassOf(component) == logsearch.Restricted && !scope.Restricted:
		needs = "audit lines need a management token"
	case logsearch.ClassOf(component) == logsearch.Platform && !scope.Platform:
		needs = "the platform's lines need " + string(acl.AgentRead)
	}
	if namespace := q.Requires("namespace"); namespace != "" && !readable(namespace) && !scope.Platform {
		needs = fmt.Sprintf("the lines of namespace %q need %s", errtext.Clip(namespace), acl.ReadLogs)
	}
	if needs != "" {
		return scope, cluster.Errorf(cluster.CodeForbidden, "Permission denied: %s", needs)
	}
	return scope, nil
}

func historyEvents(history logsearch.Result) (events []apitype.LogEvent) {
	if !history.Omitted.IsZero() {
		events = append(events, apitype.LogEvent{Notice: fmt.Sprintf(
			"showing only the newest %d lines: narrow the query, or see older lines with --until %s",
			len(history.Lines), history.Omitted.Add(time.Nanosecond).UTC().Format(time.RFC3339Nano))})
	}
	for _, line := range history.Lines {
		events = append(events, apitype.LogEvent{Line: line})
	}
	return events
}

// A logStream writes the response of a log search.
type logStream struct {
	server *Server
	r      *request
	w      http.ResponseWriter
	scope  logsearch.Scope
	wrote  time.Time
}

// send writes events, or a heartbeat if one is due. It fails if the caller has lost access to any part of the scope.
func (l *logStream) send(events []apitype.LogEvent) error {
	if err := l.server.authorize(l.r); err != nil {
		return err
	}
	lostNamespace := slices.ContainsFunc(l.scope.Namespaces, func(name string) bool { return !l.r.mayReadLogs(name) })
	lostPlatform := l.scope.Platform && !l.r.may(acl.AgentRead, "", "")
	lostManagement := l.scope.Restricted && !l.r.caller.ACL.IsManagement()
	if lostNamespace || lostPlatform || lostManagement {
		return endpoint.Denied("rights that the token has lost meanwhile")
	}
	if len(events) == 0 {
		if time.Since(l.wrote) < logHeartbeat {
			return nil
		}
		events = []apitype.LogEvent{{}}
	}
	encoder := json.NewEncoder(l.w)
	for _, event := range events {
		if err := encoder.Encode(event); err != nil {
			return err
		}
	}
	l.wrote = time.Now()
	return http.NewResponseController(l.w).Flush()
}
