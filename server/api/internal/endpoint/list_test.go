package endpoint

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestLongListIsNotHeld(t *testing.T) {
	body := SharedBody{Value: slices.Repeat([]string{strings.Repeat("<", 512)}, 10_000)}
	if out, _, err := body.Encode(new(http.Request), false); !errors.Is(err, ErrLongList) {
		t.Errorf("got %d bytes and the error %v, want ErrLongList", len(out), err)
	}
}

func TestStreamedListIsUnchanged(t *testing.T) {
	for name, c := range map[string]struct {
		pretty   bool
		encoding string
	}{
		"plain":      {},
		"pretty":     {pretty: true},
		"compressed": {encoding: "gzip"},
	} {
		t.Run(name, func(t *testing.T) {
			body := SharedBody{Value: slices.Repeat([][]int{{1, 2}, nil, {}}, listBatch+1)}
			w := httptest.NewRecorder()
			r := &http.Request{Header: http.Header{"Accept-Encoding": {c.encoding}}}
			rxtest.Must(t, body.Stream(w, r, http.StatusOK, c.pretty))

			got := w.Body.Bytes()
			if c.encoding != "" {
				z, err := gzip.NewReader(w.Body)
				rxtest.Must(t, err)
				got, err = io.ReadAll(z)
				rxtest.Must(t, err)
			}
			if want, _ := marshal(body.Value, c.pretty); !bytes.Equal(got, want) {
				t.Errorf("got %s, want %s", got, want)
			}
		})
	}
}
