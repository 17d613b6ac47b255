package pb

import (
	"fmt"

	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/internal/protowalk"
)

// Codec is gRPC's protobuf codec, except for the large Data of checkpoint messages. It decodes that into a buffer from
// bufpool, which the receiver may put back. After it has encoded a reply, it puts back the reply's Data.
//
// gRPC's own pool is of little use here. It allocates whenever the buffer that it finds first is too small.
var Codec encoding.CodecV2 = codec{encoding.GetCodecV2(grpcproto.Name)}

type codec struct{ encoding.CodecV2 }

func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	switch m := v.(type) {
	case *CheckpointRequest:
		return c.marshalPooled(m)
	case *CheckpointReply:
		defer func() {
			bufpool.Put(m.Data)
			m.Data = nil
		}()
		return c.marshalPooled(m)
	}
	return c.CodecV2.Marshal(v)
}

func (c codec) marshalPooled(m proto.Message) (mem.BufferSlice, error) {
	if !suitsPool(proto.Size(m)) {
		return c.CodecV2.Marshal(m)
	}
	encoded, err := proto.MarshalOptions{}.MarshalAppend(bufpool.Get(), m)
	if err != nil {
		return nil, err
	}
	return mem.BufferSlice{mem.NewBuffer(&encoded, pool{})}, nil
}

func suitsPool(size int) bool { return size > bufpool.Size/4 && size <= bufpool.Size }

// pool lets gRPC put a buffer back once it is sent.
type pool struct{}

func (pool) Get(length int) *[]byte { return new(make([]byte, length)) }
func (pool) Put(b *[]byte)          { bufpool.Put(*b) }

func (c codec) Unmarshal(encoded mem.BufferSlice, v any) error {
	if err := checkElements(encoded, v); err != nil {
		return err
	}
	if suitsPool(encoded.Len()) {
		switch m := v.(type) {
		case *CheckpointRequest:
			return unmarshalPooled(encoded, m, &m.Data)
		case *CheckpointReply:
			return unmarshalPooled(encoded, m, &m.Data)
		}
	}
	return c.CodecV2.Unmarshal(encoded, v)
}

// unmarshalPooled decodes m, whose field "data" is *data. The encoding must fit into a buffer of the pool.
func unmarshalPooled(encoded mem.BufferSlice, m proto.Message, data *[]byte) error {
	buffer := bufpool.Get()[:encoded.Len()]
	encoded.CopyTo(buffer)
	dataField := m.ProtoReflect().Descriptor().Fields().ByName("data").Number()

	var value, others []byte
	for rest := buffer; len(rest) > 0; {
		number, kind, size := protowire.ConsumeField(rest)
		if size < 0 {
			return protowire.ParseError(size)
		}
		if number == dataField && kind == protowire.BytesType {
			_, _, tagSize := protowire.ConsumeTag(rest)
			value, _ = protowire.ConsumeBytes(rest[tagSize:])
		} else {
			others = append(others, rest[:size]...)
		}
		rest = rest[size:]
	}

	err := proto.Unmarshal(others, m)
	*data = buffer[:copy(buffer, value)] // only a slice from the buffer's start can be put back
	return err
}

// maxElements limits the fields in a message to the servers. Two bytes can take a hundred once they are decoded.
const maxElements = 100_000

// checkElements counts the elements of the messages to the servers that have lists.
func checkElements(encoded mem.BufferSlice, v any) error {
	if encoded.Len() <= 2*maxElements {
		return nil
	}
	elements := 0
	count := func(protowalk.Field[[]byte]) error {
		elements++
		if elements > maxElements {
			return fmt.Errorf("the message has more than %d elements", maxElements)
		}
		return nil
	}

	switch v.(type) {
	case *Samples, *RenewRequest:
		return protowalk.Each(encoded.Materialize(), count)
	case *NodeMessage: // each of its fields is a message
		return protowalk.Each(encoded.Materialize(), func(f protowalk.Field[[]byte]) error {
			return protowalk.Each(f.Data, count)
		})
	}
	return nil
}
