package registry

import (
	"testing"
	"testing/synctest"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestNamespacesTakeTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := New(Config{MaxPushes: 1})
		done, err := r.startPush(t.Context(), "m", "a")
		rxtest.Must(t, err)

		order := ""
		for _, namespace := range []string{"a", "a", "a", "b"} {
			go func() {
				if done, err := r.startPush(t.Context(), "m", namespace); err == nil {
					order += namespace
					done()
				}
			}()
			synctest.Wait()
		}
		done()
		synctest.Wait()
		if order != "abaa" {
			t.Errorf("got the order %q, want abaa", order)
		}
	})
}
