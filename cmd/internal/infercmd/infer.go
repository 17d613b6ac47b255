// Package infercmd implements the commands that call a model: infer and bench.
package infercmd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/draw"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/sendfiles"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/vision"
)

// maxInferResponse is the maximum size of a response, in bytes. Servers have lower, configurable limits.
const maxInferResponse = 2 << 30

// modelServer holds the flags that select the gateway or worker to call.
type modelServer struct{ address, gateway, ca string }

func (s *modelServer) add(f *pflag.FlagSet) {
	f.StringVar(&s.address, "address", "", "URL or HOST:PORT of a gateway or worker (default: $RXVISION_GATEWAY, "+
		"then the saved login, then the local gateway at "+local.DefaultGatewayAddr+
		`, then "rxvision serve" at `+local.DefaultWorkerAddr+")")
	f.StringVar(&s.gateway, "gateway", "", "alias for --address")
	_ = f.MarkHidden("gateway") // cannot fail: the flag exists
	f.StringVar(&s.ca, "ca-cert", "",
		"PEM file of the CA that signed the gateway's or worker's certificate (default: $NOMAD_CACERT, "+
			"then the system's CAs)")
}

func (s *modelServer) target(ctx context.Context) (bench.Target, error) {
	saved, _ := login.Load() // TargetAt reports the error
	address := cmp.Or(s.address, s.gateway, connect.SavedGateway(saved))
	if address == "" {
		address = localModelServer(ctx)
	}
	return TargetAt(address, s.ca)
}

// New returns the command `rxvision infer`.
func New() *cobra.Command {
	var (
		server   modelServer
		tensors  string
		query    string
		texts    []string
		photos   PhotoOptions
		asJSON   bool
		parallel int
	)
	cmd := &cobra.Command{
		Use:   "infer MODEL [IMAGE|FOLDER...]",
		Short: "Run a model on images, texts, other files or tensors",
		Long: `Sends inference requests to a model and prints the results. Specify MODEL as NAME, NAME@ALIAS
or NAME:VERSION.

If the model has image settings, the command prints the classes, objects, segments, depths or
embedding of each image (JPEG, PNG, WebP, TIFF, AVIF, HEIC, GIF or BMP). Use --json to see masks
and points, or --draw to see them in the image.

A folder stands for all images below it. Several files are sent at a time, and their results are
printed in order as they come. A bad file is named, and does not stop the others; the exit code
is then 1.

If the model or ensemble has a single BYTES input, each file is sent unchanged. The output shows
one row per detected object and the first values of larger tensors. Use --json to see all values.

With --text, the command prints the embedding or the classes of each text. With --query too, it
ranks the texts by their relevance to the query.

A language model answers each --text as a chat message, and the answer is printed as it comes.
For embeddings from such a server, add --task embed. Files for it, as for Whisper, are sound
files: the command prints their transcripts.

With --tensors, the command sends an Open Inference Protocol request from a JSON file and prints
the response.`,
		Example: "  rxvision infer fashion examples/fashion/images\n  rxvision infer ocr photo.png\n  rxvision infer " +
			"fashion --tensors request.json",
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			defer func() { err = withTokenHint(err) }()
			if err := photos.check(args[1:]); err != nil {
				return err
			}
			if parallel < 1 || parallel > bench.MaxIdleConnections {
				return fmt.Errorf("--parallel %d: use 1 to %d", parallel, bench.MaxIdleConnections)
			}
			target, err := server.target(cmd.Context())
			if err != nil {
				return err
			}
			client := target.Client()
			model, version := apitype.SplitModel(args[0])
			embed := texts != nil && photos.task == "embed"
			if embed {
				photos.task = ""
			}
			switch {
			case texts != nil && (tensors != "" || len(args) > 1):
				return errors.New("--text cannot be combined with files or --tensors: repeat --text for each text")
			case texts == nil && query != "":
				return errors.New("--query needs the texts to rank: add --text for each")
			case len(args) == 1 && photos != (PhotoOptions{OptionFlags: modelfiles.OptionFlags{TopK: photos.TopK}}):
				return errors.New("options such as --threshold and --labels apply only to images")
			case texts != nil:
				q := task.Question{Model: args[0], Query: query, Texts: texts, Top: photos.TopK}
				return inferTexts(cmd.Context(), client, q, embed, asJSON, cmd.OutOrStdout())
			case tensors != "" && len(args) > 1:
				return fmt.Errorf("expected files or --tensors, got %s and --tensors %s", strings.Join(args[1:], " "), tensors)
			case tensors != "":
				return inferTensors(cmd.Context(), client, model, version, tensors, cmd.OutOrStdout())
			case len(args) == 1:
				return errors.New("expected files such as images, --text TEXT or --tensors FILE, got none")
			}
			meta, err := fetchMetadata(cmd.Context(), client, model, version)
			if err != nil {
				return err
			}
			takesFiles := len(meta.Inputs) == 1 && meta.Inputs[0].Datatype == oip.BYTES
			if takesFiles && photos.draw != "" {
				return fmt.Errorf("--draw: model %s returns tensors, not labels and boxes", model)
			}
			if takesFiles && photos != (PhotoOptions{}) {
				return fmt.Errorf("model %s returns tensors: omit the options for images, such as --threshold", model)
			}
			call := fileCall{cmd, client, meta, version, parallel, asJSON}
			if hasOpenAIServer(meta) {
				if photos != (PhotoOptions{}) {
					return fmt.Errorf("model %s takes texts or sound files: omit the options for images", model)
				}
				return call.transcribe(args[0], args[1:])
			}
			if takesFiles {
				return call.sendUnchanged(args[1:])
			}
			return call.sendImages(&photos, args[1:])
		},
	}
	f := cmd.Flags()
	server.add(f)
	f.StringVar(&tensors, "tensors", "", "file containing a JSON inference request, or - for standard input")
	f.StringArrayVar(&texts, "text", nil, "text to answer, embed, classify or rank; repeat the flag for several texts")
	f.StringVar(&query, "query", "", "query by which a reranker ranks the texts")
	f.IntVar(&photos.TopK, "top-k", 0,
		"number of classes, detections or ranked texts to print (default: the best class, or all)")
	photos.Add(f)
	f.StringVar(&photos.Labels, "labels", "", "labels for zero-shot classification, with commas or as a JSON array")
	f.StringVar(&photos.task, "task", "", "task to ask for, such as embed (default: the model's own)")
	f.StringVar(&photos.draw, "draw", "", "PNG file to write, showing the image with its results")
	f.IntVar(&parallel, "parallel", sendfiles.DefaultParallel, "files to send at a time")
	f.BoolVar(&asJSON, "json", false, "print the full output as JSON")
	return cmd
}

// withTokenHint adds advice about NOMAD_TOKEN to authentication and authorization errors.
func withTokenHint(err error) error {
	if status := oip.StatusOf(err); status == http.StatusUnauthorized || status == http.StatusForbidden {
		return fmt.Errorf("%w; set NOMAD_TOKEN to a token that may use the model", err)
	}
	return err
}

// localModelServer returns the address of the local gateway, or of the local worker if only the worker is listening.
func localModelServer(ctx context.Context) string {
	for _, addr := range []string{local.DefaultGatewayAddr, local.DefaultWorkerAddr} {
		if c, err := (&net.Dialer{Timeout: time.Second}).DialContext(ctx, "tcp", addr); err == nil {
			c.Close()
			return addr
		}
	}
	return local.DefaultGatewayAddr
}

// Classified is the result for one image.
type Classified struct {
	Image            string
	LatencyMS        float64
	*vision.Response        // nil after an error
	Error            string `json:",omitempty"`

	file []byte // for --draw
}

// PhotoOptions holds the flags for models that take images.
type PhotoOptions struct {
	modelfiles.OptionFlags
	Labels, task, draw string
}

func (o *PhotoOptions) check(files []string) error {
	switch {
	case o.TopK < 0:
		return fmt.Errorf("--top-k %d: use 1 or more, or omit the flag", o.TopK)
	case o.draw == "":
		return nil
	case len(files) != 1:
		return fmt.Errorf("--draw: expected one image, got %d", len(files))
	case !strings.EqualFold(filepath.Ext(o.draw), ".png"):
		return fmt.Errorf("--draw %s: the file is a PNG, so end its name with .png", o.draw)
	}
	from, _ := os.Stat(files[0]) // a missing file is not the same as any other
	if from != nil && from.IsDir() {
		return fmt.Errorf("--draw: expected one image, got the folder %s", files[0])
	}
	if to, _ := os.Stat(o.draw); os.SameFile(from, to) {
		return fmt.Errorf("--draw %s would overwrite the image: choose another name", o.draw)
	}
	return nil
}

// path returns the path and the query of the requests to a model. Its record is nil if it has no image settings.
func (o *PhotoOptions) path(record *vision.Record, model, version string) (string, error) {
	settings := task.Postprocess{Task: task.Classify}
	if record != nil {
		settings = record.Postprocess
	}
	settings.Task = cmp.Or(o.task, settings.Task)
	if !slices.Contains(vision.Tasks, settings.Task) {
		return "", fmt.Errorf("--task %s: use one of %s", o.task, strings.Join(vision.Tasks, ", "))
	}
	if settings.Traits().Undrawable && o.draw != "" {
		return "", fmt.Errorf("--draw: model %s returns an embedding, not labels and boxes", model)
	}
	query := o.Values()
	if o.Labels != "" {
		query.Set("labels", o.Labels)
	}
	if settings.Task == task.Classify && len(query) == 0 && settings.TopK == 0 {
		query.Set("top_k", "1")
	}
	_, err := task.ParseOptions(query)
	return bench.ModelPath("/v1", model, version, settings.Task) + "?" + query.Encode(), err
}

// A fileCall sends files to a model and prints the results.
type fileCall struct {
	cmd      *cobra.Command
	client   *oip.Client
	meta     oip.ModelMetadata
	version  string
	parallel int
	asJSON   bool
}

// SendImage posts one image file, and returns the result with its latency.
func SendImage(ctx context.Context, client *oip.Client, path string, file []byte) (r Classified, err error) {
	started := time.Now()
	response, err := post(ctx, client, path, "application/octet-stream", file)
	r.LatencyMS = float64(time.Since(started).Microseconds()) / 1000
	if err != nil {
		return r, err
	}
	r.Response = new(vision.Response)
	return r, json.Unmarshal(response, r.Response)
}

func (c *fileCall) sendImages(o *PhotoOptions, paths []string) error {
	record, _ := vision.Parse(c.meta) // without settings, the server explains what is missing
	path, err := o.path(record, c.meta.Name, c.version)
	if err != nil {
		return err
	}

	p := &imagePrinter{out: c.cmd.OutOrStdout(), notices: c.cmd.ErrOrStderr(), asJSON: c.asJSON}
	s := sendfiles.Sender[Classified]{
		Parallel: c.parallel, Extensions: batch.ImageExtensions, Notices: p.notices, Flush: p.flush,
	}
	s.Send = func(ctx context.Context, file []byte) (Classified, error) {
		r, err := SendImage(ctx, c.client, path, file)
		if record == nil && oip.StatusOf(err) == http.StatusUnprocessableEntity {
			err = fmt.Errorf("%w; to send tensors, use --tensors FILE", err)
		}
		if o.draw != "" {
			r.file = file
		}
		return r, err
	}
	s.Done = func(file string, r Classified, err error) error {
		r.Image = file
		if err != nil {
			r.Error = err.Error()
		}
		if err := p.add(r); err != nil || o.draw == "" {
			return err
		}
		if err := draw.File(c.cmd.Context(), o.draw, r.file, &r.Result); err != nil {
			return fmt.Errorf("--draw: %w", err)
		}
		return nil
	}
	return errors.Join(s.Run(c.cmd.Context(), paths), p.close())
}

// An imagePrinter writes results as they come, as one table or one JSON array.
type imagePrinter struct {
	out, notices io.Writer
	asJSON       bool

	count   int
	version uint64       // of the last result
	pending []Classified // rows of the table
	heading string       // the last one written, without its spacing
}

func (p *imagePrinter) add(r Classified) error {
	if r.Response != nil {
		if p.version != 0 && r.Version != p.version {
			fmt.Fprintf(p.notices, "Warning: %q is answered by version %d, and the file before it by version %d: "+
				"to prevent that, name the model as NAME:VERSION\n", r.Image, r.Version, p.version)
		}
		p.version = r.Version
	}
	p.count++
	if p.asJSON {
		text, err := json.MarshalIndent(r, "  ", "  ")
		if err == nil {
			_, err = fmt.Fprintf(p.out, "%s\n  %s", map[bool]string{true: "[", false: ","}[p.count == 1], text)
		}
		return err
	}
	if r.Response == nil {
		return nil
	}

	for _, warning := range r.Warnings {
		fmt.Fprintf(p.notices, "Warning: %s: %s\n", show.Printable(r.Image), show.Printable(warning))
	}
	p.pending = append(p.pending, r)
	return nil
}

func (p *imagePrinter) flush() error {
	var text strings.Builder
	_ = PrintClassified(&text, p.pending) // cannot fail
	p.pending = nil
	first, rest, found := strings.Cut(text.String(), "\n")
	if heading := strings.Join(strings.Fields(first), " "); found && !strings.HasPrefix(p.heading, heading) {
		p.heading = heading
		rest = text.String()
	}
	_, err := io.WriteString(p.out, rest)
	return err
}

func (p *imagePrinter) close() (err error) {
	if p.asJSON && p.count > 0 {
		_, err = io.WriteString(p.out, "\n]\n")
	}
	return err
}

// PrintClassified prints the results of images as a table.
func PrintClassified(w io.Writer, results []Classified) error {
	var rows [][]string
	heading := "IMAGE|LABEL|CONFIDENCE|LATENCY"
	for _, r := range results {
		name, took := r.Image, fmt.Sprintf("%.1f ms", r.LatencyMS)
		switch {
		case len(r.Embedding) > 0:
			heading = "IMAGE|EMBEDDING|LATENCY"
			rows = append(rows, []string{name, task.SummarizeVector(r.Embedding), took})
		case r.Depth != nil:
			heading = "IMAGE|DEPTH|LATENCY"
			rows = append(rows, []string{name, fmt.Sprintf("%.4g to %.4g", r.Depth.Min, r.Depth.Max), took})
		case len(r.Classes)+len(r.Segments) == 0:
			rows = append(rows, []string{name, "nothing found", "", took})
		}
		for _, s := range r.Segments {
			heading = "IMAGE|LABEL|PIXELS|LATENCY"
			rows = append(rows, []string{name, show.Printable(s.Label), strconv.Itoa(s.Area), took})
			name, took = "", ""
		}
		for _, c := range r.Classes {
			row := []string{name, show.Printable(c.Label), fmt.Sprintf("%.1f %%", 100*c.Probability), took}
			if len(c.Box) == 4 {
				heading = "IMAGE|LABEL|CONFIDENCE|LATENCY|LEFT,TOP,RIGHT,BOTTOM"
				row = append(row, fmt.Sprintf("%.0f,%.0f,%.0f,%.0f", c.Box[0], c.Box[1], c.Box[2], c.Box[3]))
			}
			rows = append(rows, row)
			name, took = "", ""
		}
	}
	if rows == nil {
		return nil
	}
	return show.Table(w, heading, rows)
}

// fetchMetadata returns a model's metadata.
func fetchMetadata(ctx context.Context, client *oip.Client, model, version string) (m oip.ModelMetadata, err error) {
	response, err := call(ctx, client, http.MethodGet,
		strings.TrimSuffix(bench.ModelPath("/v2", model, version, ""), "/"), nil)
	if err != nil {
		return m, err
	}
	if err := json.Unmarshal(response, &m); err != nil {
		return m, fmt.Errorf("model %s: invalid metadata: %w", model, err)
	}
	return m, nil
}

// sendUnchanged sends each file as the model's only input.
func (c *fileCall) sendUnchanged(paths []string) error {
	out := c.cmd.OutOrStdout()
	var printer outputPrinter
	s := sendfiles.Sender[*oip.Response]{Parallel: c.parallel, Notices: c.cmd.ErrOrStderr()}
	s.Send = func(ctx context.Context, file []byte) (*oip.Response, error) {
		return c.client.Infer(ctx, c.meta.Name, c.version, bench.FileRequest(c.meta.Inputs[0], file), true)
	}
	s.Done = func(file string, response *oip.Response, err error) error {
		switch {
		case err != nil:
			return nil
		case c.asJSON:
			response.ID = file // the lines must say which files have succeeded
			return writeResponse(out, response)
		}
		return printer.add(file, response.Outputs)
	}
	s.Flush = func() error {
		defer func() { printer = outputPrinter{} }()
		return printer.write(out)
	}
	return s.Run(c.cmd.Context(), paths)
}

// writeResponse writes a response as one line of JSON.
func writeResponse(w io.Writer, response *oip.Response) error {
	text, _, err := response.Encode(nil, &oip.Request{})
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(w, "%s\n", text)
	return err
}

func inferTensors(ctx context.Context, client *oip.Client, model, version, file string, out io.Writer) error {
	body, err := cli.ReadInput(file)
	if err != nil {
		return err
	}
	_, invalid := oip.DecodeRequest(body, -1)
	if invalid != nil && oip.Outline(body, -1) == nil { // a job's own server may take more than a worker
		return fmt.Errorf("%s: %w", file, invalid)
	}
	response, err := post(ctx, client, bench.ModelPath("/v2", model, version, "infer"), "application/json", body)
	if invalid != nil && oip.StatusOf(err) == http.StatusBadRequest {
		return fmt.Errorf("%s: %w", file, err)
	}
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(out, "%s\n", bytes.TrimSpace(response))
	return err
}

// post is shorthand for call with the POST method.
func post(ctx context.Context, client *oip.Client, path, contentType string, body []byte) ([]byte, error) {
	return call(ctx, client, http.MethodPost, path, body, "Content-Type", contentType)
}

// call sends a request with the given header name-value pairs and returns the response body. Any status other than
// 200 becomes an error with the server's message.
func call(ctx context.Context, client *oip.Client, method, path string, body []byte, header ...string) ([]byte, error) {
	answer, err := open(ctx, client, method, path, body, header...)
	if err != nil {
		return nil, err
	}
	defer answer.Close()
	response, err := io.ReadAll(io.LimitReader(answer, maxInferResponse+1))
	if len(response) > maxInferResponse {
		return nil, fmt.Errorf("the response from %s is larger than %s",
			client.BaseURL+path, cli.FormatBytes(maxInferResponse))
	}
	return response, err
}

// open is like call, but returns the body unread. The caller must close it.
func open(
	ctx context.Context, client *oip.Client, method, path string, body []byte, header ...string,
) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, method, client.BaseURL+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	resp, err := client.HTTP.Do(req)
	if err != nil {
		return nil, fmt.Errorf("%s cannot be reached; check that it is running, or set --address: %w",
			client.BaseURL, errors.Unwrap(err))
	}
	if resp.StatusCode != http.StatusOK {
		defer resp.Body.Close()
		response, _ := io.ReadAll(io.LimitReader(resp.Body, maxEvent)) // the status is enough
		var e oip.ErrorResponse
		if json.Unmarshal(response, &e) == nil && e.Error != "" {
			return nil, oip.Errorf(resp.StatusCode, "%s", e.Error)
		}
		var nested struct{ Error struct{ Message string } } // OpenAI's format
		if json.Unmarshal(response, &nested) == nil && nested.Error.Message != "" {
			return nil, oip.Errorf(resp.StatusCode, "%s", nested.Error.Message)
		}
		return nil, oip.Errorf(resp.StatusCode, "%s: %s", resp.Status, bytes.TrimSpace(response))
	}
	return resp.Body, nil
}

// isHTTPURL reports whether u is an http or https URL with a host.
func isHTTPURL(u *url.URL) bool {
	return u.Host != "" && (u.Scheme == "http" || u.Scheme == "https")
}

// TargetAt returns the gateway or worker at HOST:PORT or a URL. If NOMAD_TOKEN is set, it is sent with each request.
func TargetAt(address, ca string) (t bench.Target, err error) {
	if !strings.Contains(address, "://") {
		address = "http://" + address
	}
	t.Base, err = url.Parse(strings.TrimSuffix(address, "/"))
	if err != nil || !isHTTPURL(t.Base) {
		return t, fmt.Errorf("invalid address %q: want HOST:PORT or a URL", address)
	}
	t.Header = http.Header{}
	var savedToken string
	t.TLS, savedToken, err = connect.CredentialsFor(address, ca)
	if token := cmp.Or(os.Getenv("NOMAD_TOKEN"), savedToken); token != "" {
		t.Header.Set("X-Nomad-Token", token)
	}
	return t, err
}
