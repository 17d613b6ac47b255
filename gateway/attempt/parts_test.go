package attempt

import (
	"errors"
	"io"
	"testing"

	"github.com/rxvision/rxvision/gateway/wire"
)

// freeBytes is a Memory of that size.
type freeBytes int64

func (f *freeBytes) Reserve(more int64) error {
	if more > int64(*f) {
		return wire.MemoryError{Err: errors.New("no room")}
	}
	*f -= freeBytes(more)
	return nil
}

func TestRecordingAStreamTakesMemory(t *testing.T) {
	for _, tc := range []struct {
		name         string
		free, left   freeBytes
		record       bool
		wantRecorded string
	}{
		{name: "with room", free: 10, left: 4, record: true, wantRecorded: "answer"},
		{name: "without room", free: 5, left: 5, record: true},
		{name: "not recorded", free: 10, left: 10},
	} {
		var delivered string
		client := &Events{Begin: func(*wire.Response) {}, Write: func(part []byte) error {
			delivered += string(part)
			return nil
		}}
		s := &eventStream{to: client, at: attempt{memory: &tc.free}, out: []byte("answer"), ended: io.EOF}

		recorded, err := s.copyParts(tc.record)
		if err != nil || delivered != "answer" {
			t.Errorf("%s: delivered %q with the error %v", tc.name, delivered, err)
		}
		if string(recorded) != tc.wantRecorded || tc.free != tc.left {
			t.Errorf("%s: recorded %q and left %d bytes, want %q and %d", tc.name, recorded, tc.free, tc.wantRecorded, tc.left)
		}
	}
}
