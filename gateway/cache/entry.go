package cache

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// PackTensors encodes a response in the binary format, prefixed with the 4-byte length of the JSON header.
func PackTensors(r *oip.Response) ([]byte, error) {
	head, tail, err := r.Encode(make([]byte, 4), &oip.Request{BinaryOutput: true})
	if err != nil {
		return nil, err
	}
	binary.LittleEndian.PutUint32(head, uint32(len(head)-4))
	return slices.Concat(append([][]byte{head}, tail...)...), nil
}

// UnpackTensors reverses PackTensors. The tensors alias b.
func UnpackTensors(b []byte) (*oip.Response, error) {
	if len(b) < 4 || int64(binary.LittleEndian.Uint32(b)) > int64(len(b)-4) {
		return nil, errCorrupt
	}
	return oip.DecodeResponse(b[4:], int(binary.LittleEndian.Uint32(b)))
}

// PackBody returns a copy of an answer in any format, prefixed with its 8-byte length.
func PackBody(body []byte) []byte {
	return append(binary.LittleEndian.AppendUint64(nil, uint64(len(body))), body...)
}

// UnpackBody reverses PackBody. The result aliases b.
func UnpackBody(b []byte) ([]byte, error) {
	if len(b) < 8 || binary.LittleEndian.Uint64(b) != uint64(len(b)-8) {
		return nil, errCorrupt
	}
	return b[8:], nil
}

var errCorrupt = errors.New("corrupt response cache entry")
