package blob_test

import (
	"context"
	"errors"
	"testing"

	"github.com/rxvision/rxvision/internal/blob/linktest"
)

func TestLinksNeedAStrictBucket(t *testing.T) {
	for _, ignored := range []string{"nothing", "ranges", "length", "checksum", "condition", "signature"} {
		t.Run("ignores "+ignored, func(t *testing.T) {
			links, objects := linktest.New(t, ignored)
			if got, want := links.Get(t.Context(), objects, "a") != nil, ignored != "ranges"; got != want {
				t.Errorf("a link for reading: got %t, want %t", got, want)
			}
			if got, want := links.Create(t.Context(), objects, "a", 1, 0) != nil, ignored == "nothing"; got != want {
				t.Errorf("a link for writing: got %t, want %t", got, want)
			}
		})
	}
}

func TestLinksObeyBeforeWrite(t *testing.T) {
	links, objects := linktest.New(t, "")
	links.Get(t.Context(), objects, "a") // runs the probe
	objects.BeforeWrite = func(context.Context) error { return errors.New("another region owns the store") }
	if links.Create(t.Context(), objects, "a", 1, 0) != nil {
		t.Error("got a link for writing")
	}
}
