package hook

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/go-envparse"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/render"
	"github.com/rxvision/rxvision/agent/source"
	"github.com/rxvision/rxvision/cluster"
)

// templatesHook renders the task's templates before every start. While the task runs, it renders them again when their
// data changes; see templates_watch.go.
type templatesHook struct {
	base
	state  templatesState
	blocks []*templateBlock
}

// templatesState holds what the next agent needs to keep the files up to date. It contains secrets.
type templatesState struct {
	Env     map[string]string // before any template has added to it
	Secrets []string          // values in Env that must not appear in events
	Owner   driver.Owner
	Blocks  []*templateRecord
}

// A templateRecord describes the file that a template has produced.
type templateRecord struct {
	Text   string
	Dest   string            // with variables expanded
	Live   bool              // the output depends on data that can change
	Inputs string            // version of the data that was used
	Output string            // digest of the output; "" if nothing was written yet
	Vars   map[string]string // set by a template with env = true
}

// A templateBlock is one template of the task.
type templateBlock struct {
	rendering
	*templateRecord
	spec *cluster.Template

	tried    string    // version of the data at the last attempt; "" forces an attempt
	failing  bool      // the last attempt did not update the file
	observed string    // latest version of the data
	first    time.Time // when the data first differed from tried; zero if it does not
	latest   time.Time // when observed last changed
}

func newTemplates(b base) Hook {
	h := &templatesHook{base: b}
	specs := b.task.Spec().Task.Templates
	if len(specs) > 0 {
		h.loadPrivate(&h.state)
	}
	for i, spec := range specs {
		if i == len(h.state.Blocks) {
			h.state.Blocks = append(h.state.Blocks, &templateRecord{})
		}
		events := notifier{task: b.task, kind: driver.EventTemplate, block: fmt.Sprintf("template %q", spec.DestPath)}
		h.blocks = append(h.blocks, &templateBlock{
			rendering: rendering{notifier: events}, templateRecord: h.state.Blocks[i], spec: spec,
		})
	}
	return h
}

func (h *templatesHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	defer h.retain()
	if len(h.blocks) == 0 {
		return nil
	}
	h.state.Env = c.Env.All()
	h.state.Secrets = c.Env.Secrets()
	h.state.Owner = c.Owner
	// A template may read the file that a later one writes. So at first, wait only for those that set variables.
	var postponed []*templateBlock
	for _, b := range h.blocks {
		if err := h.load(b, c.Env); err != nil {
			return fmt.Errorf("%s: %w", b.block, err)
		}
		done, err := h.renderAtStart(ctx, b, b.spec.Envvars)
		if err != nil {
			return err
		}
		if !done {
			postponed = append(postponed, b)
		}
		c.Env.Override(b.Vars)
		if b.Live {
			c.Env.Hide(slices.Collect(maps.Values(b.Vars))...)
		}
	}
	for _, b := range postponed {
		if _, err := h.renderAtStart(ctx, b, true); err != nil {
			return err
		}
	}
	if !slices.ContainsFunc(h.blocks, func(b *templateBlock) bool { return b.Live }) {
		return nil
	}
	if err := h.savePrivate(h.state); err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", err)
	}
	return nil
}

// load reads a template's text and expands its destination.
func (h *templatesHook) load(b *templateBlock, env *driver.Env) error {
	b.Dest = env.Expand(b.spec.DestPath)
	b.Text = b.spec.EmbeddedTmpl
	if b.spec.SourcePath == "" {
		return nil
	}
	text, err := readFile(h.task.Dir(), env.Expand(b.spec.SourcePath), render.MaxBytes)
	if err != nil {
		return fmt.Errorf("source: %w", err)
	}
	b.Text = string(text)
	return nil
}

// renderAtStart writes a template's file. If data is lacking, a restart uses the file from the previous run. A first
// start waits for the data if patient is set, and otherwise returns false.
func (h *templatesHook) renderAtStart(ctx context.Context, b *templateBlock, patient bool) (done bool, err error) {
	hasFile := h.hasFile(b)
	in := h.input(b)
	out, err := h.await(ctx, &b.rendering, in, patient && !hasFile)
	b.tried = version(b.seen, in)
	b.failing = err != nil
	b.first = time.Time{}
	switch {
	case b.lacksData(err) && hasFile:
		b.keepFile(err)
		return true, nil
	case b.lacksData(err) && !patient:
		return false, nil
	case err != nil:
		b.seen = nil // the next start reads the data afresh
		return false, b.startFailure(err)
	}
	b.last = ""
	if err := h.write(b, out); err != nil {
		return false, fmt.Errorf("%s: %w", b.block, err)
	}
	b.Inputs = b.tried
	b.Live = len(b.seen) > 0 || usesVaultToken(in)
	return true, nil
}

// hasFile reports whether the file from an earlier run still exists.
func (h *templatesHook) hasFile(b *templateBlock) bool {
	if b.Output == "" {
		return false
	}
	_, err := readFile(h.task.Dir(), b.Dest, render.MaxBytes)
	return err == nil
}

// input returns the renderer's input. A template sees the variables that earlier templates have set.
func (h *templatesHook) input(b *templateBlock) render.Input {
	in := render.Input{
		Text: b.Text, LeftDelim: b.spec.LeftDelim, RightDelim: b.spec.RightDelim, ErrMissingKey: b.spec.ErrMissingKey,
		Namespace: h.task.Spec().Alloc.Namespace, Env: maps.Clone(h.state.Env), Secrets: slices.Clone(h.state.Secrets),
	}
	for _, earlier := range h.blocks[:slices.Index(h.blocks, b)] {
		maps.Copy(in.Env, earlier.Vars)
		if earlier.Live {
			in.Secrets = slices.AppendSeq(in.Secrets, maps.Values(earlier.Vars))
		}
	}
	if token := h.sources.VaultToken(); token != "" && h.task.Spec().Task.Vault.Env {
		in.Env["VAULT_TOKEN"] = token
		in.Secrets = append(in.Secrets, token)
	}
	return in
}

// usesVaultToken reports whether a template may depend on the only variable that can change while the task runs.
func usesVaultToken(in render.Input) bool {
	return in.Env["VAULT_TOKEN"] != "" && strings.Contains(in.Text, "VAULT_TOKEN")
}

// version returns a string that changes whenever the data that a template depends on does.
func version(data source.Snapshot, in render.Input) string {
	if usesVaultToken(in) {
		return data.Version() + in.Env["VAULT_TOKEN"]
	}
	return data.Version()
}

// retain stops watching the data that no template needs anymore.
func (h *templatesHook) retain() {
	var used []source.Snapshot
	for _, b := range h.blocks {
		if !b.spec.Once {
			used = append(used, b.seen)
		}
	}
	h.sources.Retain(used...)
}

func digest(out *render.Output) string {
	return fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%q %q", out.Text, out.Files)))
}

// write stores the output of a template in the task's directory.
func (h *templatesHook) write(b *templateBlock, out *render.Output) (err error) {
	var vars map[string]string
	if b.spec.Envvars {
		if vars, err = parseVariables(out.Text); err != nil {
			return fmt.Errorf("the result is not a list of NAME=value lines: %w; quote values with toJSON", err)
		}
	}
	for _, f := range out.Files {
		if err := h.writeExtra(f); err != nil {
			return fmt.Errorf("writeToFile %q: %w", f.Path, err)
		}
	}
	perm, err := parsePerms(b.spec.Perms)
	if err != nil {
		return err
	}
	if b.Dest == "" {
		return errors.New("no destination given")
	}
	owner := h.state.Owner
	if b.spec.Uid != nil {
		owner.UID = *b.spec.Uid
	}
	if b.spec.Gid != nil {
		owner.GID = *b.spec.Gid
	}
	if err := writeFileAs(h.task.Dir(), b.Dest, out.Text, perm, h.state.Owner, owner); err != nil {
		return err
	}
	b.Vars = vars
	b.Output = digest(out)
	return nil
}

// maxVariableLines limits a template that sets variables.
const maxVariableLines = 10_000

// parseVariables reads NAME=value lines. Values follow Nomad's rules for quotes, escapes and comments. Names may
// contain any character, as in an env block, so the library sees only a placeholder.
func parseVariables(text []byte) (map[string]string, error) {
	vars := map[string]string{}
	number := 0
	for line := range strings.Lines(string(text)) {
		number++
		if number > maxVariableLines {
			return nil, fmt.Errorf("it has more than %d lines: keep such data in a file, without env = true", maxVariableLines)
		}
		line = strings.TrimSpace(line)
		if line == "" || line[0] == '#' {
			continue
		}
		name, value, ok := strings.Cut(strings.TrimPrefix(line, "export "), "=")
		if name = strings.TrimSpace(name); !ok || name == "" {
			return nil, fmt.Errorf("line %d has no name", number)
		}
		parsed, err := envparse.Parse(strings.NewReader("A=" + value))
		if invalid, ok := errors.AsType[*envparse.ParseError](err); ok {
			err = invalid.Err // without the library's line number
		}
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", number, err)
		}
		vars[name] = parsed["A"]
	}
	return vars, nil
}

// writeExtra stores a file from writeToFile. User names mean nothing outside the task, so only IDs set the owner.
func (h *templatesHook) writeExtra(f render.File) error {
	perm, err := parsePerms(f.Perms)
	if err != nil {
		return err
	}
	owner := h.state.Owner
	if id, err := strconv.ParseUint(f.User, 10, 31); err == nil {
		owner.UID = int(id)
	}
	if id, err := strconv.ParseUint(f.Group, 10, 31); err == nil {
		owner.GID = int(id)
	}
	return writeFileAs(h.task.Dir(), f.Path, f.Data, perm, h.state.Owner, owner)
}

func parsePerms(text string) (fs.FileMode, error) {
	perm, err := strconv.ParseUint(cmp.Or(text, "0644"), 8, 9)
	if err != nil {
		return 0, fmt.Errorf("perms %q is not an octal file mode such as 0644", text)
	}
	return fs.FileMode(perm), nil
}

func (h *templatesHook) Close(finished bool) {
	if finished && len(h.blocks) > 0 {
		h.removePrivate(h.name)
	}
}
