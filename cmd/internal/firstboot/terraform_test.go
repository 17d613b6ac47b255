package firstboot_test

import (
	"encoding/json"
	"os"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cmd/internal/firstboot"
)

// TestTerraformDocuments parses the user data that the Terraform module cluster writes. That module's own test compares
// its output with the same file.
func TestTerraformDocuments(t *testing.T) {
	data, err := os.ReadFile("../../../terraform/aws/modules/cluster/tests/documents.json")
	if err != nil {
		t.Fatal(err)
	}
	var documents map[string]json.RawMessage
	if err := json.Unmarshal(data, &documents); err != nil {
		t.Fatal(err)
	}
	reference, err := os.ReadFile("../../../docs/reference/configuration.md")
	if err != nil {
		t.Fatal(err)
	}
	for role, document := range documents {
		d, err := firstboot.Parse(document)
		if err != nil {
			t.Errorf("%s: %v", role, err)
			continue
		}
		_, section, _ := strings.Cut(string(reference), "\n## rxvision "+role+"\n")
		section, _, _ = strings.Cut(section, "\n## ")
		for name := range d.Settings {
			if !strings.Contains(section, "\n| `"+name+"`") {
				t.Errorf("the %s has no setting %s", role, name)
			}
		}
	}
}
