package consoleapi

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	inference "github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/api/internal/query"
)

// gatewayRequest returns the request with which the console tries a version of a model. The parameter "task" is the
// name of a task or of a route. For a photo, "labels" is passed on.
func gatewayRequest(ctx context.Context, r *endpoint.Request, gateway *url.URL, version int64) (*http.Request, error) {
	name := r.Query.Get("task")
	names := slices.Concat(task.Names(task.Photos), task.Names(task.Texts),
		[]string{inference.Infer, inference.Chat, inference.Metadata})
	if !slices.Contains(names, name) {
		return nil, endpoint.BadRequest("unknown task %q: use one of %s", errtext.Clip(name), strings.Join(names, ", "))
	}
	isPhoto := task.Named(task.Photos, name) != nil
	i := slices.IndexFunc(inference.Table, func(row *inference.Route) bool {
		return (isPhoto && row.Codec == inference.Photo) || (!isPhoto && row.Name == name)
	})
	at := inference.Match{Route: inference.Table[i], Model: r.Params["model"], Part: name}
	if version > 0 {
		at.Version = fmt.Sprint(version)
	}
	address := gateway.JoinPath(at.URLPath()).String()
	if labels := r.Query.Get("labels"); isPhoto && labels != "" {
		address += "?labels=" + url.QueryEscape(labels)
	}
	if !at.Infers() {
		return http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	}

	var body io.Reader = http.MaxBytesReader(r.Writer, r.Body, maxTryRequest)
	length := r.ContentLength
	if at.NamesModelInBody() { // the JSON is written here, so that it names the model that was authorized and audited
		text, err := io.ReadAll(http.MaxBytesReader(r.Writer, r.Body, maxTryText))
		if err != nil {
			return nil, endpoint.BadRequest("read the text, which may have %d bytes: %v", maxTryText, err)
		}
		encoded, err := json.Marshal(textRequest(at, string(text)))
		if err != nil {
			return nil, err
		}
		body = bytes.NewReader(encoded)
		length = int64(len(encoded))
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodPost, address, body)
	if err != nil {
		return nil, err
	}
	req.ContentLength = length
	req.Header.Set("Content-Type", "application/json")
	if isPhoto {
		req.Header.Set("Content-Type", "application/octet-stream")
	}
	return req, nil
}

// textRequest returns the request for a text. If the task has a query, that is the first line, and each other line
// is a document.
func textRequest(at inference.Match, text string) any {
	model := strings.TrimSuffix(at.Model+":"+at.Version, ":")
	t := task.Named(task.Texts, at.Name)
	if t == nil {
		messages := []map[string]string{{"role": "user", "content": text}}
		return map[string]any{"model": model, "messages": messages, "max_tokens": maxTryTokens, "stream": true}
	}
	q := task.Question{Model: model, Texts: []string{text}}
	if t.About().HasQuery {
		first, rest, _ := strings.Cut(text, "\n")
		q.Query = first
		q.Texts = strings.FieldsFunc(rest, func(r rune) bool { return r == '\n' })
	}
	return t.Ask(q)
}

// tryModel sends a photo, a text or tensors to a gateway with the caller's token, and returns the gateway's JSON.
// The answer to a chat comes as events.
func (h *Handlers) tryModel(r *endpoint.Request) (any, error) {
	c := h.cfg
	if c.Gateway == nil {
		return nil, endpoint.NotImplemented("this server knows no gateway: start it with --gateway-url")
	}
	version, err := query.Int(r.Query, "version", 0)
	if err := errors.Join(err, cluster.ValidModelName(r.Params["model"])); err != nil {
		return nil, err
	}
	if version < 0 {
		return nil, endpoint.BadRequest("invalid version %d: use a version's number, or 0 for the default", version)
	}
	if err := r.Acquire(h.tries); err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(r.Context(), tryTimeout)
	context.AfterFunc(r.Context(), cancel)                                               // a stream outlasts this function
	_ = http.NewResponseController(r.Writer).SetReadDeadline(time.Now().Add(tryTimeout)) // unsupported by test recorders
	req, err := gatewayRequest(ctx, r, c.Gateway, version)
	if err != nil {
		return nil, err
	}
	if secret := acl.Secret(r.Header); secret != "" {
		req.Header.Set("Authorization", "Bearer "+secret)
	}
	res, err := c.GatewayTransport.RoundTrip(req) // follows no redirect, which would take the token elsewhere
	if err != nil {
		return nil, fmt.Errorf("call the gateway at %s: %w", c.Gateway.Host, err)
	}
	if res.StatusCode == http.StatusOK && r.Query.Get("task") == inference.Chat {
		return relayEvents(res.Body), nil
	}
	defer res.Body.Close()
	return relayAnswer(res)
}

// relayEvents passes a gateway's events on as they come, and closes them.
func relayEvents(events io.ReadCloser) endpoint.Stream {
	return func(w http.ResponseWriter) error {
		defer events.Close()
		w.Header().Set("Content-Type", "text/event-stream")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		lines := bufio.NewScanner(io.LimitReader(events, maxTryResponse))
		for lines.Scan() {
			if _, err := fmt.Fprintln(w, lines.Text()); err != nil {
				return err
			}
			_ = http.NewResponseController(w).Flush() // an error shows in the next write
		}
		return lines.Err()
	}
}

// relayAnswer returns a gateway's response as JSON or as an error. Its headers are dropped: a model's owner controls
// the response, and a browser must never take it for a page of this server.
func relayAnswer(res *http.Response) (any, error) {
	answer, err := io.ReadAll(io.LimitReader(res.Body, maxTryResponse+1))
	switch {
	case err != nil:
		return nil, fmt.Errorf("read the gateway's response: %w", err)
	case len(answer) > maxTryResponse:
		return nil, cluster.Errorf(cluster.CodeTooLarge,
			"the response has more than %d bytes: call the gateway directly", maxTryResponse)
	case res.StatusCode != http.StatusOK:
		failure := struct{ Error string }{"the gateway responded with " + res.Status}
		_ = json.Unmarshal(answer, &failure)                // keeps the status if the body is something else
		var nested struct{ Error struct{ Message string } } // as in the OpenAI API
		if json.Unmarshal(answer, &nested) == nil && nested.Error.Message != "" {
			failure.Error = nested.Error.Message
		}
		status := max(res.StatusCode, http.StatusBadRequest)
		return nil, endpoint.WithStatus(status, endpoint.BadRequest("%s", strings.TrimSpace(failure.Error)))
	}
	return endpoint.Stream(func(w http.ResponseWriter) error { // not decoded, since tensors may hold NaN
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		_, err := w.Write(answer)
		return err
	}), nil
}
