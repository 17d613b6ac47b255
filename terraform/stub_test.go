package terraform

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/hcl/v2"
	"github.com/hashicorp/hcl/v2/hclsyntax"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// foldersWith returns the folders that have a file with the suffix.
func foldersWith(t *testing.T, suffix string) (dirs []string) {
	for _, name := range sourceFiles(t) {
		if dir := filepath.Dir(name); strings.HasSuffix(name, suffix) && !slices.Contains(dirs, dir) {
			dirs = append(dirs, dir)
		}
	}
	if dirs == nil {
		t.Fatalf("found no %s files", suffix)
	}
	return dirs
}

func TestFormat(t *testing.T) {
	rxtest.Require(t, rxtest.Part("terraform"))
	t.Parallel()
	newWorkspace(t, ".").run("fmt", "-check", "-diff", "-recursive")
}

// TestModules validates each module and example, and runs its tests.
func TestModules(t *testing.T) {
	rxtest.Require(t, rxtest.Part("terraform"))
	t.Parallel()
	tested := foldersWith(t, ".tftest.hcl")
	for _, dir := range foldersWith(t, ".tf") {
		t.Run(dir, func(t *testing.T) {
			t.Parallel()
			w := newWorkspace(t, dir)
			// A module that needs a second provider configuration can be validated only through its callers.
			if !strings.Contains(moduleText(t, dir), "configuration_aliases") {
				if out := w.run("validate"); strings.Contains(out, "Warning") {
					t.Error(out)
				}
			}
			if slices.Contains(tested, filepath.Join(dir, "tests")) {
				w.run("test")
			}
		})
	}
}

// moduleText returns the concatenated files of a module.
func moduleText(t *testing.T, dir string) (text string) {
	names, err := filepath.Glob(filepath.Join(dir, "*.tf"))
	check(t, err)
	for _, name := range names {
		text += read(t, name) + "\n"
	}
	return text
}

// undescribed returns the variables and outputs that have no description.
func undescribed(t *testing.T, text string) (found []string) {
	file, diags := hclsyntax.ParseConfig([]byte(text), "module.tf", hcl.InitialPos)
	if diags.HasErrors() {
		t.Fatal(diags)
	}
	for _, block := range file.Body.(*hclsyntax.Body).Blocks {
		if block.Type != "variable" && block.Type != "output" {
			continue
		}
		if description := block.Body.Attributes["description"]; description != nil {
			if value, diags := description.Expr.Value(nil); !diags.HasErrors() && value.AsString() != "" {
				continue
			}
		}
		found = append(found, block.Type+" "+block.Labels[0])
	}
	return found
}

func TestDescriptions(t *testing.T) {
	rxtest.Require(t, rxtest.Part("terraform"))
	for _, dir := range foldersWith(t, ".tf") {
		if found := undescribed(t, moduleText(t, dir)); found != nil {
			t.Errorf("%s: no description for %s", dir, strings.Join(found, ", "))
		}
	}
	if found := undescribed(t, "variable \"a\" {}\noutput \"b\" { description = \"\" }\n"); len(found) != 2 {
		t.Errorf("found %v, want both planted faults", found)
	}
}

// TestExamples applies each example with only the two required variables. It adds the optional databases to one, and
// the CDN to the other.
func TestExamples(t *testing.T) {
	rxtest.Require(t, rxtest.Part("terraform"))
	t.Parallel()
	for _, example := range examples {
		t.Run(example, func(t *testing.T) {
			t.Parallel()
			w := newWorkspace(t, "aws/examples/"+example)
			variables := map[string]any{"environment": "test", "vpc_cidr": "10.0.0.0/16"}
			w.lifecycle(variables, func() {
				checkRuleGroups(t, w.state())
				if example != "single-region" {
					addCDN(w, variables)
					return
				}
				variables["database"] = struct{}{}
				variables["cache"] = struct{}{}
				w.set(variables)
				if added, _, _ := w.apply(); added == 0 {
					t.Error("the databases added no resources")
				}
				if found := secrets(w.state()); found != nil {
					t.Errorf("with databases, the state has secrets: %v", found)
				}
			})
		})
	}
}

// addCDN checks that two sites get one distribution, whose origin fails over between them.
func addCDN(w *workspace, variables map[string]any) {
	const certificate = "arn:aws:acm:us-east-1:111122223333:certificate/1"
	variables["cdn"] = arguments{
		"domain": "cdn.example.com", "zone_id": "Z1",
		"certificates": arguments{"us-east-1": certificate, "us-west-2": certificate},
	}
	w.set(variables)
	w.apply()

	var got []string
	for _, r := range w.state() {
		if r.Type == "aws_cloudfront_distribution" {
			got = append(got, fmt.Sprint(r.Values["origin"].([]any)[0].(arguments)["domain_name"]))
		} else if r.Values["name"] == "origin.cdn.example.com" {
			got = append(got, fmt.Sprint(r.Values["set_identifier"]))
		}
	}
	slices.Sort(got)
	if want := []string{"origin.cdn.example.com", "primary", "standby"}; !slices.Equal(got, want) {
		w.t.Errorf("got the origins and records %v, want %v", got, want)
	}
}

// checkRuleGroups checks that each firewall rule connects the groups that its key, NAME:FROM:TO, names.
func checkRuleGroups(t *testing.T, state []resource) {
	roles := map[any]string{} // by group ID
	for _, r := range state {
		if r.Type == "aws_security_group" {
			roles[r.Values["id"]] = strings.TrimPrefix(fmt.Sprint(r.Values["name"]), "rxvision-test-")
		}
	}
	checked := 0
	for _, r := range state {
		own, peer := 1, 2
		if r.Type == "aws_vpc_security_group_ingress_rule" {
			own, peer = peer, own
		} else if r.Type != "aws_vpc_security_group_egress_rule" {
			continue
		}
		checked++
		key := strings.Split(fmt.Sprint(r.Values["description"]), ":")
		if got := roles[r.Values["security_group_id"]]; got != key[own] {
			t.Errorf("%s is in the group %q", r.Address, got)
		}
		if got := roles[r.Values["referenced_security_group_id"]]; r.Values["cidr_ipv4"] == nil && got != key[peer] {
			t.Errorf("%s names the group %q", r.Address, got)
		}
	}
	if checked == 0 {
		t.Error("the state has no firewall rules")
	}
}

// TestWorkloads applies the module for the Nomad provider. Package api tests the requests that the provider makes.
func TestWorkloads(t *testing.T) {
	rxtest.Require(t, rxtest.Part("terraform"))
	t.Parallel()
	const secret = "not-for-the-state"
	w := newWorkspace(t, "modules/workloads")
	for version := 1; version <= 2; version++ {
		w.set(map[string]any{
			"team":              "vision",
			"quota":             map[string]int{"gpus": 4},
			"node_pools":        map[string]string{"gpu": "Nodes with GPUs"},
			"jobs":              map[string]string{"web": `job "web" {}`},
			"variable_versions": map[string]int{"keys": version},
			"variable_items":    map[string]any{"keys": map[string]string{"key": fmt.Sprint(secret, version)}},
		})
		added, changed, _ := w.apply()
		if want := [][2]int{{6, 0}, {0, 1}}[version-1]; [2]int{added, changed} != want {
			t.Errorf("version %d added %d and changed %d resources, want %v", version, added, changed, want)
		}
		if strings.Contains(read(t, filepath.Join(w.dir, "terraform.tfstate")), secret) {
			t.Error("the state has the variable's items")
		}
	}
	w.destroy()
}

// TestSchemaFindsFaults shows that validation against the stub can fail.
func TestSchemaFindsFaults(t *testing.T) {
	rxtest.Require(t, rxtest.Part("terraform"))
	t.Parallel()
	w := newWorkspace(t, "aws/examples/single-region")
	w.write(filepath.Join(w.dir, "faults.tf"), `
resource "aws_vpc" "misspelled" { cidr_blok = "10.0.0.0/16" }
resource "aws_subnet" "incomplete" {}
resource "aws_launch_template" "nested" {
  metadata_options { http_token = "required" }
}
resource "aws_vpc" "mistyped" { enable_dns_support = "perhaps" }
resource "aws_vpc" "reference" { cidr_block = aws_s3_bucket.b.arm }
resource "aws_s3_bucket" "b" {}
`)
	_, err := w.try("validate")
	for _, want := range []string{
		`"cidr_blok" is not expected`, `"vpc_id" is required`, `"http_token" is not expected`, "a bool is required",
		`attribute named "arm"`,
	} {
		if got := strings.Join(strings.Fields(fmt.Sprint(err)), " "); !strings.Contains(got, want) {
			t.Errorf("validate does not report %s: %v", want, err)
		}
	}
}

// TestSecretsAreFound shows that the search for secrets can fail.
func TestSecretsAreFound(t *testing.T) {
	rxtest.Require(t, rxtest.Part("terraform"))
	t.Parallel()
	w := newWorkspace(t, ".")
	w.write(filepath.Join(w.dir, "secrets.tf"), `
resource "aws_db_instance" "named" {
  instance_class = "db.t4g.micro"
  password       = "planted"
}
resource "aws_launch_template" "encoded" { user_data = base64encode("redis://user:planted@cache") }
resource "aws_vpc" "marked" { tags = { a = sensitive("planted") } }
`)
	w.run("init", "-input=false")
	w.apply()
	want := []string{"aws_db_instance.named.password", "aws_launch_template.encoded.user_data", "aws_vpc.marked.tags.a"}
	if got := secrets(w.state()); !slices.Equal(got, want) {
		t.Errorf("found %v, want %v", got, want)
	}
}
