package photo

import (
	"bytes"
	"errors"
	"fmt"
	"image"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func noise(size image.Point) Image {
	im := Image{Pixels: make([]byte, 3*size.X*size.Y), Size: size}
	_, _ = rand.NewChaCha8([32]byte{}).Read(im.Pixels)
	return im
}

func withoutSIMD(f func() []byte) []byte {
	defer func(before bool) { useSIMD = before }(useSIMD)
	useSIMD = false
	return f()
}

// guarded returns a copy of data that an unreadable page follows. It is valid until the next call with that memory.
func guarded(memory, data []byte) []byte {
	return append(memory[len(memory)-len(data):][:0], data...)
}

// guardedMemory returns memory for guarded.
func guardedMemory(t *testing.T) []byte {
	const size = 1 << 16
	memory, err := unix.Mmap(-1, 0, 2*size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_PRIVATE|unix.MAP_ANON)
	rxtest.Must(t, err)
	t.Cleanup(func() { rxtest.Must(t, unix.Munmap(memory)) })
	rxtest.Must(t, unix.Mprotect(memory[size:], unix.PROT_NONE))
	return memory[:size]
}

// TestShortcutsKeepThePixels compares SIMD in used memory with portable code in new memory, on an upright copy.
func TestShortcutsKeepThePixels(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	memory := guardedMemory(t)
	used := new(workspace)
	for i := range 1500 {
		im := noise(image.Pt(1+random.IntN(90), 1+random.IntN(90)))
		h := header{size: im.Size, shrink: 1, turn: orientation(1 + random.IntN(8))}
		side := []int{1 + random.IntN(90), im.Size.X, im.Size.Y}[random.IntN(3)]
		p := settings(t, fmt.Sprintf(`{"width":%d,"height":%[1]d,"fill":%d}`, side, i%256))
		p.Resize = []string{"stretch", "crop", "pad"}[i%3]
		p.Filter = vision.Filters[i%len(vision.Filters)]
		pour := func(to target) []byte {
			s := to.newSink(h)
			for strip := range slices.Chunk(im.Pixels, 3*stripRows*im.Size.X) {
				s.write(guarded(memory, strip), len(strip)/(3*im.Size.X))
			}
			return s.finish()
		}

		turned := Image{Pixels: pour(target{workspace: new(workspace)}), Size: h.upright()}
		want := withoutSIMD(func() []byte { return Resize(turned, p).Pixels })
		if got := pour(target{workspace: used, settings: p}); !bytes.Equal(got, want) {
			t.Fatalf("the pixels differ for %+v with %+v", h, p)
		}
	}
}

func TestSameSizeIsCopied(t *testing.T) {
	im := noise(image.Pt(40, 36))
	border := bytes.Repeat([]byte{114}, 3*40*2)
	p := settings(t, `{"width":40,"height":40,"resize":"pad","fill":114,"filter":"opencv"}`)
	if !bytes.Equal(Resize(im, p).Pixels, slices.Concat(border, im.Pixels, border)) {
		t.Error("got other pixels than the image between two borders")
	}
}

func TestTensorInUsedMemory(t *testing.T) {
	memory := guardedMemory(t)
	for _, text := range []string{
		`{"channels":3,"scale":0.00392156862745098}`,
		`{"channels":3,"order":"BGR","mean":[103.53,116.28,128],"std":[57.375,57.12,58.395]}`,
		`{"channels":3,"layout":"NHWC"}`,
		`{"channels":1}`,
	} {
		p := settings(t, text)
		rxtest.Must(t, p.Complete("test"))
		for _, p.Datatype = range []oip.Datatype{oip.FP32, oip.FP16, oip.UINT8} {
			for _, width := range []int{1, 4, 5, 6, 8, 4099} {
				im := noise(image.Pt(width, 1))
				im.Pixels = guarded(memory, im.Pixels)
				want := withoutSIMD(func() []byte { return Tensor(p, im, im).Data })
				if got := TensorIn(bytes.Repeat([]byte{0xee}, len(want)), p, im, im); !bytes.Equal(got.Data, want) {
					t.Errorf("the tensors of %s differ for %d pixels with %s", p.Datatype, width, text)
				}
			}
		}
	}
}

func TestSharedMemory(t *testing.T) {
	t.Run("keeps its size", func(t *testing.T) {
		f, err := newSharedFile()
		rxtest.Must(t, err)
		defer f.Close()
		for _, size := range []int64{0, 2 * sharedBytes} {
			if err := f.Truncate(size); !errors.Is(err, unix.EPERM) {
				t.Errorf("resizing it to %d bytes: got %v, want %v", size, err, unix.EPERM)
			}
		}
	})
	t.Run("leaves with an idle decoder", func(t *testing.T) {
		d := newDecoders(t, 1)
		child := idleProcess(t, d)
		if child.shared == nil {
			t.Fatal("the decoder has no shared memory")
		}
		descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", child.cmd.Process.Pid))
		for _, fd := range descriptors {
			if name, _ := os.Readlink(fd); strings.Contains(name, "memfd") {
				t.Errorf("the decoder still has %s open", name)
			}
		}

		child.expiry.Reset(0)
		<-child.exited
		d.mu.Lock()
		defer d.mu.Unlock()
		if child.shared != nil {
			t.Error("the memory is still mapped")
		}
	})
	t.Run("stays longer for occasional photos", func(t *testing.T) {
		d := newDecoders(t, 1)
		first := idleProcess(t, d)
		first.expiry.Reset(0)
		<-first.exited
		if next := idleProcess(t, d); next.keep <= first.keep {
			t.Errorf("the second decoder stays for %s, want more than the first one's %s", next.keep, first.keep)
		}
	})
	t.Run("falls back to the pipes", func(t *testing.T) {
		d := newDecoders(t, 1)
		file := testFile(t, "gray.jpg")
		small, err := d.Decode(t.Context(), file, nil, MaxPixels, nil)
		rxtest.Must(t, err)

		file = append(file, make([]byte, sharedFileBytes)...)
		p := settings(t, `{"width":1700,"height":1700,"filter":"opencv"}`)
		_, err = d.Decode(t.Context(), file, p, MaxPixels, func(image.Point) error { return os.ErrInvalid })
		if !errors.Is(err, os.ErrInvalid) {
			t.Errorf("got %v, want the refusal", err)
		}
		large, err := d.Decode(t.Context(), file, p, MaxPixels, nil)
		rxtest.Must(t, err)
		if !bytes.Equal(large.Pixels, Resize(small, p).Pixels) {
			t.Error("the pixels differ")
		}
	})
}
