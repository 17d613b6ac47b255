package tensorfile

import (
	"archive/zip"
	"bytes"
	"io"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestScanReadsLittleOfAPickle(t *testing.T) {
	zeros := strings.Repeat("\x00", 1<<20)
	for _, c := range []struct {
		name, pickle string
		whole        bool
	}{
		{"a large array", "\x80\x03B\x00\x00\x10\x00" + zeros + ".", true},
		{"an array that is cut off", "\x80\x03B\x00\x00\x20\x00" + zeros + ".", false},
		{"a hole", zeros + ".", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			var file bytes.Buffer
			archive := zip.NewWriter(&file)
			w, err := archive.CreateHeader(&zip.FileHeader{Name: "a/data.pkl", Method: zip.Store})
			rxtest.Must(t, err)
			_, err = io.WriteString(w, c.pickle)
			rxtest.Must(t, err)
			rxtest.Must(t, archive.Close())

			r := &budgetReader{bytes.NewReader(file.Bytes()), 64 << 10}
			if got := TorchIsWhole(r, int64(file.Len())); got != c.whole {
				t.Errorf("whole: got %t, want %t", got, c.whole)
			}
			if r.left < 0 {
				t.Error("the scan has read more than 64 KiB")
			}
		})
	}
}
