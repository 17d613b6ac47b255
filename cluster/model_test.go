package cluster

import "testing"

func TestRegistryName(t *testing.T) {
	for name, want := range map[string]string{
		"Org/Name": "Org--Name", "Org--Name": "Org--Name", "name": "name", "a/b/c": "a/b/c", "/b": "/b", "a/": "a/", "": "",
	} {
		if got := RegistryName(name); got != want {
			t.Errorf("RegistryName(%q) = %q, want %q", name, got, want)
		}
	}
}
