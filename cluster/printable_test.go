package cluster

import "testing"

func TestVariablesEscapeControlCharacters(t *testing.T) {
	const id, want = "a\\b'字\n\x1b\x7f\u009b", `a\b'字\n\x1b\x7f\u009b`
	job := &Job{ID: id, Name: id, ParentID: id}
	vars := AllocVariables(&Node{}, "global", job, &Allocation{JobID: id, Name: id}, "")
	for _, name := range []string{"NOMAD_JOB_ID", "NOMAD_JOB_NAME", "NOMAD_JOB_PARENT_ID", "NOMAD_ALLOC_NAME"} {
		if vars[name] != want {
			t.Errorf("%s = %q, want %q", name, vars[name], want)
		}
	}
}
