package cluster

import "testing"

func TestReasonOr(t *testing.T) {
	for name, tc := range map[string]struct {
		stored Reason
		text   string
		want   Reason
	}{
		"the code decides":      {ReasonPaused, "alloc is being migrated", ReasonPaused},
		"a sentence of 0.3.0":   {"", "The task has exited; storing its files", ReasonStoring},
		"with details":          {"", `not run, because job "a" was purged`, ReasonAfterFailed},
		"starting like another": {"", "alloc is being migrated since its host is shutting down", ReasonLeavingHost},
		"another sentence":      {"", "Tasks are running", ""},
	} {
		t.Run(name, func(t *testing.T) {
			if got := tc.stored.Or(tc.text); got != tc.want {
				t.Errorf("got %q, want %q", got, tc.want)
			}
		})
	}
}
