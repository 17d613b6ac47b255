package pb

import (
	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/rxvision/rxvision/internal/bufpool"
)

// Codec is gRPC's protobuf codec, except for the large Data of checkpoint messages. It decodes that into a buffer from
// bufpool, which the receiver may put back. After it has encoded a reply, it puts back the reply's Data.
var Codec encoding.CodecV2 = codec{encoding.GetCodecV2(grpcproto.Name)}

type codec struct{ encoding.CodecV2 }

func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	encoded, err := c.CodecV2.Marshal(v)
	if reply, ok := v.(*CheckpointReply); ok {
		bufpool.Put(reply.Data)
		reply.Data = nil
	}
	return encoded, err
}

func (c codec) Unmarshal(encoded mem.BufferSlice, v any) error {
	if size := encoded.Len(); size > bufpool.Size/4 && size <= bufpool.Size {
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
