// Package tfevents reads the scalars in TensorBoard's event files. Tasks write those, so a [Parser] does the work in a
// process that can reach nothing but its parent.
package tfevents

import (
	"encoding/binary"
	"hash/crc32"
	"math"
	"math/bits"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
)

// Limits of a Result.
const (
	MaxPoints   = 1000 // of a curve, as in TensorBoard
	MaxTags     = 500
	MaxTagBytes = 256
	// MaxInput limits the bytes that are parsed at a time.
	MaxInput = 8 << 20

	maxRecord  = 1 << 20 // bytes; a longer record holds a picture or a graph, and is skipped
	maxSkipped = 1 << 31 // bytes; no protobuf message is longer
)

// A record has a length and its checksum, an Event, and the checksum of the Event.
const (
	headerBytes = 12
	footerBytes = 4
)

// A Result holds the scalars in a part of a file. Appending its points to earlier curves has the same effect as
// appending all points of that part, apart from the sampling.
type Result struct {
	Curves map[string][]Point `json:"-"` // by tag
	// Consumed is the offset of the next record. It is beyond the input if that ends in a skipped record.
	Consumed int64
	Damaged  bool // the next record has a wrong checksum
	Omitted  bool // tags were too many or too long
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// checksum returns the masked CRC of the TFRecord format.
func checksum(data []byte) uint32 {
	return bits.RotateLeft32(crc32.Checksum(data, castagnoli), -15) + 0xa282ead8
}

// A scan collects the scalars of consecutive records.
type scan struct {
	Result
	curves map[string]*[]Point
}

// parse reads the complete records at the start of data. The known tags have held scalars earlier.
func parse(data []byte, known []string) Result {
	s := scan{Result: Result{Curves: map[string][]Point{}}, curves: map[string]*[]Point{}}
	for _, tag := range known {
		s.curves[tag] = new([]Point)
	}
	s.records(data)
	for tag, curve := range s.curves {
		if len(*curve) > 0 {
			s.Curves[tag] = Sample(*curve, MaxPoints)
		}
	}
	return s.Result
}

func (s *scan) records(data []byte) {
	for s.Consumed+headerBytes <= int64(len(data)) {
		header, rest := data[s.Consumed:], data[s.Consumed+headerBytes:]
		size := binary.LittleEndian.Uint64(header)
		if size > maxSkipped || checksum(header[:8]) != binary.LittleEndian.Uint32(header[8:]) {
			s.Damaged = true
			return
		}
		if size <= maxRecord {
			if size+footerBytes > uint64(len(rest)) {
				return
			}
			if checksum(rest[:size]) != binary.LittleEndian.Uint32(rest[size:]) {
				s.Damaged = true
				return
			}
			s.event(rest[:size])
		}
		s.Consumed += headerBytes + int64(size) + footerBytes
	}
}

// Keys of the fields in TensorBoard's messages: the number and the wire type.
const (
	varint    = uint64(protowire.VarintType)
	fixed32   = uint64(protowire.Fixed32Type)
	fixed64   = uint64(protowire.Fixed64Type)
	delimited = uint64(protowire.BytesType)

	eventWallTime  = 1<<3 | fixed64
	eventStep      = 2<<3 | varint
	eventSummary   = 5<<3 | delimited
	summaryValue   = 1<<3 | delimited
	valueTag       = 1<<3 | delimited
	valueSimple    = 2<<3 | fixed32
	valueTensor    = 8<<3 | delimited
	valueMetadata  = 9<<3 | delimited
	metadataPlugin = 1<<3 | delimited
	pluginName     = 1<<3 | delimited
	tensorType     = 1<<3 | varint
	tensorContent  = 4<<3 | delimited
	tensorFloats   = 5<<3 | delimited
	tensorDoubles  = 6<<3 | delimited
)

func (s *scan) event(message []byte) {
	var p Point
	var seconds float64
	var summary []byte
	for f := (fields{message: message}); f.next(); {
		switch f.key {
		case eventWallTime:
			seconds = math.Float64frombits(binary.LittleEndian.Uint64(f.data()))
		case eventStep:
			p.Step = int64(f.number)
		case eventSummary:
			summary = f.data()
		}
	}
	const maxSeconds = 1 << 40
	if math.Abs(seconds) < maxSeconds {
		p.Time = int64(seconds * 1000)
	}

	for f := (fields{message: summary}); f.next(); {
		if f.key == summaryValue {
			s.value(f.data(), p)
		}
	}
}

func (s *scan) value(message []byte, p Point) {
	var tag, tensor, metadata []byte
	isScalar := false
	for f := (fields{message: message}); f.next(); {
		switch f.key {
		case valueTag:
			tag = f.data()
		case valueSimple:
			p.Value = math.Float32frombits(binary.LittleEndian.Uint32(f.data()))
			isScalar = true
		case valueTensor:
			tensor = f.data()
		case valueMetadata:
			metadata = f.data()
		}
	}

	// Only the first tensor of a tag needs to name its plugin.
	curve := s.curves[string(tag)]
	if tensor != nil && (curve != nil || string(field(field(metadata, metadataPlugin), pluginName)) == "scalars") {
		p.Value, isScalar = scalarOf(tensor)
	}
	if !isScalar {
		return
	}

	if curve == nil {
		if len(s.curves) >= MaxTags || !validTag(string(tag)) {
			s.Omitted = true
			return
		}
		curve = new([]Point)
		s.curves[string(tag)] = curve
	}
	*curve = Append(*curve, p)
}

func validTag(tag string) bool { return len(tag) <= MaxTagBytes && utf8.ValidString(tag) }

// scalarOf returns the value of a tensor that holds one floating-point number.
func scalarOf(tensor []byte) (value float32, ok bool) {
	const typeFloat, typeDouble = 1, 2
	var dataType uint64
	var data []byte
	for f := (fields{message: tensor}); f.next(); {
		switch f.key {
		case tensorType:
			dataType = f.number
		case tensorContent, tensorFloats, tensorDoubles:
			data = f.data()
		}
	}
	switch {
	case dataType == typeFloat && len(data) == 4:
		return math.Float32frombits(binary.LittleEndian.Uint32(data)), true
	case dataType == typeDouble && len(data) == 8:
		return float32(math.Float64frombits(binary.LittleEndian.Uint64(data))), true
	}
	return 0, false
}

// fields is a cursor in a protobuf message. Unlike package protowalk, it copies no struct for each field, and a sweep
// has many millions of fields.
type fields struct {
	message     []byte
	key, number uint64 // of the current field; number is the value of a varint
	start, end  int    // of the current field's data
}

// next advances to the next field. It returns false at the end of the message, and at a malformed field.
func (f *fields) next() bool {
	var ok bool
	if f.key, ok = f.varint(); !ok {
		return false
	}
	var size uint64
	switch f.key & 7 {
	case varint:
		f.number, ok = f.varint()
	case delimited:
		size, ok = f.varint()
	case fixed32:
		size = 4
	case fixed64:
		size = 8
	default:
		return false
	}
	if !ok || size > uint64(len(f.message)-f.end) {
		return false
	}
	f.start = f.end
	f.end += int(size)
	return true
}

func (f *fields) varint() (n uint64, ok bool) {
	for shift := uint(0); shift < 64 && f.end < len(f.message); shift += 7 {
		b := f.message[f.end]
		f.end++
		n |= uint64(b&0x7f) << shift
		if b < 0x80 {
			return n, true
		}
	}
	return 0, false
}

func (f *fields) data() []byte { return f.message[f.start:f.end] }

// field returns the data of a message's first field with a key, or nil.
func field(message []byte, key uint64) []byte {
	for f := (fields{message: message}); f.next(); {
		if f.key == key {
			return f.data()
		}
	}
	return nil
}
