package pb

import (
	"bytes"
	"testing"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/internal/bufpool"
)

func TestCodec(t *testing.T) {
	for name, c := range map[string]struct {
		size   int
		pooled bool
	}{
		"small":              {100, false},
		"a pack":             {4 << 20, true},
		"larger than a pack": {7 << 20, false},
	} {
		t.Run(name, func(t *testing.T) {
			want := &CheckpointRequest{AllocId: "a", Put: "p", Data: bytes.Repeat([]byte("data"), c.size/4), Known: 7}
			encoded, err := Codec.Marshal(want)
			if err != nil {
				t.Fatal(err)
			}

			got := new(CheckpointRequest)
			if err := Codec.Unmarshal(encoded, got); err != nil {
				t.Fatal(err)
			}
			if !proto.Equal(got, want) {
				t.Errorf("got %q, %q, %d and %d bytes, want the same request", got.AllocId, got.Put, got.Known, len(got.Data))
			}
			if pooled := cap(got.Data) == bufpool.Size; pooled != c.pooled {
				t.Errorf("the data is from the pool: got %v, want %v", pooled, c.pooled)
			}

			cut := mem.BufferSlice{mem.SliceBuffer(encoded.Materialize()[:c.size])}
			if err := Codec.Unmarshal(cut, got); err == nil {
				t.Error("a truncated request was decoded")
			}
		})
	}
}
