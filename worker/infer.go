package worker

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// isInfer reports whether http1 should pass a request directly to worker.infer.
func isInfer(method, path string) bool {
	at, found := findRoute(path)
	return found && at.Infers() && at.Allows(method)
}

// inference is one request over HTTP that runs a model.
type inference struct {
	*http1.Exchange
	at     route.Match // if the body names the model, Model and Version are set once it is read
	ids    tracing.IDs
	start  time.Time
	body   *[]byte
	memory reservation
}

// infer handles one inference request over HTTP.
func (w *worker) infer(x *http1.Exchange) {
	if w.draining.Load() {
		x.Close() // steer the next request to another worker
	}
	done, err := w.origins.Admit(x)
	if done {
		return
	}
	in := inference{Exchange: x, start: time.Now(), memory: reservation{budget: w.bodies}}
	in.at, _ = findRoute(x.Path())
	in.ids.Request = tracing.RequestID(x.Header(tracing.RequestHeader))
	x.SetHeader(tracing.RequestHeader, in.ids.Request)
	if err != nil {
		err = oip.Errorf(http.StatusForbidden, "%s", err)
	} else {
		err = w.tokens.admit(x.Header)
	}
	if err == nil {
		err = w.inferHTTP(&in)
	}
	if err != nil {
		in.fail(w.inferFailed(x.Context(), in.at.Model, in.ids, err), err)
	}
}

// fail responds with an error, in the format of the route.
func (in *inference) fail(status int, err error) {
	if retryable(status) {
		in.SetHeader("Retry-After", retryAfter)
	}
	if status == http.StatusUnauthorized {
		in.SetHeader("WWW-Authenticate", "Bearer")
	}
	in.SetHeader("Content-Type", "application/json")

	code := oip.CodeOf(err)
	var body []byte
	switch {
	case in.at.Codec != route.JSON:
		body, _ = json.Marshal(oip.ErrorResponse{Error: err.Error(), Code: code}) // cannot fail
	case code != "":
		failure := map[string]string{"message": err.Error(), "type": "invalid_request_error", "code": code}
		body, _ = json.Marshal(map[string]any{"error": failure}) // cannot fail
	default:
		body = openai.Failure(status, err.Error())
	}
	_ = in.Respond(status, body) // fails only if the client has disconnected
}

// inferHTTP finds a request's model, runs it and writes the response. If it returns an error, no response has been
// written.
func (w *worker) inferHTTP(in *inference) (err error) {
	// The inputs alias this buffer, so keep it out of the pool until the request is done with them.
	in.body = bufferFor(in.ContentLength())
	defer putBuffer(in.body)
	defer in.memory.release()
	if in.at.NamesModelInBody() {
		if err := w.readModelName(in); err != nil {
			return err
		}
	}

	s, m, err := w.repository.find(in.at.Model, in.at.Version)
	if err != nil {
		return err
	}
	defer m.life.RUnlock()
	in.SetHeader(oip.HeaderModelVersion, s.Version)
	span := w.trace(s, in.start, in.ids.Request, in.Header(tracing.Parent), in.Header(tracing.State))
	in.ids.Span = span
	defer func() {
		if err != nil {
			s.stats.failedWith(err, time.Since(in.start))
		}
		span.End(err)
	}()
	ctx, cancel, err := requestContext(in.Exchange, in.start)
	if err != nil {
		return err
	}
	defer cancel()

	var rows int64
	var t timings
	if in.at.Codec == route.JSON {
		rows, t, err = w.inferTexts(span.NewContext(ctx), in, m)
	} else {
		rows, t, err = w.inferTensors(span.NewContext(ctx), in, s, m)
	}
	if err != nil {
		return err
	}
	t.addToSpan(span, in.start)
	s.stats.succeeded(rows, t)
	s.stats.sent(t.output)
	return nil
}

// inferTensors answers a request with tensors or a photo.
func (w *worker) inferTensors(
	ctx context.Context, in *inference, s *served, m *model,
) (rows int64, t timings, _ error) {
	format, err := formatOf(in.Exchange, in.at)
	if err != nil {
		return 0, t, err
	}
	if err := w.readBody(in.Exchange, in.body, &in.memory); err != nil {
		return 0, t, err
	}
	request, err := format.decode(in.Exchange, m, in.body)
	if err != nil {
		return 0, t, err
	}

	decoded := time.Since(in.start)
	result, t, err := w.runModel(ctx, m, &request)
	if err != nil {
		return 0, t, err
	}
	defer result.release()
	t.input += decoded
	executed := time.Now()

	response := &oip.Response{ModelName: s.Name, ModelVersion: s.Version, ID: request.ID, Outputs: result.outputs}
	err = format.respond(in.Exchange, &request, response, t.queue)
	t.output = time.Since(executed)
	return m.rows(&request), t, err
}

// modelName is the field "model" of a request. Decoding never copies a long value.
type modelName string

func (n *modelName) UnmarshalJSON(text []byte) error {
	if len(text) > oip.MaxName {
		return errors.New("model: the name is too long")
	}
	return json.Unmarshal(text, (*string)(n))
}

// readModelName reads a JSON body, and takes the model from it without decoding the other fields.
func (w *worker) readModelName(in *inference) error {
	if err := w.readBody(in.Exchange, in.body, &in.memory); err != nil {
		return err
	}
	var request struct{ Model modelName }
	if err := json.Unmarshal(*in.body, &request); err != nil {
		return oip.Errorf(http.StatusBadRequest, "invalid request: %.200s", err.Error())
	}
	in.at.Model, in.at.Version, _ = strings.Cut(string(request.Model), ":")
	return nil
}

// inferTexts answers a request for a text task.
func (w *worker) inferTexts(ctx context.Context, in *inference, m *model) (rows int64, t timings, _ error) {
	handler, err := m.tasks.Handler(in.at.Name)
	if err != nil {
		return 0, t, oip.Errorf(http.StatusBadRequest, "model %q does not %s: %v",
			m.metadata.Name, task.Named(task.Texts, in.at.Name).About().Verb, err)
	}
	size := int64(len(*in.body))
	if largest := w.bodies.limit / (1 + task.ParseFactor); size > largest {
		return 0, t, oip.TooLarge(size, largest, memorySetting)
	}
	if err := in.memory.addEstimate(task.ParseFactor * len(*in.body)); err != nil {
		return 0, t, err
	}
	work, err := handler.Prepare(ctx, &task.Input{Body: *in.body, Batches: m.textBatches, Reserve: in.memory.addEstimate})
	if err != nil {
		return 0, t, err
	}

	prepared := time.Since(in.start)
	ticket, err := m.batcher.texts.admitTexts(ctx, work.Runs)
	if err != nil {
		return 0, t, err
	}
	defer ticket.leave(ctx)
	informs := in.Header(oip.HeaderProgress) == "1"
	t, err = m.perform(ctx, work, nil, func(run *task.Run) {
		ticket.advance(int64(run.Tokens))
		in.Extend()
		if informs && ticket.left > 0 {
			in.Processing()
		}
	})
	if err != nil {
		return 0, t, err
	}
	t.input = prepared
	executed := time.Now()

	in.SetHeader("Content-Type", "application/json")
	in.SetHeader(oip.HeaderQueueTime, strconv.FormatInt(t.queue.Microseconds(), 10))
	_ = in.Respond(http.StatusOK, work.Answer().JSON) // fails only if the client has disconnected
	t.output = time.Since(executed)
	return int64(work.Rows), t, nil
}

// requestContext returns the request's context, limited by its timeout header if there is one.
func requestContext(x *http1.Exchange, start time.Time) (context.Context, context.CancelFunc, error) {
	limit := x.Header(oip.HeaderTimeout)
	if limit == "" {
		return x.Context(), func() {}, nil
	}
	d, ok := oip.ParseTimeout(limit)
	if !ok {
		return nil, nil, oip.Errorf(http.StatusBadRequest,
			"%s: expected up to 8 digits and one of H, M, S, m, u, n, got %q", oip.HeaderTimeout, errtext.Clip(limit))
	}
	ctx, cancel := context.WithDeadline(x.Context(), start.Add(d))
	return ctx, cancel, nil
}
