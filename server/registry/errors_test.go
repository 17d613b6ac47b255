package registry

import (
	"archive/tar"
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
)

// TestPushErrors checks the exact message for each push that is rejected before it reaches a node.
func TestPushErrors(t *testing.T) {
	r, _ := newRegistry(t)
	large := strings.Repeat("x", 1<<20+1)
	archive := func(files ...tar.Header) io.Reader {
		var b bytes.Buffer
		w := tar.NewWriter(&b)
		for _, h := range files {
			h.Mode = 0o644
			if err := w.WriteHeader(&h); err != nil {
				t.Fatal(err)
			}
			if _, err := io.WriteString(w, large[:h.Size]); err != nil {
				t.Fatal(err)
			}
		}
		if err := w.Close(); err != nil {
			t.Fatal(err)
		}
		return &b
	}
	var many []tar.Header
	for i := range modelconfig.MaxFiles + 1 {
		many = append(many, tar.Header{Name: strings.Repeat("x", i%200+1) + string(rune('a'+i/200))})
	}
	pushDir := func(body io.Reader) error {
		_, err := r.PushDir(t.Context(), "m", cluster.DefaultNamespace, "", nil, body, anyModel)
		return err
	}
	file := func(body string) error {
		_, err := r.Push(t.Context(), "m", cluster.DefaultNamespace, "", nil, strings.NewReader(body))
		return err
	}
	open := func(digest string, offset int64) error {
		_, _, err := r.Open(t.Context(), digest, offset)
		return err
	}
	if err := file("good"); err != nil {
		t.Fatal(err)
	}
	good := blob.Sum([]byte("good")).String()
	absent := "sha256:" + strings.Repeat("1", 64)
	cut, err := io.ReadAll(archive(tar.Header{Name: "config.pbtxt", Size: 1000}))
	if err != nil {
		t.Fatal(err)
	}
	busy := New(r.cfg)
	for range DefaultMaxPushes {
		if _, err := busy.startPush(t.Context(), "m", ""); err != nil {
			t.Fatal(err)
		}
	}
	busy.resizeQueue("", maxWaiting)
	_, full := busy.startPush(t.Context(), "m", "")
	for _, tc := range []struct {
		err  error
		want string
	}{
		{file(""), "the model file is empty"},
		{file(large), "the model exceeds the limit of 1048576 bytes: raise the server's --max-model-bytes"},
		{full, "this server is already receiving 8 models, the limit set by --max-uploads; try again in a moment"},
		{open(absent, 0), "no artifact " + absent},
		{open(good, 9), "offset 9 is outside artifact " + good},
		{pushDir(strings.NewReader("no archive")), "the model directory is not a valid tar archive: unexpected EOF"},
		{pushDir(bytes.NewReader(cut[:600])), "config.pbtxt cannot be read: unexpected EOF"},
		{
			pushDir(archive(tar.Header{Name: "config.pbtxt", Size: 1<<20 + 1})),
			"config.pbtxt has 1048577 bytes, more than the limit of 1048576",
		},
		{
			pushDir(archive(tar.Header{Name: "labels.txt", Typeflag: tar.TypeSymlink, Linkname: "/etc/passwd"})),
			`"labels.txt" is not a regular file or directory`,
		},
		{
			pushDir(archive(tar.Header{Name: "../x"})),
			`"../x" is not a valid path in a model directory: expected a relative path of at most 255 bytes`,
		},
		{
			pushDir(archive(tar.Header{Name: "7/model.onnx"})),
			`"7/model.onnx" belongs to another version: push one version at a time, in directory 1`,
		},
		{pushDir(archive(tar.Header{Name: "x"}, tar.Header{Name: "x"})), `"x" appears twice in the archive`},
		{
			pushDir(archive(tar.Header{Name: "x"}, tar.Header{Name: "x/y"})),
			`"x/y" conflicts with another entry: a path cannot be both a file and a directory`,
		},
		{pushDir(archive(many...)), "the model directory exceeds the limit of 256 files"},
	} {
		if tc.err == nil || tc.err.Error() != tc.want {
			t.Errorf("got %v\nwant %s", tc.err, tc.want)
		}
		if e := new(cluster.Error); !errors.As(tc.err, &e) || e.Code == cluster.CodeInternal {
			t.Errorf("%v: got an internal error, want a specific error code", tc.err)
		}
	}
}
