// Command licences prints a Markdown table of the licenses of all modules linked into a program. It fails if a
// license is not allowed. For a release, it also collects the license texts and writes a bill of materials.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"go/build"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"

	"github.com/google/go-licenses/v2/licenses"
	"k8s.io/klog/v2"
)

// allowed lists the licenses that let a company link and ship a module without further permission. Unicode-DFS-2016
// covers the character tables in go-textseg and is as permissive as MIT.
var allowed = []string{"Apache-2.0", "MIT", "BSD-2-Clause", "BSD-3-Clause", "ISC", "MPL-2.0", "Unicode-DFS-2016"}

// notes explains why certain old modules are linked, usually for a single function.
var notes = map[string]string{
	"github.com/coreos/etcd": "raft-wal allocates files with its `pkg/fileutil`; " +
		"newer versions of etcd moved that package",
	"github.com/coreos/go-systemd":     "dependency of etcd's `pkg/fileutil`",
	"github.com/coreos/pkg":            "dependency of etcd's `pkg/fileutil`",
	"github.com/dgryski/go-rendezvous": "go-redis uses it to shard keys; it is 80 lines and needs no updates",
	"github.com/hashicorp/nomad":       "only `jobspec2`, which parses job files; later versions are not open source",
	"github.com/mitchellh/go-homedir":  "Nomad's Go client uses it to locate certificates",
}

func main() {
	klog.LogToStderr(false) // the library warns about every C and assembly file
	klog.SetOutput(io.Discard)
	var r release
	flags := flag.NewFlagSet("licences", flag.ExitOnError)
	flags.StringVar(&r.version, "version", "", "version of the release; requires all other flags (default: no release)")
	flags.StringVar(&r.texts, "texts", "", "output directory for the license texts")
	flags.StringVar(&r.sbom, "sbom", "", "output file for the bill of materials")
	flags.StringVar(&r.ortLibrary, "ort-library", "", "the release's ONNX Runtime library")
	flags.StringVar(&r.ortVersion, "ort-version", "", "version of that library")
	flags.StringVar(&r.vipsLibrary, "vips-library", "", "the release's libvips library")
	flags.StringVar(&r.vipsVersion, "vips-version", "", "version of that library's npm package")
	_ = flags.Parse(os.Args[1:]) // exits on error
	modules, table, err := list(context.Background(), flags.Args())
	fmt.Print(table)
	if err == nil && r.version != "" {
		err = r.write(modules)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "licences:", err)
		os.Exit(1)
	}
}

// module is a linked module and its licenses.
type module struct {
	Path, Version, Dir string
	licences           []string
	files              []string // paths of the license texts
}

// linked returns the modules that the packages depend on, sorted by path.
func linked(packages []string) (modules []*module, err error) {
	out, err := exec.Command("go", append([]string{"list", "-deps", "-json=Module"}, packages...)...).Output()
	if err != nil {
		return nil, fmt.Errorf("go list: %w", err)
	}
	for d := json.NewDecoder(bytes.NewReader(out)); ; {
		var p struct{ Module *module }
		if err := d.Decode(&p); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		if m := p.Module; m != nil && m.Version != "" && !slices.ContainsFunc(modules, func(o *module) bool {
			return o.Path == m.Path
		}) {
			modules = append(modules, m)
		}
	}
	slices.SortFunc(modules, func(a, b *module) int { return strings.Compare(a.Path, b.Path) })
	return modules, nil
}

// list returns the linked modules with their licenses, and the table.
func list(ctx context.Context, packages []string) ([]*module, string, error) {
	modules, err := linked(packages)
	if err != nil {
		return nil, "", err
	}
	// In a program that is built with -trimpath, GOROOT is empty. The library then skips every package as standard.
	root, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		return nil, "", fmt.Errorf("go env: %w", err)
	}
	build.Default.GOROOT = strings.TrimSpace(string(root))

	classifier, err := licenses.NewClassifier()
	if err != nil {
		return nil, "", err
	}
	libraries, err := licenses.Libraries(ctx, classifier, false, nil, packages...)
	if err != nil {
		return nil, "", err
	}
	var errs []error
	for _, l := range libraries { // directories within a module can have their own licenses
		i := slices.IndexFunc(modules, func(m *module) bool { return strings.HasPrefix(l.LicenseFile, m.Dir+"/") })
		if i < 0 {
			continue // the main module
		}
		modules[i].files = append(modules[i].files, l.LicenseFile)
		for _, licence := range l.Licenses {
			if !slices.Contains(allowed, licence.Name) {
				errs = append(errs, fmt.Errorf("%s: license %s is not allowed: replace the module", l.Name(), licence.Name))
			}
			if !slices.Contains(modules[i].licences, licence.Name) {
				modules[i].licences = append(modules[i].licences, licence.Name)
			}
		}
	}
	var b strings.Builder
	fmt.Fprintf(&b, "# Third-party modules\n\nGenerated by `make licences`, which fails on a licence other than %s.\n\n",
		strings.Join(allowed, ", "))
	b.WriteString("| module | version | licence | notes |\n|---|---|---|---|\n")
	for _, m := range modules {
		if len(m.licences) == 0 {
			errs = append(errs, fmt.Errorf("%s: no license found", m.Path))
		}
		slices.Sort(m.licences)
		fmt.Fprintf(&b, "| %s | %s | %s | %s |\n", m.Path, m.Version, strings.Join(m.licences, ", "), notes[m.Path])
	}
	return modules, b.String(), errors.Join(errs...)
}
