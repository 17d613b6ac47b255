package main

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"

	cdx "github.com/CycloneDX/cyclonedx-go"
)

// release holds the settings for the files that accompany a release.
type release struct {
	texts       string
	sbom        string
	version     string
	ortLibrary  string
	ortVersion  string
	vipsLibrary string
	vipsVersion string
}

// write writes the license texts and the bill of materials.
func (r release) write(modules []*module) error {
	std, err := toolchain()
	if err != nil {
		return err
	}
	modules = append([]*module{std}, modules...)
	return errors.Join(copyTexts(r.texts, modules), r.writeSBOM(modules))
}

// toolchain returns Go's runtime and standard library as a module.
func toolchain() (*module, error) {
	out, err := exec.Command("go", "env", "GOVERSION", "GOROOT").Output()
	if err != nil {
		return nil, fmt.Errorf("go env: %w", err)
	}
	version, dir, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")
	return &module{
		Path: "stdlib", Version: strings.TrimPrefix(version, "go"), Dir: dir,
		licences: []string{"BSD-3-Clause"}, files: []string{filepath.Join(dir, "LICENSE")},
	}, nil
}

// copyTexts copies the license files and notices of each module to a directory below dir.
func copyTexts(dir string, modules []*module) error {
	for _, m := range modules {
		notices, err := filepath.Glob(filepath.Join(m.Dir, "NOTICE*"))
		if err != nil {
			return err
		}
		for _, file := range append(notices, m.files...) {
			text, err := os.ReadFile(file)
			if err != nil {
				return err
			}
			to := filepath.Join(dir, m.Path, strings.TrimPrefix(file, m.Dir))
			if err := os.MkdirAll(filepath.Dir(to), 0o755); err != nil {
				return err
			}
			if err := os.WriteFile(to, text, 0o644); err != nil {
				return err
			}
		}
	}
	return nil
}

// writeSBOM writes a CycloneDX bill of materials. It has no timestamp or serial number, so it is reproducible.
func (r release) writeSBOM(modules []*module) error {
	cpu := strings.Replace(cmp.Or(os.Getenv("GOARCH"), runtime.GOARCH), "amd64", "x64", 1)
	components := []cdx.Component{
		component("onnxruntime", r.ortVersion, "npm/onnxruntime-node", "MIT"),
		component("sharp-libvips", r.vipsVersion, "npm/%40img/sharp-libvips-linux-"+cpu, "LGPL-3.0-or-later"),
	}
	for i, file := range []string{r.ortLibrary, r.vipsLibrary} {
		library, err := os.ReadFile(file)
		if err != nil {
			return fmt.Errorf("library of %s: %w", components[i].Name, err)
		}
		components[i].Hashes = &[]cdx.Hash{{Algorithm: cdx.HashAlgoSHA256, Value: fmt.Sprintf("%x", sha256.Sum256(library))}}
	}
	for _, m := range modules {
		components = append(components, component(m.Path, m.Version, "golang/"+m.Path, m.licences...))
	}
	program := component("rxvision", r.version, "golang/github.com/rxvision/rxvision", "Apache-2.0")
	program.Type = cdx.ComponentTypeApplication

	bom := cdx.NewBOM()
	bom.Metadata = &cdx.Metadata{Component: &program}
	bom.Components = &components
	var b bytes.Buffer
	encoder := cdx.NewBOMEncoder(&b, cdx.BOMFileFormatJSON).SetPretty(true)
	if err := encoder.EncodeVersion(bom, cdx.SpecVersion1_6); err != nil {
		return err
	}
	return os.WriteFile(r.sbom, b.Bytes(), 0o644)
}

// component returns a library. The pkg argument is the type and the name in its package URL.
func component(name, version, pkg string, licences ...string) cdx.Component {
	var choices cdx.Licenses
	for _, id := range licences {
		choices = append(choices, cdx.LicenseChoice{License: &cdx.License{ID: id}})
	}
	url := "pkg:" + pkg + "@" + strings.ReplaceAll(version, "+", "%2B")
	return cdx.Component{
		Type: cdx.ComponentTypeLibrary, BOMRef: url, Name: name, Version: version, PackageURL: url, Licenses: &choices,
	}
}
