package jobspec

import (
	"cmp"
	"math"
	"slices"
	"strings"
	"text/template/parse"
	"time"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
)

// templateFuncs lists the functions of Go's text/template and of consul-template, apart from those that start with
// "sprig_". It omits plugin, which would run a program on the node.
var templateFuncs = strings.Fields(`
	and call eq ge gt html index js le len lt ne not or print printf println slice urlquery

	caLeaf caRoots connect datacenters exportedServices key keyExists keyOrDefault ls node nodes partitions peerings
	safeLs safeTree service services tree
	pkiCert secret secrets
	nomadService nomadServices nomadVar nomadVarExists nomadVarList nomadVarListSafe
	env envOrDefault file mustEnv sockaddr timestamp writeToFile

	add base64Decode base64Encode base64URLDecode base64URLEncode byKey byMeta byPort byTag contains containsAll
	containsAny containsNone containsNotAll divide executeTemplate explode explodeMap hmacSHA256Hex in indent join loop
	maximum md5sum mergeMap mergeMapWithOverride minimum modulo multiply parseBool parseFloat parseInt parseJSON
	parseUint parseYAML regexMatch regexReplaceAll replaceAll scratch sha256Hex spew_dump spew_printf spew_sdump
	spew_sprintf split splitToMap subtract toJSON toJSONPretty toLower toTOML toTitle toUnescapedJSON
	toUnescapedJSONPretty toUpper toYAML trim trimPrefix trimSpace trimSuffix`)

// Defaults of a template block, as in Nomad.
const (
	defaultSplay         = 5 * time.Second
	defaultScriptTimeout = 5 * time.Second
	waitMaxFactor        = 4 // wait.max defaults to this multiple of wait.min
)

func (c *checker) template(in *api.Template, at string) *cluster.Template {
	t := &cluster.Template{
		SourcePath:    or(in.SourcePath, ""),
		DestPath:      or(in.DestPath, ""),
		EmbeddedTmpl:  or(in.EmbeddedTmpl, ""),
		ChangeMode:    cmp.Or(or(in.ChangeMode, ""), cluster.ChangeRestart),
		ChangeSignal:  c.signal(or(in.ChangeSignal, ""), join(at, "change_signal")),
		ChangeScript:  c.changeScript(in.ChangeScript, join(at, "change_script")),
		Perms:         cmp.Or(or(in.Perms, ""), "0644"),
		LeftDelim:     or(in.LeftDelim, "{{"),
		RightDelim:    or(in.RightDelim, "}}"),
		Envvars:       or(in.Envvars, false),
		Once:          or(in.Once, false),
		ErrMissingKey: or(in.ErrMissingKey, false),
		Splay:         new(or(in.Splay, defaultSplay)),
		Wait:          c.wait(in.Wait, join(at, "wait")),
		Uid:           c.fileOwner(in.Uid, join(at, "uid")),
		Gid:           c.fileOwner(in.Gid, join(at, "gid")),
	}
	switch {
	case t.SourcePath == "" && in.EmbeddedTmpl == nil:
		c.errorf(at, "has neither data nor source")
	case t.SourcePath != "" && t.EmbeddedTmpl != "":
		c.errorf(at, "has both data and source")
	}
	if t.DestPath == "" {
		c.errorf(join(at, "destination"), "is missing")
	} else {
		c.checkLocalPath(".", t.DestPath, join(at, "destination"))
	}
	c.templateChange(t, at)
	c.notNegative(*t.Splay, join(at, "splay"))
	c.deprecated(or(in.VaultGrace, 0) != 0, join(at, "vault_grace"))
	if !fileMode.MatchString(t.Perms) {
		c.errorf(join(at, "perms"), "%s is not an octal file mode such as 0644", quote(t.Perms))
	}
	c.templateText(t, join(at, "data"))
	return t
}

// templateChange checks the fields that describe how a task learns of a changed file.
func (c *checker) templateChange(t *cluster.Template, at string) {
	c.oneOf(t.ChangeMode, join(at, "change_mode"),
		cluster.ChangeNoop, cluster.ChangeRestart, cluster.ChangeSignal, cluster.ChangeRun)
	switch t.ChangeMode {
	case cluster.ChangeSignal:
		t.ChangeSignal = cmp.Or(t.ChangeSignal, "SIGHUP")
		if t.Envvars {
			c.warnf(join(at, "change_mode"), `is "signal", but a process keeps its environment until it restarts`)
		}
	case cluster.ChangeRun:
		if t.ChangeScript == nil {
			c.errorf(join(at, "change_script"), `is missing; change_mode "script" needs a command to run`)
		}
	}
}

func (c *checker) changeScript(in *api.ChangeScript, at string) *cluster.ChangeScript {
	if in == nil {
		return nil
	}
	s := &cluster.ChangeScript{
		Command:     or(in.Command, ""),
		Args:        append([]string(nil), in.Args...),
		Timeout:     cmp.Or(or(in.Timeout, 0), defaultScriptTimeout),
		FailOnError: or(in.FailOnError, false),
	}
	if s.Command == "" {
		c.errorf(join(at, "command"), "is missing")
	}
	c.notNegative(s.Timeout, join(at, "timeout"))
	return s
}

func (c *checker) wait(in *api.WaitConfig, at string) *cluster.WaitConfig {
	if in == nil {
		return nil
	}
	w := &cluster.WaitConfig{Min: or(in.Min, 0)}
	w.Max = cmp.Or(or(in.Max, 0), waitMaxFactor*w.Min)
	c.notNegative(w.Min, join(at, "min"))
	if w.Min >= 0 && w.Max < w.Min {
		c.errorf(join(at, "max"), "is %v; it must not be less than min, which is %v", w.Max, w.Min)
	}
	return w
}

// fileOwner converts a user or group ID. As in Nomad, -1 means unset.
func (c *checker) fileOwner(id *int, at string) *int {
	if id == nil || *id == -1 {
		return nil
	}
	if *id < 0 || *id > math.MaxInt32 {
		c.errorf(at, "is %d; it must be between 0 and %d", *id, math.MaxInt32)
	}
	return new(*id)
}

// maxCheckedTemplates limits the bytes of a job's templates that a server parses, which bounds the parser's time and
// memory. Agents parse all of them, in a separate process.
const maxCheckedTemplates = 64 << 10

// templateText warns about a template that an agent will fail to parse. Nomad accepts such a job, too.
func (c *checker) templateText(t *cluster.Template, at string) {
	if c.templateBytes+len(t.EmbeddedTmpl) > maxCheckedTemplates {
		return
	}
	c.templateBytes += len(t.EmbeddedTmpl)

	tree := parse.New("template")
	tree.Mode = parse.SkipFuncCheck
	set := map[string]*parse.Tree{}
	if _, err := tree.Parse(t.EmbeddedTmpl, t.LeftDelim, t.RightDelim, set); err != nil {
		c.warnf(at, "cannot be parsed, so the task will fail: %s", strings.TrimPrefix(err.Error(), "template: "))
		return
	}
	called := map[string]bool{}
	for _, tree := range set {
		findCalls(tree.Root, called)
	}
	for _, name := range sortedKeys(called) {
		if !slices.Contains(templateFuncs, name) && !strings.HasPrefix(name, "sprig_") {
			c.warnf(at, "function %s is not available, so the task will fail%s",
				quote(name), errtext.DidYouMean(name, templateFuncs))
		}
	}
}

// findCalls records the names of the functions that a template calls.
func findCalls(n parse.Node, called map[string]bool) {
	branch := func(b *parse.BranchNode) {
		findCalls(b.Pipe, called)
		findCalls(b.List, called)
		if b.ElseList != nil {
			findCalls(b.ElseList, called)
		}
	}
	switch n := n.(type) {
	case *parse.ListNode:
		for _, child := range n.Nodes {
			findCalls(child, called)
		}
	case *parse.ActionNode:
		findCalls(n.Pipe, called)
	case *parse.PipeNode:
		for _, cmd := range n.Cmds {
			for _, arg := range cmd.Args {
				findCalls(arg, called)
			}
		}
	case *parse.IdentifierNode:
		called[n.Ident] = true
	case *parse.ChainNode:
		findCalls(n.Node, called)
	case *parse.IfNode:
		branch(&n.BranchNode)
	case *parse.WithNode:
		branch(&n.BranchNode)
	case *parse.RangeNode:
		branch(&n.BranchNode)
	case *parse.TemplateNode:
		if n.Pipe != nil {
			findCalls(n.Pipe, called)
		}
	}
}

func sortedKeys[V any](m map[string]V) []string {
	keys := make([]string, 0, len(m))
	for k := range m {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	return keys
}
