// Command templates writes the jobs in jobs/platform from the templates in this directory. Those whose names
// start with "addon-" go to jobs/addons. Run it with `go generate ./jobs`.
//
// The templates use text/template with the delimiters [[ and ]], because {{ and }} belong to Nomad. They have three
// more functions:
//
//	[[ variables "NAME"… ]]  inserts declarations from variables.tmpl
//	[[ use "NAME" "ARG"… ]]  inserts a fragment from fragments.tmpl, indented like the line that calls it
//	[[ include "PATH" ]]     inserts a file of the repository, indented likewise
package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"text/template"
)

const (
	header = "# Generated from jobs/templates/%s by `go generate ./jobs`. DO NOT EDIT.\n\n"
	// lineBreak replaces the newlines in a fragment until its indentation is known.
	lineBreak = "\x00"
)

var declaration = regexp.MustCompile(`(?ms)^variable "(\w+)" \{$.*?^\}$`)

func main() {
	if err := write(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func write() error {
	jobs, err := generate()
	if err != nil {
		return err
	}
	for path, text := range jobs {
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil { //nolint:gosec // the jobs are public
			return err
		}
	}
	return nil
}

// generate returns the text of each job by its path. It must run in this directory.
func generate() (map[string]string, error) {
	variables, err := os.ReadFile("variables.tmpl")
	if err != nil {
		return nil, err
	}
	all := template.New("").Delims("[[", "]]")
	all.Funcs(template.FuncMap{
		"variables": func(names ...string) (string, error) { return declare(string(variables), names) },
		"include": func(path string) (string, error) {
			text, err := os.ReadFile(filepath.Join("../..", path))
			return strings.ReplaceAll(strings.TrimSpace(string(text)), "\n", lineBreak), err
		},
		"use": func(name string, args ...string) (string, error) {
			text, err := execute(all, name, args)
			return strings.ReplaceAll(strings.TrimSpace(text), "\n", lineBreak), err
		},
	})
	if _, err := all.ParseGlob("*.tmpl"); err != nil {
		return nil, err
	}

	jobs := map[string]string{}
	for _, t := range all.Templates() {
		if !strings.HasSuffix(t.Name(), ".nomad.hcl.tmpl") {
			continue
		}
		text, err := execute(all, t.Name(), nil)
		if err != nil {
			return nil, err
		}
		path := filepath.Join("../platform", strings.TrimSuffix(t.Name(), ".tmpl"))
		if name, ok := strings.CutPrefix(filepath.Base(path), "addon-"); ok {
			path = filepath.Join("../addons", name)
		}
		jobs[path] = fmt.Sprintf(header, t.Name()) + text
	}
	return jobs, nil
}

// declare returns the declarations of the named variables in source.
func declare(source string, names []string) (string, error) {
	known := map[string]string{}
	for _, match := range declaration.FindAllStringSubmatch(source, -1) {
		known[match[1]] = match[0]
	}
	var blocks []string
	for _, name := range names {
		if known[name] == "" {
			return "", fmt.Errorf("unknown variable %q: declare it in variables.tmpl", name)
		}
		blocks = append(blocks, known[name])
	}
	return strings.Join(blocks, "\n\n"), nil
}

// execute runs a template, and indents the fragments in its output. Empty lines stay empty.
func execute(all *template.Template, name string, args []string) (string, error) {
	var raw, out strings.Builder
	if err := all.ExecuteTemplate(&raw, name, args); err != nil {
		return "", err
	}
	for line := range strings.Lines(raw.String()) {
		text := strings.TrimLeft(line, " ")
		indent := strings.TrimSuffix(line, text)
		for part := range strings.Lines(strings.ReplaceAll(text, lineBreak, "\n")) {
			if part != "\n" {
				out.WriteString(indent)
			}
			out.WriteString(part)
		}
	}
	return out.String(), nil
}
