package driver

import (
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestCacheShares(t *testing.T) {
	var s cacheShares
	claim := func(namespace, digest string, size int64) (func(), error) {
		return s.claim(namespace, map[string]int64{digest: size}, 100)
	}
	if _, err := claim("a", "whole", 100); err == nil {
		t.Error("one task got the whole cache")
	}

	first, err := claim("a", "x", 70)
	rxtest.Must(t, err)
	second, err := claim("a", "x", 70) // the same file counts once
	rxtest.Must(t, err)
	_, err = claim("b", "y", 25)
	rxtest.Must(t, err)

	first()
	if _, err := claim("a", "z", 10); err == nil {
		t.Error("two tasks got more than their namespace's share")
	}
	second()
	if _, err := claim("a", "z", 10); err != nil {
		t.Errorf("got %v after the other tasks have ended, want no error", err)
	}
}
