package gateway

import (
	"cmp"
	"context"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/gateway/cache"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/gateway/record"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// pipeline takes an admitted call through the cache, the attempts and the delivery of events, and then records it.
type pipeline struct {
	router   *routing.Router
	cache    *cache.Cache
	retrier  *retrier
	records  *record.Recorder
	shadows  *shadower
	features *feast.Projects
	timeout  time.Duration
}

// prepare checks that the model serves a relayed call's route, and sets the call's limits and its side of a rollout.
func (p *pipeline) prepare(c *call) error {
	versions, missing := c.target.Resolve(c.ref)
	if missing != nil {
		return missing
	}
	v := routing.Preferred(versions)
	backend := route.BackendOf(v.Protocol)
	if isServed := len(v.Ready) > 0 || v.Wakes; isServed && c.route.On&backend == 0 {
		return oip.Errorf(http.StatusBadRequest, "model %q does not serve %s: call %s",
			c.model, errtext.Clip(c.path), backend.Example(c.model))
	}

	c.limits = limitsOf(v, p.timeout)
	c.queueTimeout = max(p.timeout, c.limits.wait) // for a replica to start
	c.stream.timeout = max(p.timeout, c.limits.silence)
	c.affinity = rand.Uint64()
	if c.request == nil {
		return nil
	}
	if c.route.Streams && !c.request.Events {
		c.limits.silence = min(wholeFactor*c.limits.silence, maxAnswerTime)
		c.limits.setting = strconv.Itoa(wholeFactor) + " times " + c.limits.setting + ", up to an hour"
	}
	if beginning := c.request.Beginning(); beginning != nil {
		c.affinity = routing.Hash(beginning)
		c.keepTogether(string(beginning))
	}
	return nil
}

// forward sends a request to a replica. If the client wants events, it delivers them. Afterwards, the request may be
// recorded or replayed to a canary. The response is valid until the call is freed.
func (p *pipeline) forward(c *call, compose composer) (*replicaResponse, error) {
	if err := c.enter(); err != nil {
		return nil, err
	}
	c.recorded = p.records.Sample()
	defer c.releaseReplica()
	a, sent, err := p.retrier.do(c, compose, p.fillAttempt)
	if err != nil {
		return nil, err
	}
	c.out = a.buffer
	c.servedBy(a.version, a.replica)

	if s := a.events; s != nil {
		c.reply = s.reply
		c.describeAnswer(c.stream)
		a.Body, err = s.deliver()
		countCanary(s.ctx, a.version.Rollout, s.first, a, err)
	}
	if c.relayed() && a.Status == http.StatusOK {
		a.replica.MarkFree()
		countsOf(c.target).slots.answered(time.Since(c.replicaSince))
	}
	if err != nil {
		return nil, err
	}
	if c.recorded {
		p.records.Add(recordOf(c, sent.encodedRequest, a))
	}
	p.shadows.add(c, sent.caller, a)
	return a, nil
}

func recordOf(c *call, sent encodedRequest, a *replicaResponse) record.Record {
	rec := record.Record{
		Time: c.startedAt, Model: c.model, Version: a.version.Number, Alloc: a.replica.Alloc, Status: a.Status,
		Took:     time.Since(c.startedAt),
		Request:  record.Body{Parts: sent.body, Encoding: sent.encoding()},
		Response: record.Body{Parts: [][]byte{a.Body}, Encoding: bodyEncoding(a.Header)},
	}
	if c.filledFor != nil {
		rec.Features = c.features.Record(c.filledFor)
	}
	if sent.relay != nil {
		path, _, _ := strings.Cut(sent.relay.path, "?")
		rec.Route = sent.relay.method + " " + path
	}
	return rec
}

// relay serves a request whose body names the model, using the response cache if the model enables it.
func (p *pipeline) relay(c *call, request encodedRequest) (*foreignAnswer, error) {
	a := &foreignAnswer{status: http.StatusOK}
	load := func() (*oip.Response, error) {
		response, err := p.forward(c, request.composer())
		if err != nil {
			return nil, err
		}
		if response.Status != http.StatusOK {
			return nil, newRejection(response.Status, response.Body)
		}
		a.contentType = response.Header("Content-Type")
		return &oip.Response{Outputs: []oip.Tensor{bytesAsTensor("answer", response.Body)}}, nil
	}

	var response *oip.Response
	var err error
	if v := p.cachedVersion(c); v != nil && !c.route.Streams {
		key := &oip.Request{Inputs: []oip.Tensor{bytesAsTensor(c.route.Name, c.request.Rest)}}
		response, err = p.cached(c, v, key, load)
	} else {
		response, err = load()
	}
	if err != nil {
		return nil, err
	}
	a.body = response.Outputs[0].Data
	return a, nil
}

// bytesAsTensor wraps a body for the cache.
func bytesAsTensor(name string, b []byte) oip.Tensor {
	return oip.Tensor{Name: name, Datatype: oip.UINT8, Shape: []int64{int64(len(b))}, Data: b}
}

// binary returns a composer that encodes r in binary form. It reduces r's queue timeout by the time already spent.
func (c *call) binary(r *oip.Request) composer {
	return func() (encodedRequest, error) {
		adjusted := *r // change a copy, because each retry subtracts from the original timeout
		if timeout := r.Timeout(); timeout > 0 {
			left := max(time.Microsecond, timeout-time.Since(c.startedAt))
			adjusted.Parameters = maps.Clone(r.Parameters)
			adjusted.Parameters["timeout"] = uint64(left.Microseconds())
		}
		return encodeBinary(&adjusted)
	}
}

// encodedRequest is a request in the form in which a replica receives it.
type encodedRequest struct {
	header []http1.Field
	body   [][]byte
	relay  *relay // nil for tensors
}

// relay describes a request that is not for a version's inference path.
type relay struct {
	method, path string
	head         func(model string) []byte // returns the first part of the body, unless it is nil
	opaque       bool                      // the replica is a plain HTTP service
}

func (e encodedRequest) composer() composer { return func() (encodedRequest, error) { return e, nil } }

// repeatable reports whether a replica that has begun the request may be followed by another. Inference has no side
// effects, but a plain HTTP service may.
func (e encodedRequest) repeatable() bool {
	return e.relay == nil || !e.relay.opaque || e.relay.method == http.MethodGet || e.relay.method == http.MethodHead
}

// addressed returns the request with the replica's name for the model.
func (e encodedRequest) addressed(v *routing.Version, to *routing.Replica) encodedRequest {
	if e.relay == nil || e.relay.head == nil {
		return e
	}
	name := cmp.Or(to.ServedName, v.Metadata.Name)
	if to.Protocol == "" {
		name += ":" + strconv.FormatUint(v.Number, 10)
	}
	e.body = [][]byte{e.relay.head(name), e.body[1]}
	return e
}

// clone returns a copy that outlasts the call's buffer.
func (e encodedRequest) clone() encodedRequest {
	e.header = slices.Clone(e.header)
	if e.relay != nil && e.relay.head != nil {
		e.body = [][]byte{e.body[0], slices.Clone(e.body[1])}
	} else {
		e.body = [][]byte{slices.Concat(e.body...)}
	}
	return e
}

func encodeBinary(r *oip.Request) (encodedRequest, error) {
	head, tail, err := r.Encode(nil, true)
	header := []http1.Field{
		{Name: "Content-Type", Value: "application/octet-stream"},
		{Name: oip.HeaderLength, Value: strconv.Itoa(len(head))},
	}
	return encodedRequest{header: header, body: append([][]byte{head}, tail...)}, err
}

// encoding returns the bodyEncoding of the request.
func (e encodedRequest) encoding() string {
	return bodyEncoding(func(name string) string {
		if i := slices.IndexFunc(e.header, func(f http1.Field) bool { return f.Name == name }); i >= 0 {
			return e.header[i].Value
		}
		return ""
	})
}

// decode parses the request. If the request is a gRPC message, the result asks for binary outputs.
func (e encodedRequest) decode() (*oip.Request, error) {
	encoding := e.encoding()
	if encoding == "0" {
		return nil, oip.Errorf(http.StatusBadRequest,
			"the model takes entity keys, so it needs named inputs: remove the header %s: 0", oip.HeaderLength)
	}
	body := e.body[0]
	if len(e.body) > 1 {
		body = slices.Concat(e.body...)
	}
	r, err := oip.DecodeRequestAs(body, encoding)
	if err == nil && encoding == oip.ContentProtobuf {
		r = withBinaryOutputs(r)
	}
	return r, err
}

func withBinaryOutputs(r *oip.Request) *oip.Request {
	all := *r
	all.BinaryOutput = true
	all.Outputs = slices.Clone(r.Outputs)
	for i := range all.Outputs {
		all.Outputs[i].Binary = true
	}
	return &all
}

// run sends a decoded request to a replica. The response aliases the call's buffer.
func (p *pipeline) run(c *call, r *oip.Request) (*oip.Response, error) {
	a, err := p.forward(c, c.binary(withBinaryOutputs(r)))
	if err != nil {
		return nil, err
	}
	if a.Status != http.StatusOK {
		return nil, a.asError()
	}
	return a.decode()
}

// respond serves a decoded request, using the response cache if the model enables it.
func (p *pipeline) respond(c *call, r *oip.Request) (*oip.Response, error) {
	c.readOptions(r)
	v := p.cachedVersion(c)
	if v == nil || c.sequence != "" {
		return p.run(c, r)
	}
	filled := r // the key covers what the model gets, so a changed feature never finds an old response
	if v.Features != nil {
		var err error
		if filled, err = p.fill(c, v.Features, r); err != nil {
			if c.features == nil || v.Rollout == nil {
				return nil, err
			}
			return p.run(c, r) // fails in the same way, and judges the canary
		}
	}
	response, err := p.cached(c, v, filled, func() (*oip.Response, error) { return p.run(c, r) })
	if err != nil {
		return nil, err
	}
	response.ID = r.ID
	return response, nil
}

// cached returns v's response to a request from the cache, or else from load.
func (p *pipeline) cached(
	c *call, v *routing.Version, r *oip.Request, load func() (*oip.Response, error),
) (*oip.Response, error) {
	key := v.CacheKey + ":" + cache.Digest(r)
	response, hit, err := p.cache.Get(c.ctx, key, func(shared bool) (*oip.Response, bool, error) {
		if shared { // other requests need the response even if this client disconnects
			clientCtx := c.ctx
			defer func() { c.ctx = clientCtx }()
			var cancel context.CancelFunc
			c.ctx, cancel = p.detach(c)
			defer cancel()
		}
		response, err := load()
		// Another version may have answered if the replicas of v went away. Such a response must not be cached under
		// v's key.
		keep := c.version == v.Number && c.rolloutID == v.RolloutID() && c.filledFor.Same(v.Features)
		return response, keep, err
	})
	if err != nil {
		return nil, err
	}
	result := cacheMiss
	if hit {
		result, c.version, c.rolloutID = cacheHit, v.Number, v.RolloutID()
	}
	c.cache = cacheStatus[result]
	countsOf(c.target).cache[result].add(time.Since(c.startedAt))
	return response, nil
}

// detach returns a context that has the time limits of a call, but outlasts its client.
func (p *pipeline) detach(c *call) (context.Context, context.CancelFunc) {
	ctx := context.WithoutCancel(c.ctx)
	deadline, limited := c.ctx.Deadline()
	switch ofClient := c.relayed() || deadline.Sub(c.startedAt) < p.timeout*9/10; {
	case limited && ofClient:
		return context.WithDeadline(ctx, deadline)
	case c.relayed(): // its watchdog limits it
		return context.WithCancel(ctx)
	}
	return context.WithTimeoutCause(ctx, p.timeout, http1.ErrRequestTimeout)
}

// cachedVersion returns the version that would serve c. It returns nil if that version does not use the cache.
func (p *pipeline) cachedVersion(c *call) *routing.Version {
	if c.target == nil || !c.target.Cached {
		return nil
	}
	versions, missing := p.router.Table().Candidates(c.model, c.ref, c.rollout)
	if missing != nil {
		return nil
	}
	if v := routing.Preferred(versions); v.Cached {
		return v
	}
	return nil
}

// Cache lookup results. They index cacheStatus, which holds the header values (RFC 9211).
const (
	cacheMiss = iota
	cacheHit
)

var cacheStatus = [2]string{"rxvision; fwd=miss", "rxvision; hit"}

const cacheHeader = "Cache-Status"
