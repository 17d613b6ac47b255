package tfevents

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/rxtest"
)

const escapeArg = "test-escape"

func TestMain(m *testing.M) {
	Main()
	if len(os.Args) > 1 && os.Args[1] == escapeArg {
		_, entered := proc.EnterChild()
		_, opened := os.Open("/etc/passwd")
		_, connected := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
		fmt.Println(entered, errors.Is(opened, syscall.EPERM), errors.Is(connected, syscall.EPERM))
		os.Exit(1)
	}
	os.Exit(m.Run())
}

func TestChildOpensNothing(t *testing.T) {
	child, err := proc.StartChild(escapeArg, nil, confinement)
	rxtest.Must(t, err)
	defer child.Conn.Close()
	<-child.Done()
	if got, want := child.Reason(), "<nil> true true"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func withChecksum(data []byte) []byte {
	return binary.LittleEndian.AppendUint32(slices.Clone(data), checksum(data))
}

func header(size uint64) []byte { return withChecksum(binary.LittleEndian.AppendUint64(nil, size)) }

func record(event []byte) []byte { return append(header(uint64(len(event))), withChecksum(event)...) }

func nested(key uint64, data ...[]byte) []byte {
	return protowire.AppendBytes([]byte{byte(key)}, slices.Concat(data...))
}

func event(tag string, value []byte) []byte {
	return nested(eventSummary, nested(summaryValue, nested(valueTag, []byte(tag)), value))
}

var simple = []byte{byte(valueSimple), 0, 0, 0, 0}

func TestParse(t *testing.T) {
	good := record(event("loss", simple))
	size := int64(len(good))
	tensor := nested(valueTensor, []byte{byte(tensorType), 1}, nested(tensorContent, make([]byte, 4)))
	var manyTags []byte
	for i := range 2 * MaxTags {
		manyTags = append(manyTags, record(event(fmt.Sprint(i), simple))...)
	}

	type outcome struct {
		curves           int
		unread           int64
		damaged, omitted bool
	}
	var p Parser
	defer p.Close()
	for name, c := range map[string]struct {
		data []byte
		want outcome
	}{
		"half a record":  {slices.Concat(good, good[:20]), outcome{curves: 1, unread: 20}},
		"zeros":          {slices.Concat(good, make([]byte, 99)), outcome{curves: 1, unread: 99, damaged: true}},
		"changed byte":   {bytes.ReplaceAll(good, []byte("loss"), []byte("lost")), outcome{unread: size, damaged: true}},
		"endless record": {header(math.MaxUint64), outcome{unread: headerBytes, damaged: true}},
		"large record":   {header(1 << 30), outcome{unread: -1<<30 - footerBytes}},
		"long tag":       {record(event(strings.Repeat("x", MaxTagBytes+1), simple)), outcome{omitted: true}},
		"many tags":      {manyTags, outcome{curves: MaxTags - 1, omitted: true}},
		"known tensor":   {record(event("known", tensor)), outcome{curves: 1}},
		"other tensor":   {record(event("other", tensor)), outcome{}},
	} {
		t.Run(name, func(t *testing.T) {
			r, err := p.Parse(t.Context(), c.data, []string{"known"})
			rxtest.Must(t, err)
			if got := (outcome{len(r.Curves), int64(len(c.data)) - r.Consumed, r.Damaged, r.Omitted}); got != c.want {
				t.Errorf("got %+v, want %+v", got, c.want)
			}
		})
	}
}

func TestGrowingCurveStaysEven(t *testing.T) {
	const steps = 100_000
	var curve []Point
	for step := range int64(steps) {
		curve = Append(curve, Point{Step: step + 1})
		if step%100 == 99 {
			curve = Sample(curve, MaxPoints)
		}
	}
	if len(curve) > MaxPoints {
		t.Errorf("got %d points, want at most %d", len(curve), MaxPoints)
	}
	if first, last := curve[0].Step, curve[len(curve)-1].Step; first != 1 || last != steps {
		t.Errorf("got the steps %d to %d, want 1 to %d", first, last, steps)
	}
	for i := 1; i < len(curve); i++ {
		if gap := curve[i].Step - curve[i-1].Step; gap > 2*steps/MaxPoints {
			t.Fatalf("got a gap of %d steps before step %d", gap, curve[i].Step)
		}
	}
}

func FuzzEvent(f *testing.F) {
	whole := event("loss", simple)
	for n := range len(whole) + 1 {
		f.Add(whole[:n])
	}
	f.Fuzz(func(t *testing.T, event []byte) {
		data := record(event)
		if got := parse(data, nil).Consumed; got != int64(len(data)) {
			t.Errorf("consumed %d bytes, want %d", got, len(data))
		}
	})
}
