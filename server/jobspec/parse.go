package jobspec

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	"github.com/hashicorp/nomad/api"
	"github.com/hashicorp/nomad/jobspec2"
)

// Source limits. The parsers are recursive, so nesting is limited to protect the stack. Operators are limited too,
// because a chain of them parses into a deep tree.
const (
	MaxSource    = 1 << 20 // bytes
	maxDepth     = 64      // nested brackets and templates
	maxOperators = 20_000
)

// Source formats, as named in job submissions.
const (
	FormatHCL  = "hcl2"
	FormatJSON = "json"
)

// ParseOptions supplies variables and file access to Parse.
type ParseOptions struct {
	// Vars holds NAME=VALUE pairs, as passed to `-var`.
	Vars []string
	// VarFiles holds the paths of local variable files.
	VarFiles []string
	// VarContent holds the contents of an additional variable file.
	VarContent string
	// Env is an environment whose NOMAD_VAR_name entries set variables.
	Env []string
	// AllowFS lets the source read local files through functions such as file() and fileset(). Leave it false for
	// untrusted sources.
	AllowFS bool
}

// Parse parses a job in HCL2 or JSON. A JSON job may be wrapped in {"Job": {…}}. The file name is used in messages,
// and relative paths in HCL are resolved against its directory.
//
// The job is returned as written; use FromAPI to validate it and fill in defaults. If the source is invalid, the
// error has type Problems and lists each parser error with its file, line and column.
func Parse(name string, src []byte, o ParseOptions) (*api.Job, Positions, error) {
	if name == "" {
		name = "job"
	}
	if err := checkSourceLimits(name, src); err != nil {
		return nil, nil, err
	}
	if isJSON(src) {
		return parseJSON(name, src)
	}
	return parseHCL(name, src, o)
}

// ParseContext is like Parse, but returns as soon as ctx is done. The evaluation cannot be interrupted and may run
// until the process exits, so use it only in CLI commands.
func ParseContext(ctx context.Context, name string, src []byte, o ParseOptions) (*api.Job, error) {
	type result struct {
		job *api.Job
		err error
	}
	parsed := make(chan result, 1)
	go func() {
		job, _, err := Parse(name, src, o)
		parsed <- result{job, err}
	}()
	select {
	case r := <-parsed:
		return r.job, r.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// Submission packages a source for the server, as `nomad job run` does. The server uses it to add line numbers to
// errors, and stores it for later retrieval. Variable files are read from the local disk.
func Submission(src []byte, o ParseOptions) (*api.JobSubmission, error) {
	s := &api.JobSubmission{Source: string(src), Format: FormatHCL}
	if isJSON(src) {
		s.Format = FormatJSON
		return s, nil
	}
	for _, v := range o.Vars {
		if k, v, ok := strings.Cut(v, "="); ok {
			if s.VariableFlags == nil {
				s.VariableFlags = map[string]string{}
			}
			s.VariableFlags[k] = v
		}
	}
	var files []string
	for _, path := range o.VarFiles {
		text, err := readBounded(path)
		if err != nil {
			return nil, fmt.Errorf("read variable file: %w", err)
		}
		files = append(files, text)
	}
	if o.VarContent != "" {
		files = append(files, o.VarContent)
	}
	s.Variables = strings.Join(files, "\n")
	return s, nil
}

func readBounded(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()
	b, err := io.ReadAll(io.LimitReader(f, MaxSource+1))
	if err != nil {
		return "", err
	}
	return string(b), checkSourceLimits(path, b)
}

func isJSON(src []byte) bool {
	src = bytes.TrimLeft(src, " \t\r\n")
	return len(src) > 0 && src[0] == '{'
}

func parseJSON(name string, src []byte) (*api.Job, Positions, error) {
	at := func(offset int64) string {
		offset = min(max(offset, 0), int64(len(src)))
		before := src[:offset]
		return fmt.Sprintf("%s:%d,%d: ",
			name, 1+bytes.Count(before, []byte("\n")), len(before)-bytes.LastIndexByte(before, '\n'))
	}
	bad := func(offset int64, format string, args ...any) (*api.Job, Positions, error) {
		return nil, nil, Problems{{Text: at(offset) + fmt.Sprintf(format, args...)}}
	}
	body := json.RawMessage(src)
	base := 0
	if raw, offset, ok := jobKey(src); ok {
		body = raw
		base = offset
	}
	job := &api.Job{}
	if err := json.Unmarshal(src, new(json.RawMessage)); err != nil {
		var syntax *json.SyntaxError
		if errors.As(err, &syntax) {
			return bad(syntax.Offset, "not valid JSON: %v", err)
		}
		return bad(0, "not valid JSON: %v", err)
	}
	if err := json.Unmarshal(body, job); err != nil {
		var wrong *json.UnmarshalTypeError
		if errors.As(err, &wrong) {
			return bad(int64(base)+wrong.Offset, "%s is a JSON %s, expected %s", wrong.Field, wrong.Value, jsonWant(wrong))
		}
		return bad(int64(base), "%v", err)
	}
	p := Positions{}
	if unknown := jsonPositions(src, p); len(unknown) > 0 {
		return nil, p, unknown
	}
	return job, p, nil
}

func jsonWant(e *json.UnmarshalTypeError) string {
	if e.Type.String() == "time.Duration" {
		return "number of nanoseconds"
	}
	return e.Type.Kind().String()
}

func parseHCL(name string, src []byte, o ParseOptions) (job *api.Job, p Positions, err error) {
	file, diags := hclsyntax.ParseConfig(src, name, hcl.InitialPos)
	if diags.HasErrors() {
		return nil, nil, problemsFromDiagnostics(diags)
	}
	for _, path := range o.VarFiles {
		text, err := readBounded(path)
		if err != nil {
			return nil, nil, fmt.Errorf("read variable file: %w", err)
		}
		_, diags := hclsyntax.ParseConfig([]byte(text), path, hcl.InitialPos)
		if diags.HasErrors() && !isJSON([]byte(text)) {
			return nil, nil, problemsFromDiagnostics(diags)
		}
	}
	if err := checkSourceLimits("variables", []byte(o.VarContent)); err != nil {
		return nil, nil, err
	}
	// The decoder uses reflection and panics on some unusual values, such as null in a list of maps. Report the panic
	// as an invalid source.
	defer func() {
		if r := recover(); r != nil {
			job = nil
			p = nil
			err = Problems{{Path: jobPath, Line: 1, Text: fmt.Sprintf("the HCL decoder cannot read this source: %v", r)}}
		}
	}()
	shared := wrapSharedSecrets(file)
	job, err = jobspec2.ParseWithConfig(&jobspec2.ParseConfig{
		Path: name, Body: shared.source, AllowFS: o.AllowFS, Strict: true,
		ArgVars: o.Vars, VarFiles: o.VarFiles, VarContent: o.VarContent, Envs: o.Env,
	})
	if err != nil {
		if errors.As(err, &diags) {
			return nil, nil, shared.restoreLines(name, problemsFromDiagnostics(diags))
		}
		return nil, nil, shared.restoreLines(name, problemsFromText(name, err))
	}
	shared.distribute(job)
	moveDefaultIdentity(job)
	p = Positions{}
	hclPositions(file, p)
	return job, p, nil
}

// moveDefaultIdentity moves the default identity block to Task.Identity, where the API expects it. The default block
// is either unnamed or named "default". The parser predates named identities and leaves every block in
// Task.Identities.
func moveDefaultIdentity(job *api.Job) {
	for _, g := range job.TaskGroups {
		for _, t := range g.Tasks {
			own := func(id *api.WorkloadIdentity) bool { return id.Name == "" || id.Name == "default" }
			if i := slices.IndexFunc(t.Identities, own); i >= 0 {
				t.Identity = t.Identities[i]
				t.Identities = slices.Delete(t.Identities, i, i+1)
			}
		}
	}
}

func problemsFromDiagnostics(diags hcl.Diagnostics) error {
	var problems Problems
	for _, d := range diags {
		if d.Severity != hcl.DiagError {
			continue
		}
		f := Problem{Text: d.Error()}
		if d.Subject != nil {
			f.Line = d.Subject.Start.Line
		}
		problems = append(problems, f)
	}
	return problems.At(nil)
}

// problemsFromText splits the decoder's combined error message into problems. Each diagnostic starts on a new line
// with FILE:LINE,COLUMN.
func problemsFromText(name string, err error) error {
	start := regexp.MustCompile(`^` + regexp.QuoteMeta(name) + `:(\d+),`)
	var problems Problems
	for _, text := range strings.Split(err.Error(), "\n") {
		m := start.FindStringSubmatch(text)
		if m == nil && len(problems) > 0 && !strings.HasPrefix(text, "<nil>") {
			problems[len(problems)-1].Text += " " + text // continuation of a multi-line message
			continue
		}
		f := Problem{Text: strings.TrimPrefix(text, "<nil>: ")}
		if m != nil {
			f.Line, _ = strconv.Atoi(m[1])
		}
		problems = append(problems, f)
	}
	return problems.At(nil)
}

// checkSourceLimits rejects a source that is too large or too deeply nested for the recursive parsers.
func checkSourceLimits(name string, src []byte) error {
	if len(src) > MaxSource {
		return Problems{{Text: fmt.Sprintf("%s: %d bytes; a job may have at most %d", name, len(src), MaxSource)}}
	}
	depth := hclNesting
	if isJSON(src) {
		depth = jsonNesting
	}
	line, operators := depth(src)
	switch {
	case line > 0:
		return Problems{{Line: line, Text: fmt.Sprintf("%s:%d: nested more than %d deep", name, line, maxDepth)}}
	case operators > maxOperators:
		return Problems{{Text: fmt.Sprintf("%s: more than %d operators", name, maxOperators)}}
	}
	return nil
}

// hclNesting returns the line where nesting exceeds maxDepth (0 if it never does) and the number of operators. It
// uses only the lexer, which is not recursive.
func hclNesting(src []byte) (line, operators int) {
	tokens, _ := hclsyntax.LexConfig(src, "", hcl.InitialPos)
	depth := 0
	for _, t := range tokens {
		switch t.Type {
		case hclsyntax.TokenOBrace, hclsyntax.TokenOParen, hclsyntax.TokenOQuote, hclsyntax.TokenOHeredoc,
			hclsyntax.TokenTemplateInterp, hclsyntax.TokenTemplateControl:
			depth++
		case hclsyntax.TokenOBrack:
			depth++
			operators++
		case hclsyntax.TokenCBrace, hclsyntax.TokenCParen, hclsyntax.TokenCBrack, hclsyntax.TokenCQuote,
			hclsyntax.TokenCHeredoc, hclsyntax.TokenTemplateSeqEnd:
			depth = max(depth-1, 0)
		case hclsyntax.TokenStar, hclsyntax.TokenSlash, hclsyntax.TokenPlus, hclsyntax.TokenMinus, hclsyntax.TokenPercent,
			hclsyntax.TokenEqualOp, hclsyntax.TokenNotEqual, hclsyntax.TokenLessThan, hclsyntax.TokenLessThanEq,
			hclsyntax.TokenGreaterThan, hclsyntax.TokenGreaterThanEq, hclsyntax.TokenAnd, hclsyntax.TokenOr,
			hclsyntax.TokenBang, hclsyntax.TokenQuestion, hclsyntax.TokenDot:
			operators++
		}
		if depth > maxDepth {
			return t.Range.Start.Line, operators
		}
	}
	return 0, operators
}

func jsonNesting(src []byte) (line, operators int) {
	depth := 0
	inString := false
	for i := 0; i < len(src); i++ {
		switch c := src[i]; {
		case inString && c == '\\':
			i++
		case c == '"':
			inString = !inString
		case inString:
		case c == '{' || c == '[':
			if depth++; depth > maxDepth {
				return 1 + bytes.Count(src[:i], []byte("\n")), 0
			}
		case c == '}' || c == ']':
			depth--
		}
	}
	return 0, 0
}
