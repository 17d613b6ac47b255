package api

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
)

const (
	// eventBuffer is the number of log entries whose changes a server keeps. A reader may fall this far behind,
	// unless the entries are very large.
	eventBuffer = 4096
	// eventReplay is the number of log entries with events that a reader gets if it names no index. It matches Nomad.
	eventReplay = 100
	// eventHeartbeat is the longest silence on a stream. It matches Nomad.
	eventHeartbeat = 30 * time.Second
	// maxEventWrite is the number of bytes after which a reader's backlog is written without waiting for more.
	maxEventWrite = 64 << 10
	// maxEventsPerTurn limits the log entries that a reader is sent between two checks of its token.
	maxEventsPerTurn = 1024
)

// KeepEvents makes the store remember its recent changes until ctx is done, so that event streams can start in the
// past. It then returns nil.
func KeepEvents(ctx context.Context, store Store) error {
	for ctx.Err() == nil {
		st := store.State()
		snap, subscription := st.Subscribe(eventBuffer) // an open subscription keeps the buffer, even if unread
		select {
		case <-snap.Abandoned():
		case <-ctx.Done():
		}
		subscription.Close()
		if store.State() == st { // not a restore: the server is stopping
			<-ctx.Done()
		}
	}
	return nil
}

// topicFilter maps each requested topic to its keys. "*" matches any topic or key.
type topicFilter map[string][]string

func parseTopics(params []string) (topicFilter, error) {
	if len(params) == 0 {
		params = []string{"*"}
	}
	topics := topicFilter{}
	for _, param := range params {
		topic, key, hasKey := strings.Cut(param, ":")
		if strings.Contains(key, ":") {
			return nil, badRequest("Invalid topic query: Invalid key value pair for topic, topic: %s", errtext.Clip(param))
		}
		if !hasKey {
			key = "*"
		}
		topics[topic] = append(topics[topic], key)
	}
	return topics, nil
}

func (f topicFilter) matches(e *event) bool {
	match := func(key string) bool { return key == "*" || key == e.Key || slices.Contains(e.FilterKeys, key) }
	return slices.ContainsFunc(f[e.Topic], match) || slices.ContainsFunc(f["*"], match)
}

// allowTopics checks that the caller may follow all topics. With the namespace "*", one readable namespace is enough,
// and the stream omits the others.
func (r *request) allowTopics(topics topicFilter) error {
	for topic := range topics {
		needed := acl.Management
		switch topic {
		case topicJob, topicEvaluation, topicAllocation, topicDeployment, topicService:
			needed = acl.ReadJob
		case topicNode:
			needed = acl.NodeRead
		case topicModel:
			needed = acl.ModelRead
		case topicOperator:
			needed = acl.OperatorRead
		}
		allowed := r.caller.ACL.AllowSome(needed)
		if needed == acl.ReadJob && r.namespace != cluster.AllNamespaces {
			allowed = r.may(needed, r.namespace, "")
		}
		if !allowed {
			return endpoint.Denied(r.caller.ACL.Lack(needed, r.namespace, ""))
		}
	}
	return nil
}

// An eventStream is one reader of /v1/event/stream.
type eventStream struct {
	*Server
	r       *request
	w       http.ResponseWriter
	topics  topicFilter
	visible func(namespace string) bool
	backlog *bytes.Buffer // lines that have not been written yet; nil if there are none
	wrote   time.Time
}

func (s *Server) streamEvents(r *request) (any, error) {
	topics, err := parseTopics(r.query["topic"])
	if err != nil {
		return nil, err
	}
	if err := r.allowTopics(topics); err != nil {
		return nil, err
	}
	if _, err := s.acquire(r, s.blocked, ""); err != nil {
		return nil, err
	}
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	return endpoint.Stream(func(w http.ResponseWriter) error {
		snap, subscription := s.cfg.Store.State().Subscribe(eventBuffer)
		defer subscription.Close()
		history := subscription.History()
		oldest := snap.Index(nil) + 1
		if len(history) > 0 {
			oldest = history[0].Index
		}
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("Cache-Control", "no-cache")
		w.Header().Set(apitype.OldestEventHeader, strconv.FormatUint(oldest, 10))
		s.metrics.eventStreams.Inc()
		defer s.metrics.eventStreams.Dec()
		stream := &eventStream{Server: s, r: r, w: w, topics: topics, visible: r.visibility(acl.ReadJob)}
		return stream.run(subscription, history)
	}), nil
}

// run sends the history and then follows the subscription. It ends the stream with a line that names the reason.
func (e *eventStream) run(subscription *state.Subscription, history []*state.ChangeSet) error {
	e.buffer().WriteString("{}\n")
	if e.r.opts.Index == 0 {
		history = e.recent(history)
	}
	for _, set := range history {
		if err := e.add(set); err != nil {
			return err
		}
	}
	for {
		if err := e.flush(); err != nil {
			return err
		}
		err := e.follow(subscription)
		err = cmp.Or(context.Cause(e.r.Context()), err) // see watchAccess
		switch {
		case errors.Is(err, state.ErrAbandoned):
			return e.end("the server's state was restored or the server is stopping: read the state again and resubscribe")
		case errors.Is(err, state.ErrChangesLost):
			e.metrics.eventsLost.Inc()
			return e.end("events were lost, because this reader fell too far behind: read the state again and resubscribe")
		case cluster.CodeOf(err) == cluster.CodeForbidden:
			return e.end(err.Error())
		case err != nil:
			return err
		}
	}
}

// recent returns the end of the history that holds eventReplay entries with events.
func (e *eventStream) recent(history []*state.ChangeSet) []*state.ChangeSet {
	found := 0
	for i, set := range slices.Backward(history) {
		if slices.ContainsFunc(set.Changes, hasTopic) {
			found++
		}
		if found == eventReplay {
			return history[i:]
		}
	}
	return history
}

// follow waits for changes or for the next heartbeat, and adds what is to be sent to the backlog.
func (e *eventStream) follow(subscription *state.Subscription) error {
	ctx := e.r.Context()
	wait, cancel := context.WithDeadline(ctx, e.wrote.Add(eventHeartbeat))
	defer cancel()
	set, err := subscription.Next(wait)
	if err != nil && !errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	// While the reader waits for its turn, more changes arrive. They are then sent in a single write.
	if err := e.reader.AwaitTurn(ctx); err != nil {
		return err
	}
	if err := e.reauthorize(); err != nil {
		return err
	}
	cancel() // from now on, Next returns only what has already arrived
	for n := 1; set != nil; n++ {
		if err := e.add(set); err != nil || n == maxEventsPerTurn {
			return err
		}
		set, _ = subscription.Next(wait) // a lasting error is returned again by the next call
	}
	if e.backlog == nil && time.Since(e.wrote) >= eventHeartbeat {
		e.buffer().WriteString("{}\n")
	}
	return nil
}

// reauthorize checks the token again, because it may have expired or lost a policy.
func (e *eventStream) reauthorize() error {
	before := e.r.caller.ACL
	if err := e.authorize(e.r); err != nil {
		e.r.caller.ACL = before
		return err
	}
	if e.r.caller.ACL != before {
		e.visible = e.r.visibility(acl.ReadJob)
	}
	return e.r.allowTopics(e.topics)
}

// add appends the line for one log entry to the backlog, unless none of its events is for this reader.
func (e *eventStream) add(set *state.ChangeSet) error {
	if set.Index < e.r.opts.Index {
		return nil
	}
	started := false
	for _, event := range e.events.get(e.cfg.Store, set) {
		if !e.wants(event) {
			continue
		}
		text, err := event.encodeFor(e.r, e.cfg.Store)
		if err != nil {
			return fmt.Errorf("encode event: %w", err)
		}
		if started {
			e.buffer().WriteByte(',')
		} else {
			fmt.Fprintf(e.buffer(), `{"Index":%d,"Events":[`, set.Index)
		}
		started = true
		e.buffer().Write(text)
		if e.backlog.Len() >= maxEventWrite {
			if err := e.flush(); err != nil {
				return err
			}
		}
	}
	if started {
		e.buffer().WriteString("]}\n")
	}
	return nil
}

func (e *eventStream) wants(event *event) bool {
	if !e.topics.matches(event) {
		return false
	}
	if event.Topic == topicModel {
		return e.r.may(acl.ModelRead, "", event.Key)
	}
	inNamespace := e.r.namespace == event.Namespace || e.r.namespace == cluster.AllNamespaces
	return event.Namespace == "" || inNamespace && e.visible(event.Namespace)
}

// backlogs holds empty buffers. Most readers are waiting, and need none.
var backlogs = sync.Pool{New: func() any { return new(bytes.Buffer) }}

func (e *eventStream) buffer() *bytes.Buffer {
	if e.backlog == nil {
		e.backlog = backlogs.Get().(*bytes.Buffer)
	}
	return e.backlog
}

func (e *eventStream) flush() error {
	if e.backlog == nil {
		return nil
	}
	if _, err := e.backlog.WriteTo(e.w); err != nil {
		return err
	}
	backlogs.Put(e.backlog)
	e.backlog = nil
	e.wrote = time.Now()
	return http.NewResponseController(e.w).Flush()
}

// end sends the reason why the stream ends. Nomad's Go client reports a line with the field Err as an error.
func (e *eventStream) end(reason string) error {
	if err := json.NewEncoder(e.buffer()).Encode(map[string]string{"Err": reason}); err != nil {
		return err
	}
	return e.flush()
}
