package photo

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"image"
	"image/jpeg"
	"image/png"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/image/tiff"
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// checkError fails the test unless err has the given status and text.
func checkError(t *testing.T, err error, status int, want string) {
	t.Helper()
	if oip.StatusOf(err) != status || err == nil || err.Error() != want {
		t.Errorf("got status %d, %v\nwant %d, %s", oip.StatusOf(err), err, status, want)
	}
}

// gradient returns a JPEG file whose brightness grows to the right and downward.
func gradient(tb testing.TB, width, height int) []byte {
	im := image.NewGray(image.Rect(0, 0, width, height))
	for i := range im.Pix {
		im.Pix[i] = byte(i%width*128/width + i/width*128/height)
	}
	var file bytes.Buffer
	rxtest.Must(tb, jpeg.Encode(&file, im, nil))
	return file.Bytes()
}

// blankWebP returns a lossless WebP of one color. Each of its five prefix codes has one symbol, so pixels take no bits.
//
// Source: RFC 9649, section 3.
func blankWebP(width, height uint32) []byte {
	file := []byte("RIFF\x14\x00\x00\x00WEBPVP8L\x08\x00\x00\x00\x2f")
	file = binary.LittleEndian.AppendUint32(file, (width-1)|(height-1)<<14)
	return append(file, 0x88, 0x88, 0x08)
}

func TestBadFiles(t *testing.T) {
	gifHeader := func(width, height uint16) []byte {
		file, _ := binary.Append([]byte("GIF89a"), binary.LittleEndian, []uint16{width, height, 0, 0})
		return file
	}
	var signed bytes.Buffer
	rxtest.Must(t, tiff.Encode(&signed, image.NewGray16(image.Rect(0, 0, 2, 2)), nil))
	// Replace the resolution unit by the sample format "signed".
	unit, format := []byte{0x28, 1, 3, 0, 1, 0, 0, 0, 2}, []byte{0x53, 1, 3, 0, 1, 0, 0, 0, 2}

	d := newDecoders(t, 1)
	for name, tc := range map[string]struct {
		file   []byte
		status int
		want   string
	}{
		"text": {
			[]byte("hi"), 415,
			`expected a JPEG, PNG, WebP, TIFF, AVIF, HEIC, GIF or BMP file, got data starting with "hi"`,
		},
		"truncated": {testFile(t, "truncated.jpg"), 400, "cannot decode the JPEG image: premature end of JPEG image"},
		"no pixels": {gifHeader(0, 5), 400, "the image has 0×5 pixels, but each side must have 1 to 65535"},
		"too large": {
			gifHeader(10_000, 10_000), 413, "the image has 10000×10000 pixels (100.0 million), but the limit is 89.5 million",
		},
		"raw YCbCr": {
			testFile(t, "ycbcr.tiff"), 400,
			"cannot decode the TIFF image: YCbCr is supported only with JPEG compression: save it as RGB",
		},
		"signed samples": {
			bytes.Replace(signed.Bytes(), unit, format, 1), 400,
			"cannot decode the TIFF image: expected gray, RGB or CMYK with up to 16 unsigned bits",
		},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := d.Decode(t.Context(), tc.file, nil, MaxPixels, nil)
			checkError(t, err, tc.status, tc.want)
		})
	}
}

func TestOtherFormatsAreNamed(t *testing.T) {
	tiffWith := func(tags ...uint16) string {
		file := []byte("II*\x00\x08\x00\x00\x00")
		file = binary.LittleEndian.AppendUint16(file, uint16(len(tags)))
		for _, tag := range tags {
			file, _ = binary.Append(file, binary.LittleEndian, []uint16{tag, 3, 1, 0, 1, 0})
		}
		return string(file)
	}
	for file, want := range map[string]string{
		fmt.Sprintf("%-128sDICM", tiffWith(256)):       "got DICOM: convert it",
		tiffWith(50706):                                "got a camera's raw file",
		tiffWith(254, 271, 330):                        "got a camera's raw file",
		"\x00\x00\x00\x14ftypqt  \x00\x00\x00\x00qt  ": "got a video: extract frames",
		"%PDF-1.7": "got PDF",
		"<svg/>":   "got SVG",
	} {
		if _, err := formatOf([]byte(file)); oip.StatusOf(err) != 415 || !strings.Contains(err.Error(), want) {
			t.Errorf("%.20q: got %v, want status 415 and %s", file, err, want)
		}
	}
}

func TestHostWithoutHEIC(t *testing.T) {
	dir := t.TempDir()
	library := filepath.Join(dir, "libvips.so.42")
	rxtest.Must(t, os.Symlink(newDecoders(t, 1).library, library))
	rxtest.Must(t, os.WriteFile(filepath.Join(dir, "libheif.so.1"), nil, 0o600))
	d := NewDecoders(library, 1)
	defer d.Close()

	_, err := d.Decode(t.Context(), testFile(t, "turned.heic"), nil, MaxPixels, nil)
	checkError(t, err, 415, "the replica's host cannot decode HEIC: convert the file to JPEG, or have the operator "+
		"install libheif1, and since Debian 13 and Ubuntu 24.04 also libheif-plugin-libde265")
	if limits, err := d.Limits(); err != nil || !strings.Contains(limits.NoHEIC, "libheif.so.1") {
		t.Errorf("got %+v, %v; want the reason", limits, err)
	}
}

func TestRuinedImagesAreReported(t *testing.T) {
	logo := image.NewNRGBA(image.Rect(0, 0, 2, 2))
	logo.Pix[3] = 255
	var blackOnNothing bytes.Buffer
	rxtest.Must(t, png.Encode(&blackOnNothing, logo))

	d := newDecoders(t, 1)
	for name, tc := range map[string]struct {
		file   []byte
		gray16 string
		want   flaw
	}{
		"16 bits, clipped": {testFile(t, "x-ray.png"), "clip", flawClipped},
		"16 bits, scaled":  {testFile(t, "x-ray.tiff"), "scale", 0},
		"9 bits, scaled":   {testFile(t, "gray-16.png"), "scale", flawDark},
		"16 bits of color": {testFile(t, "16.png"), "clip", 0},
		"only alpha":       {blackOnNothing.Bytes(), "clip", flawOnlyAlpha},
		"alpha":            {testFile(t, "alpha.png"), "clip", 0},
	} {
		p := settings(t, `{"width":4,"height":4,"gray16":"`+tc.gray16+`"}`)
		if im, err := d.Decode(t.Context(), tc.file, p, MaxPixels, nil); err != nil || im.Warning != warnings[tc.want] {
			t.Errorf("%s: got %q, %v; want %q", name, im.Warning, err, warnings[tc.want])
		}
	}
}

// TestSeal runs in a process of its own, because a seal is final.
func TestSeal(t *testing.T) {
	if os.Getenv("SEALED") == "" {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestSeal$")
		cmd.Env = append(os.Environ(), "SEALED=1")
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("%v: %s", err, out)
		}
		return
	}

	parent := os.Getppid()
	rxtest.Must(t, seal())
	_, openErr := os.Open(os.Args[0])
	_, socketErr := unix.Socket(unix.AF_INET, unix.SOCK_STREAM, 0)
	for what, err := range map[string]error{
		"open a file": openErr, "open a socket": socketErr, "signal the worker": unix.Tgkill(parent, parent, 0),
		"run a program": unix.Exec("/bin/true", nil, nil),
	} {
		if !errors.Is(err, unix.EPERM) {
			t.Errorf("%s: got %v, want %v", what, err, unix.EPERM)
		}
	}
}

// idleProcess decodes a file, and returns the process that did it.
func idleProcess(t *testing.T, d *Decoders) *process {
	t.Helper()
	_, err := d.Decode(t.Context(), testFile(t, "gray.jpg"), nil, MaxPixels, nil)
	rxtest.Must(t, err)
	return d.idle[len(d.idle)-1]
}

// decodeStopped stops a decoder process and gives it a file. The channel receives the error.
func decodeStopped(ctx context.Context, t *testing.T, d *Decoders) (*process, chan error) {
	child := idleProcess(t, d)
	rxtest.Freeze(t, child.cmd.Process.Pid)
	done := make(chan error, 1)
	file := testFile(t, "gray.jpg")
	go func() {
		_, err := d.Decode(ctx, file, nil, MaxPixels, nil)
		done <- err
	}()
	rxtest.Await(t, "the decoder is in use", func() bool {
		d.mu.Lock()
		defer d.mu.Unlock()
		return len(d.idle) == 0
	})
	return child, done
}

func TestDecoderFailsAlone(t *testing.T) {
	t.Run("killed while decoding", func(t *testing.T) {
		d := newDecoders(t, 2)
		child, done := decodeStopped(t.Context(), t, d)
		idleProcess(t, d) // a neighbor is served meanwhile
		rxtest.Must(t, child.cmd.Process.Kill())
		checkError(t, <-done, 422,
			"the decoder failed on this image (signal: killed): if the image is valid, raise the task's memory")
		idleProcess(t, d)
	})
	t.Run("killed while idle", func(t *testing.T) {
		d := newDecoders(t, 1)
		child := idleProcess(t, d)
		rxtest.Must(t, child.cmd.Process.Kill())
		<-child.exited
		idleProcess(t, d)
	})
	t.Run("out of memory", func(t *testing.T) {
		d := newDecoders(t, 1)
		pid := idleProcess(t, d).cmd.Process.Pid
		var usual unix.Rlimit
		rxtest.Must(t, unix.Prlimit(pid, unix.RLIMIT_DATA, nil, &usual))
		rxtest.Must(t, unix.Prlimit(pid, unix.RLIMIT_DATA, &unix.Rlimit{Cur: 1, Max: usual.Max}, nil))

		// The limit stops only new mappings. A JPEG can get by without one, but a WebP cannot. Depending on which
		// allocation fails first, the decoder dies or reports it.
		file := blankWebP(3000, 2000)
		_, err := d.Decode(t.Context(), file, nil, MaxPixels, nil)
		if oip.StatusOf(err) != 422 && !strings.Contains(fmt.Sprint(err), "out of memory") {
			t.Errorf("got %v, want status 422 or a report of the lack of memory", err)
		}

		_ = unix.Prlimit(pid, unix.RLIMIT_DATA, &usual, nil) // it may have died
		_, err = d.Decode(t.Context(), file, nil, MaxPixels, nil)
		rxtest.Must(t, err)
	})
	t.Run("canceled", func(t *testing.T) {
		d := newDecoders(t, 1)
		ctx, cancel := context.WithCancel(t.Context())
		child, done := decodeStopped(ctx, t, d)
		cancel()
		if err := <-done; !errors.Is(err, context.Canceled) {
			t.Errorf("got %v, want %v", err, context.Canceled)
		}
		<-child.exited
		idleProcess(t, d)
	})
}

func TestDecoderInheritsNothing(t *testing.T) {
	t.Setenv("SECRET_MARKER", "1")
	proc := fmt.Sprintf("/proc/%d/", idleProcess(t, newDecoders(t, 1)).cmd.Process.Pid)
	read := func(name string) string {
		text, err := os.ReadFile(proc + name)
		rxtest.Must(t, err)
		return string(text)
	}
	if env := read("environ"); strings.Contains(env, "SECRET_MARKER") {
		t.Errorf("got environment %q, want none of the worker's", env)
	}
	if got := read("oom_score_adj"); got != "1000\n" {
		t.Errorf("got OOM score adjustment %q, want 1000", got)
	}
	threads, _ := filepath.Glob(proc + "task/*")
	for _, thread := range threads {
		if status := read(strings.TrimPrefix(thread, proc) + "/status"); !strings.Contains(status, "Seccomp:\t2") {
			t.Errorf("thread %s has no filter for its system calls", thread)
		}
	}
	if !strings.Contains(read("maps"), "libvips") {
		t.Error("the decoder process has not loaded libvips")
	}
	if own, _ := os.ReadFile("/proc/self/maps"); bytes.Contains(own, []byte("libvips")) {
		t.Error("the parent process has loaded libvips")
	}
}

func TestLimits(t *testing.T) {
	file := testFile(t, "gray.jpg")
	t.Run("memory refused", func(t *testing.T) {
		d := newDecoders(t, 1)
		before := idleProcess(t, d)
		full := errors.New("full")
		_, err := d.Decode(t.Context(), file, nil, MaxPixels, func(image.Point) error { return full })
		if !errors.Is(err, full) {
			t.Errorf("got %v, want %v", err, full)
		}
		if idleProcess(t, d) != before {
			t.Error("the process was replaced")
		}
	})
	t.Run("queue full", func(t *testing.T) {
		d := newDecoders(t, 1)
		for range cap(d.waiting) {
			d.waiting <- struct{}{}
		}
		_, err := d.Decode(t.Context(), file, nil, MaxPixels, nil)
		checkError(t, err, 429, "1024 images are waiting to be decoded: retry later")
	})
	t.Run("no library", func(t *testing.T) {
		_, err := NewDecoders("/none/libvips.so.42", 1).Decode(t.Context(), file, nil, MaxPixels, nil)
		if err == nil || !strings.Contains(err.Error(), "install libvips.so.42 beside ONNX Runtime") {
			t.Errorf("got %v, want advice on installing the library", err)
		}
	})
}

// TestReducedScale uses sizes that the factor does not divide, so that a shift of the image would show.
func TestReducedScale(t *testing.T) {
	d := newDecoders(t, 1)
	file := gradient(t, 1007, 755)
	for side, factor := range map[int]int{40: 8, 64: 4, 128: 2, 224: 1} {
		p := settings(t, fmt.Sprintf(`{"width":%d,"height":%[1]d,"resize":"crop","filter":"bicubic"}`, side))
		if got := shrinkFactor(image.Pt(1007, 755), p); got != factor {
			t.Errorf("for %d pixels: got factor %d, want %d", side, got, factor)
		}
		full, err := d.Decode(t.Context(), file, p, MaxPixels, nil)
		rxtest.Must(t, err)
		p.Decode = "reduced"
		reduced, err := d.Decode(t.Context(), file, p, MaxPixels, nil)
		rxtest.Must(t, err)
		if reduced.Original != full.Original {
			t.Errorf("for %d pixels: got original size %v, want %v", side, reduced.Original, full.Original)
		}
		if !slices.EqualFunc(full.Pixels, reduced.Pixels, func(a, b byte) bool { return max(a, b)-min(a, b) <= 1 }) {
			t.Errorf("for %d pixels: the images differ by more than one gray level", side)
		}
		if same := bytes.Equal(full.Pixels, reduced.Pixels); same != (factor == 1) {
			t.Errorf("for %d pixels and factor %d: the images are identical: %t", side, factor, same)
		}
	}
}

func TestTensor(t *testing.T) {
	im := Image{Pixels: []byte{255, 0, 0, 10, 20, 30}, Size: image.Pt(2, 1)}
	for _, tc := range []struct {
		settings string
		datatype oip.Datatype
		shape    []int64
		want     string
	}{
		{`{"channels":3}`, oip.FP32, []int64{1, 3, 1, 2}, "255 10 0 20 0 30"},
		{`{"channels":3,"layout":"NHWC"}`, oip.UINT8, []int64{1, 1, 2, 3}, "255 0 0 10 20 30"},
		{`{"channels":3,"order":"BGR","mean":[30,20,10],"std":[2]}`, oip.FP16, []int64{1, 3, 1, 2}, "-15 0 -10 0 122.5 0"},
		{`{"channels":1,"scale":0.5}`, oip.FP32, []int64{1, 1, 1, 2}, "38 9"},
	} {
		t.Run(tc.settings, func(t *testing.T) {
			p := settings(t, tc.settings)
			p.Datatype = tc.datatype
			rxtest.Must(t, p.Complete("test"))
			tensor := Tensor(p, im)
			rxtest.Must(t, tensor.Check())
			var got []string
			for i := range len(tensor.Data) / tc.datatype.Size() {
				got = append(got, tensor.ElementText(i))
			}
			if strings.Join(got, " ") != tc.want || !slices.Equal(tensor.Shape, tc.shape) {
				t.Errorf("got %v of shape %v, want %s of shape %v", got, tensor.Shape, tc.want, tc.shape)
			}
		})
	}
}

// FuzzResize checks that any geometry keeps a uniform image uniform, with and without SIMD.
func FuzzResize(f *testing.F) {
	for i := range 35 {
		f.Add(uint16(1+i*i*7%500), uint16(1+i*37%90), uint8(i*29), uint8(i*53), uint8(i))
	}
	f.Fuzz(func(t *testing.T, width, height uint16, toWidth, toHeight, mode uint8) {
		size := image.Pt(1+int(width)%2000, 1+int(height)%2000)
		p := settings(t, fmt.Sprintf(`{"width":%d,"height":%d,"shorter":%[1]d,"longest":300,"crop_pct":0.7,"fill":200}`,
			1+int(toWidth), 1+int(toHeight)))
		p.Resize = []string{"stretch", "crop", "squash", "pad", "fit"}[mode%5]
		p.Filter = []string{"nearest", "lanczos", "bilinear", "bicubic", "box", "hamming", "opencv"}[mode%7]
		got := Resize(Image{Pixels: bytes.Repeat([]byte{200}, 3*size.X*size.Y), Size: size}, p)
		if len(got.Pixels) != 3*got.Size.X*got.Size.Y || slices.Min(got.Pixels) != 200 || slices.Max(got.Pixels) != 200 {
			t.Errorf("%v with %+v: got values from %d to %d", size, p, slices.Min(got.Pixels), slices.Max(got.Pixels))
		}
	})
}

// FuzzDecode checks that any file results in an image or a client error.
func FuzzDecode(f *testing.F) {
	for _, pattern := range []string{"turned*", "*.gif", "*.bmp"} {
		names, _ := filepath.Glob("testdata/" + pattern)
		for _, name := range names {
			f.Add(testFile(f, filepath.Base(name)))
		}
	}
	d := newDecoders(f, 1)
	p := settings(f, `{"width":8,"height":8,"resize":"crop","decode":"reduced"}`)
	f.Fuzz(func(t *testing.T, file []byte) {
		_, err := d.Decode(t.Context(), file, p, math.MaxUint16, nil)
		if err != nil && !slices.Contains([]int{400, 413, 415}, oip.StatusOf(err)) {
			t.Errorf("got %v, want an image or a refusal", err)
		}
	})
}

func BenchmarkResize(b *testing.B) {
	im := Image{Pixels: make([]byte, 3*4000*3000), Size: image.Pt(4000, 3000)}
	p := settings(b, `{"width":224,"height":224,"resize":"crop","crop_pct":0.95,"filter":"bicubic"}`)
	for b.Loop() {
		Resize(im, p)
	}
}
