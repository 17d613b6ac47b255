// Package settings sets the flags of a daemon from the environment and from HCL files, and reloads them on SIGHUP.
package settings

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/zclconf/go-cty/cty"
	"github.com/zclconf/go-cty/cty/convert"

	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/errtext"
)

// Each setting can be given as a flag, as an environment variable or in a file. For example, the flag --tls-cert
// corresponds to the variable RXVISION_TLS_CERT. In a file, it is written as tls_cert or as a block:
//
//	tls { cert = "…" }
//
// The command line overrides the environment, which overrides files. Later files override earlier ones. Errors from
// all sources are reported together.

// Limits on configuration files.
const (
	maxConfigFile  = 1 << 20 // bytes
	maxConfigFiles = 100
)

// Annotations for flags that can be reloaded on SIGHUP, and for flags that were set from a file.
const (
	Reloadable = "rxvision_reloadable"
	fromFile   = "rxvision_from_file"
)

// AddConfig adds the --config flag to a daemon's command and marks the named flags as reloadable. Validation errors
// from the check function are reported together with parse errors.
func AddConfig(cmd *cobra.Command, check func() error, reload ...string) {
	cmd.PersistentPreRunE = func(run *cobra.Command, _ []string) error {
		err := Load(run)
		if run == cmd { // not a subcommand
			err = errors.Join(err, check())
		}
		return err
	}
	// Keep SIGHUP from killing the daemon during startup, before Reloader.run installs its handler.
	cmd.PreRun = func(*cobra.Command, []string) { signal.Notify(make(chan os.Signal, 1), syscall.SIGHUP) }
	cmd.Flags().StringSlice("config", nil,
		"HCL configuration file, or directory of *.hcl files, with settings named after the flags; repeatable")
	for _, name := range reload {
		if err := cmd.Flags().SetAnnotation(name, Reloadable, []string{"true"}); err != nil {
			panic(err) // no such flag: a bug
		}
	}
}

// setting is one attribute of a configuration file.
type setting struct {
	flag  string
	value cty.Value
	at    hcl.Range
	block bool // a labeled block, which adds one value to a repeatable flag
}

// Load fills in unset flags from the environment and from files. It reports all errors.
func Load(cmd *cobra.Command) error {
	return errors.Join(cli.FlagsFromEnv(cmd), LoadConfig(cmd))
}

// LoadConfig applies the --config files to the flags that are still unset.
func LoadConfig(cmd *cobra.Command) error {
	flags := cmd.Flags()
	if flags.Lookup("config") == nil {
		return nil
	}
	paths, err := flags.GetStringSlice("config")
	if err != nil {
		return err
	}
	settings, err := readConfig(paths)
	errs := []error{err}
	fromBlocks := map[string]bool{}               // flags to which further blocks may add values
	for _, s := range slices.Backward(settings) { // the last occurrence wins
		f := flags.Lookup(s.flag)
		switch {
		case f == nil || s.flag == "config" || s.flag == "help":
			errs = append(errs, fmt.Errorf("%s: unknown setting %q%s",
				s.at, strings.ReplaceAll(s.flag, "-", "_"), Suggest(flags, s.flag)))
		case f.Changed && !(s.block && fromBlocks[s.flag]): // already set by a source with higher precedence
		default:
			fromBlocks[s.flag] = s.block
			if err := SetFlag(flags, f, s.value); err != nil {
				errs = append(errs, fmt.Errorf("%s: %s: %w", s.at, strings.ReplaceAll(s.flag, "-", "_"), err))
			}
			_ = flags.SetAnnotation(f.Name, fromFile, []string{s.at.String()}) // cannot fail: the flag exists
		}
	}
	return errors.Join(errs...)
}

// Read calls yield for each setting in a file, with underscores in its name.
func Read(file string, yield func(name string, items []string, isList bool)) error {
	settings, err := readConfig([]string{file})
	if err != nil {
		return err
	}
	for _, s := range settings {
		values := []cty.Value{s.value}
		isList := s.value.Type().IsTupleType()
		if isList {
			values = s.value.AsValueSlice()
		}
		items := make([]string, len(values))
		for i, v := range values {
			if items[i], err = text(v); err != nil {
				return fmt.Errorf("%s: %w", s.at, err)
			}
		}
		yield(strings.ReplaceAll(s.flag, "-", "_"), items, isList)
	}
	return nil
}

// readConfig reads the given files. For a directory, it reads the *.hcl files in lexical order.
func readConfig(paths []string) (settings []setting, err error) {
	var errs []error
	var files []string
	for _, p := range paths {
		info, err := os.Stat(p)
		if err != nil {
			errs = append(errs, fmt.Errorf("--config: %w", err))
			continue
		}
		if !info.IsDir() {
			files = append(files, p)
			continue
		}
		inside, err := filepath.Glob(filepath.Join(p, "*.hcl"))
		if err == nil && len(inside) == 0 {
			err = fmt.Errorf("--config %s: the directory contains no *.hcl files", p)
		}
		errs = append(errs, err)
		files = append(files, inside...) // Glob sorts
	}
	if len(files) > maxConfigFiles {
		return nil, fmt.Errorf("--config: found %d files; the limit is %d", len(files), maxConfigFiles)
	}
	for _, name := range files {
		src, err := readConfigFile(name)
		if err != nil {
			errs = append(errs, fmt.Errorf("--config: %w", err))
			continue
		}
		file, diags := hclsyntax.ParseConfig(src, name, hcl.InitialPos)
		errs = append(errs, diagErrors(diags))
		if file == nil {
			continue
		}
		found, err := walkConfig("", file.Body.(*hclsyntax.Body), 0)
		errs = append(errs, err)
		settings = append(settings, found...)
	}
	return settings, errors.Join(errs...)
}

func readConfigFile(name string) ([]byte, error) {
	info, err := os.Stat(name)
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, &fs.PathError{Op: "read", Path: name, Err: errors.New("not a regular file")}
	}
	if info.Size() > maxConfigFile {
		return nil, fmt.Errorf("%s is %d bytes; the limit is %d", name, info.Size(), maxConfigFile)
	}
	return os.ReadFile(name)
}

// walkConfig returns the settings in body. A block's name becomes a prefix of the settings inside it. For example, cert
// inside a tls block sets --tls-cert.
func walkConfig(prefix string, body *hclsyntax.Body, depth int) (settings []setting, err error) {
	const maxDepth = 4
	var errs []error
	for name, attr := range body.Attributes {
		if containsFor(attr.Expr) {
			errs = append(errs, fmt.Errorf("%s: %s: \"for\" expressions are not supported; use a literal value",
				attr.NameRange, name))
			continue
		}
		v, diags := attr.Expr.Value(nil)
		if diags.HasErrors() {
			errs = append(errs, diagErrors(diags))
			continue
		}
		settings = append(settings, setting{
			flag: prefix + strings.ReplaceAll(name, "_", "-"), value: v, at: attr.NameRange,
		})
	}
	slices.SortFunc(settings, func(a, b setting) int { return a.at.Start.Byte - b.at.Start.Byte })
	for _, b := range body.Blocks {
		switch {
		case depth == 0 && slices.Contains(labeledBlocks, b.Type):
			s, err := labeledSetting(b)
			if err == nil {
				settings = append(settings, s)
			}
			errs = append(errs, err)
		case len(b.Labels) > 0:
			errs = append(errs, fmt.Errorf("%s: block %q takes no label", b.TypeRange, b.Type))
		case depth == maxDepth:
			errs = append(errs, fmt.Errorf("%s: block %q is nested too deeply", b.TypeRange, b.Type))
		default:
			inside, err := walkConfig(prefix+strings.ReplaceAll(b.Type, "_", "-")+"-", b.Body, depth+1)
			settings = append(settings, inside...)
			errs = append(errs, err)
		}
	}
	return settings, errors.Join(errs...)
}

// labeledBlocks lists the blocks that take a name, as in Nomad's client configuration.
var labeledBlocks = []string{"host_network", "host_volume"}

// labeledSetting converts a block such as host_volume "data" { path = "/srv" } to the flag value "data,path=/srv".
func labeledSetting(b *hclsyntax.Block) (setting, error) {
	if len(b.Labels) != 1 {
		return setting{}, fmt.Errorf("%s: block %q takes one label, its name", b.TypeRange, b.Type)
	}
	options, err := walkConfig("", b.Body, 1)
	value := b.Labels[0]
	for _, option := range options {
		s, invalid := text(option.value)
		if invalid != nil {
			err = errors.Join(err, fmt.Errorf("%s: %w", option.at, invalid))
		}
		value += "," + strings.ReplaceAll(option.flag, "-", "_") + "=" + s
	}
	flag := strings.ReplaceAll(b.Type, "_", "-")
	return setting{flag: flag, value: cty.StringVal(value), at: b.TypeRange, block: true}, err
}

// containsFor reports whether e contains a "for" expression. Such expressions can be slow enough to block a reload.
func containsFor(e hclsyntax.Expression) (found bool) {
	_ = hclsyntax.VisitAll(e, func(n hclsyntax.Node) hcl.Diagnostics { // the visitor never fails
		_, is := n.(*hclsyntax.ForExpr)
		found = found || is
		return nil
	})
	return found
}

func diagErrors(diags hcl.Diagnostics) error {
	var errs []error
	for _, d := range diags {
		if d.Severity == hcl.DiagError {
			at := ""
			if d.Subject != nil {
				at = d.Subject.String() + ": "
			}
			errs = append(errs, fmt.Errorf("%s%s; %s", at, d.Summary, strings.TrimSuffix(d.Detail, ".")))
		}
	}
	return errors.Join(errs...)
}

// SetFlag sets a flag to a value from a file. Repeatable flags accept a list.
func SetFlag(flags *pflag.FlagSet, f *pflag.Flag, v cty.Value) error {
	if v.IsNull() || !v.IsWhollyKnown() {
		return errors.New("missing value")
	}
	if slice, ok := f.Value.(pflag.SliceValue); ok && (v.Type().IsTupleType() || v.Type().IsListType()) {
		var items []string
		for _, e := range v.AsValueSlice() {
			s, err := text(e)
			if err != nil {
				return err
			}
			items = append(items, s)
		}
		f.Changed = true
		return slice.Replace(items)
	}
	s, err := text(v)
	if err != nil {
		return err
	}
	if err := flags.Set(f.Name, s); err != nil {
		return fmt.Errorf("invalid value %q: %w", s, cli.ValueError(f.Value, errors.Unwrap(err)))
	}
	return nil
}

func text(v cty.Value) (string, error) {
	s, err := convert.Convert(v, cty.String)
	if err != nil || s.IsNull() {
		return "", fmt.Errorf("a %s is not allowed here", v.Type().FriendlyName())
	}
	return s.AsString(), nil
}

// Suggest returns a hint if name looks like a typo of a setting.
func Suggest(flags *pflag.FlagSet, name string) string {
	var known []string
	flags.VisitAll(func(f *pflag.Flag) { known = append(known, f.Name) })
	return strings.ReplaceAll(errtext.DidYouMean(name, known), "-", "_")
}
