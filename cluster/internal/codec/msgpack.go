package codec

import (
	"encoding/binary"
	"fmt"
	"math"
	"slices"
)

// Records and commands are stored as msgpack: https://github.com/msgpack/msgpack/blob/master/spec.md. The Append
// functions produce the same bytes as go-msgpack in canonical mode.

// AppendStr appends a string.
func AppendStr(b []byte, s string) []byte {
	switch n := len(s); {
	case n < 32:
		b = append(b, 0xa0|byte(n))
	case n < 1<<8:
		b = append(b, 0xd9, byte(n))
	case n < 1<<16:
		b = binary.BigEndian.AppendUint16(append(b, 0xda), uint16(n))
	default:
		b = binary.BigEndian.AppendUint32(append(b, 0xdb), uint32(n))
	}
	return append(b, s...)
}

// AppendBin appends binary data, keeping nil distinct from empty.
func AppendBin(b, bin []byte) []byte {
	if bin == nil {
		return append(b, 0xc0)
	}
	return AppendBytes(b, bin)
}

// AppendBytes appends s as binary data.
func AppendBytes[T []byte | string](b []byte, s T) []byte {
	switch n := len(s); {
	case n < 1<<8:
		b = append(b, 0xc4, byte(n))
	case n < 1<<16:
		b = binary.BigEndian.AppendUint16(append(b, 0xc5), uint16(n))
	default:
		b = binary.BigEndian.AppendUint32(append(b, 0xc6), uint32(n))
	}
	return append(b, s...)
}

// BeginMap appends the header of a map of at most n pairs. It returns the header's offset and a zero pair count.
func BeginMap(b []byte, n int) (_ []byte, at, pairs int) {
	if n < 16 {
		return append(b, 0x80), len(b), 0
	}
	return append(b, 0xde, 0, 0), len(b), 0
}

// EndMap writes the final pair count into the header that BeginMap appended.
func EndMap(b []byte, at, pairs int) []byte {
	if b[at] == 0x80 {
		b[at] |= byte(pairs)
	} else {
		binary.BigEndian.PutUint16(b[at+1:], uint16(pairs))
	}
	return b
}

// AppendBool appends a boolean.
func AppendBool(b []byte, v bool) []byte {
	if v {
		return append(b, 0xc3)
	}
	return append(b, 0xc2)
}

// AppendInt appends a signed integer.
func AppendInt(b []byte, v int64) []byte {
	switch {
	case v >= -32 && v <= math.MaxInt8:
		return append(b, byte(v))
	case v >= math.MinInt8 && v < 0:
		return append(b, 0xd0, byte(v))
	case v >= math.MinInt16 && v <= math.MaxInt16:
		return binary.BigEndian.AppendUint16(append(b, 0xd1), uint16(v))
	case v >= math.MinInt32 && v <= math.MaxInt32:
		return binary.BigEndian.AppendUint32(append(b, 0xd2), uint32(v))
	}
	return binary.BigEndian.AppendUint64(append(b, 0xd3), uint64(v))
}

// AppendUint appends an unsigned integer.
func AppendUint(b []byte, v uint64) []byte {
	switch {
	case v <= math.MaxInt8:
		return append(b, byte(v))
	case v <= math.MaxUint8:
		return append(b, 0xcc, byte(v))
	case v <= math.MaxUint16:
		return binary.BigEndian.AppendUint16(append(b, 0xcd), uint16(v))
	case v <= math.MaxUint32:
		return binary.BigEndian.AppendUint32(append(b, 0xce), uint32(v))
	}
	return binary.BigEndian.AppendUint64(append(b, 0xcf), v)
}

func appendLen(b []byte, fix, b16 byte, n int) []byte {
	switch {
	case n < 16:
		return append(b, fix|byte(n))
	case n < 1<<16:
		return binary.BigEndian.AppendUint16(append(b, b16), uint16(n))
	}
	return binary.BigEndian.AppendUint32(append(b, b16+1), uint32(n))
}

// AppendMapLen appends the header of a map of n pairs.
func AppendMapLen(b []byte, n int) []byte { return appendLen(b, 0x80, 0xde, n) }

// AppendPtr appends nil, or *v using f.
func AppendPtr[T any](b []byte, v *T, f func([]byte, T) []byte) []byte {
	if v == nil {
		return append(b, 0xc0)
	}
	return f(b, *v)
}

// AppendList appends a list, using f for each element.
func AppendList[E any](b []byte, list []E, f func([]byte, E) []byte) []byte {
	if list == nil {
		return append(b, 0xc0)
	}
	b = appendLen(b, 0x90, 0xdc, len(list))
	for _, e := range list {
		b = f(b, e)
	}
	return b
}

// AppendMap appends a map in key order, using f for each value.
func AppendMap[V any](b []byte, m map[string]V, f func([]byte, V) []byte) []byte {
	if m == nil {
		return append(b, 0xc0)
	}
	b = AppendMapLen(b, len(m))
	if len(m) == 1 {
		for k, v := range m {
			b = f(AppendStr(b, k), v)
		}
		return b
	}
	var buf [16]string
	keys := buf[:0]
	for k := range m {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	for _, k := range keys {
		b = f(AppendStr(b, k), m[k])
	}
	return b
}

// Decoder reads msgpack. After the first error every read returns a zero value. Memory use is bounded by the size of
// the input.
type Decoder struct {
	left   []byte
	err    error
	shared *Interner // nil disables interning
	short  bool      // accept packed fields instead of skipping them
	seen   int       // elements of the lists and maps so far
}

// NewDecoder returns a decoder for one record. The interner may be nil. If the short argument is true, packed fields
// are accepted; otherwise they are skipped like unknown fields.
func NewDecoder(b []byte, shared *Interner, short bool) *Decoder {
	return &Decoder{left: b, shared: shared, short: short}
}

// Finish returns the first error, or an error if input is left over.
func (d *Decoder) Finish() error {
	if len(d.left) > 0 {
		d.fail("%d bytes follow the record", len(d.left))
	}
	return d.err
}

func (d *Decoder) fail(format string, args ...any) {
	if d.err == nil {
		d.err = fmt.Errorf(format, args...)
	}
	d.left = nil
}

// take consumes and returns the next n bytes. It returns nil if the input is too short.
func (d *Decoder) take(n int) []byte {
	if n > len(d.left) {
		d.fail("record ends in the middle of a value")
		return nil
	}
	b := d.left[:n:n]
	d.left = d.left[n:]
	return b
}

// number reads an unsigned integer of 1, 2, 4 or 8 bytes.
func (d *Decoder) number(n int) uint64 {
	b := d.take(n)
	switch len(b) {
	case 1:
		return uint64(b[0])
	case 2:
		return uint64(binary.BigEndian.Uint16(b))
	case 4:
		return uint64(binary.BigEndian.Uint32(b))
	case 8:
		return binary.BigEndian.Uint64(b)
	}
	return 0
}

// head reads the first byte of a value. After an error it returns 0xc1, which msgpack never uses.
func (d *Decoder) head() byte {
	if len(d.left) == 0 {
		d.fail("record ends where a value was expected")
		return 0xc1
	}
	c := d.left[0]
	d.left = d.left[1:]
	return c
}

// null consumes the next value if it is nil, and reports whether it did.
func (d *Decoder) null() bool {
	if len(d.left) == 0 || d.left[0] != 0xc0 {
		return false
	}
	d.left = d.left[1:]
	return true
}

// elements checks a container's declared length against the remaining input. Each element takes at least one byte.
func (d *Decoder) elements(n uint64) int {
	if n > uint64(len(d.left)) {
		d.fail("record is too short for a list or map of %d elements", n)
		return 0
	}
	d.seen += int(n)
	return int(n)
}

// MapLen reads a map header and returns the number of pairs, 0 for nil.
func (d *Decoder) MapLen() int {
	switch c := d.head(); {
	case c&0xf0 == 0x80:
		return d.elements(uint64(c & 0x0f))
	case c == 0xde:
		return d.elements(d.number(2))
	case c == 0xdf:
		return d.elements(d.number(4))
	case c != 0xc0:
		d.fail("found byte %#x, not a map", c)
	}
	return 0
}

func (d *Decoder) listLen() int {
	switch c := d.head(); {
	case c&0xf0 == 0x90:
		return d.elements(uint64(c & 0x0f))
	case c == 0xdc:
		return d.elements(d.number(2))
	case c == 0xdd:
		return d.elements(d.number(4))
	case c != 0xc0:
		d.fail("found byte %#x, not a list", c)
	}
	return 0
}

// key reads a string or binary data without copying it.
func (d *Decoder) key() []byte {
	switch c := d.head(); {
	case c&0xe0 == 0xa0:
		return d.take(int(c & 0x1f))
	case c == 0xd9 || c == 0xc4:
		return d.take(int(d.number(1)))
	case c == 0xda || c == 0xc5:
		return d.take(int(d.number(2)))
	case c == 0xdb || c == 0xc6:
		return d.take(int(d.number(4)))
	case c != 0xc0:
		d.fail("found byte %#x, not a string", c)
	}
	return nil
}

// Field reads a field name and returns its position in the sorted keys, or -1. Stored fields are sorted too, so Field
// tries the keys from *next onward first, and then advances *next.
func (d *Decoder) Field(keys []string, next *int) int {
	for i := *next; i < len(keys); i++ {
		if k := keys[i]; len(d.left) > len(k) && d.left[0] == 0xa0|byte(len(k)) && string(d.left[1:1+len(k)]) == k {
			d.left = d.left[1+len(k):]
			*next = i + 1
			return i
		}
	}
	i, ok := slices.BinarySearch(keys, string(d.key()))
	if !ok {
		return -1
	}
	*next = i + 1
	return i
}

// Text reads a string without interning it.
func (d *Decoder) Text() string { return string(d.key()) }

// Str reads a string and interns it.
func (d *Decoder) Str() string {
	b := d.key()
	if d.shared != nil {
		return d.shared.str(b)
	}
	return string(b)
}

// Bin reads binary data and returns a copy.
func (d *Decoder) Bin() []byte {
	if d.null() {
		return nil
	}
	return append([]byte{}, d.key()...)
}

// Packed reads a packed field and verifies that it has the given shape.
func (d *Decoder) Packed(s *Shape, dict *Dictionary) string {
	if !d.short {
		d.Skip()
		return ""
	}
	text := d.Text()
	u := NewUnpacker(text, dict)
	var strings uint64
	if u.walk(s, &strings); !u.Done() {
		d.fail("packed field is corrupt or was written by a newer version")
	}
	return text
}

// Bool reads a boolean.
func (d *Decoder) Bool() bool {
	switch c := d.head(); c {
	case 0xc3, 0x01:
		return true
	case 0xc2, 0x00, 0xc0:
	default:
		d.fail("found byte %#x, not true or false", c)
	}
	return false
}

// integer reads a signed or unsigned integer. It returns the bits and whether the value is negative.
func (d *Decoder) integer() (v uint64, negative bool) {
	if len(d.left) > 0 && d.left[0] < 0x80 {
		v = uint64(d.left[0])
		d.left = d.left[1:]
		return v, false
	}
	switch c := d.head(); {
	case c >= 0xe0:
		return uint64(int8(c)), true
	case c >= 0xcc && c <= 0xcf:
		return d.number(1 << (c - 0xcc)), false
	case c >= 0xd0 && c <= 0xd3:
		size := 1 << (c - 0xd0)
		shift := 64 - 8*size
		s := int64(d.number(size)<<shift) >> shift
		return uint64(s), s < 0
	case c != 0xc0:
		d.fail("found byte %#x, not a number", c)
	}
	return 0, false
}

// Int reads a signed integer.
func (d *Decoder) Int() int64 {
	v, _ := d.integer()
	return int64(v)
}

// Uint reads an unsigned integer.
func (d *Decoder) Uint() uint64 {
	v, negative := d.integer()
	if negative {
		d.fail("found %d, not an unsigned integer", int64(v))
		return 0
	}
	return v
}

// Uint16 reads an unsigned integer that must fit in 16 bits.
func (d *Decoder) Uint16() uint16 {
	v := d.Uint()
	if v > math.MaxUint16 {
		d.fail("%d overflows uint16", v)
		return 0
	}
	return uint16(v)
}

// MaxSkipDepth limits the nesting of an unknown field.
const MaxSkipDepth = 100

// Skip discards the next value.
func (d *Decoder) Skip() { d.skipTo(MaxSkipDepth) }

func (d *Decoder) skipTo(depth int) {
	if depth == 0 {
		d.fail("an unknown field is more than %d containers deep", MaxSkipDepth)
	}
	if len(d.left) == 0 {
		d.head()
		return
	}
	n := 0
	switch c := d.left[0]; {
	case c < 0x80, c >= 0xe0, c == 0xc0, c == 0xc2, c == 0xc3: // fixint, nil or boolean
		d.head()
	case c&0xf0 == 0x80 || c == 0xde || c == 0xdf:
		n = 2 * d.MapLen()
	case c&0xf0 == 0x90 || c == 0xdc || c == 0xdd:
		n = d.listLen()
	case c >= 0xc7 && c <= 0xc9: // extension: length, type, bytes
		d.head()
		size := d.number(1 << (c - 0xc7))
		d.head()
		d.take(d.elements(size))
	case c >= 0xd4 && c <= 0xd8:
		d.head()
		d.take(1 + 1<<(c-0xd4))
	case c == 0xca || c == 0xcb: // floats
		d.head()
		d.take(4 << (c - 0xca))
	case c >= 0xcc && c <= 0xd3:
		d.integer()
	default:
		d.key()
	}
	for ; n > 0 && d.err == nil; n-- {
		d.skipTo(depth - 1)
	}
}

// DecodePtr reads nil, or a new value using f.
func DecodePtr[T any](d *Decoder, f func(*Decoder, *T)) *T {
	if d.null() {
		return nil
	}
	v := new(T)
	f(d, v)
	return v
}

// maxPrealloc limits how many elements are allocated before they are read.
const maxPrealloc = 256

// DecodeList reads a list, using f for each element.
func DecodeList[E any](d *Decoder, f func(*Decoder, *E)) []E {
	if d.null() {
		return nil
	}
	n := d.listLen()
	list := make([]E, 0, min(n, maxPrealloc))
	for ; n > 0 && d.err == nil; n-- {
		var e E
		list = append(list, e)
		f(d, &list[len(list)-1])
	}
	return list
}

// DecodeEach reads a list of pointers and allocates each element separately.
func DecodeEach[T any](d *Decoder, f func(*Decoder, *T)) []*T {
	return DecodeList(d, func(d *Decoder, v **T) { *v = DecodePtr(d, f) })
}

// DecodeBlock reads a list of pointers to elements with the same lifetime, and allocates them together.
func DecodeBlock[T any](d *Decoder, f func(*Decoder, *T)) []*T {
	if d.null() {
		return nil
	}
	n := d.listLen()
	list := make([]*T, 0, min(n, maxPrealloc))
	var block []T
	for ; n > 0 && d.err == nil; n-- {
		if d.null() {
			list = append(list, nil)
			continue
		}
		if len(block) == 0 {
			block = make([]T, min(n, maxPrealloc))
		}
		f(d, &block[0])
		list = append(list, &block[0])
		block = block[1:]
	}
	return list
}

// DecodeMap reads a map, using f for each value.
func DecodeMap[V any](d *Decoder, f func(*Decoder, *V)) map[string]V {
	if d.null() {
		return nil
	}
	n := d.MapLen()
	m := make(map[string]V, min(n, maxPrealloc))
	for ; n > 0 && d.err == nil; n-- {
		k := d.Str()
		var v V
		f(d, &v)
		m[k] = v
	}
	return m
}

// CopyPtr returns a copy of *v. If deep is not nil, it is called to turn the shallow copy into a deep one.
func CopyPtr[T any](v *T, deep func(*T)) *T {
	if v == nil {
		return nil
	}
	c := *v
	if deep != nil {
		deep(&c)
	}
	return &c
}

// CopyList returns a copy of list. The deep function works as in CopyPtr.
func CopyList[E any](list []E, deep func(*E)) []E {
	if list == nil {
		return nil
	}
	c := append(make([]E, 0, len(list)), list...)
	for i := range c {
		if deep != nil {
			deep(&c[i])
		}
	}
	return c
}

// CopyMap returns a copy of m. The deep function works as in CopyPtr.
func CopyMap[V any](m map[string]V, deep func(*V)) map[string]V {
	if m == nil {
		return nil
	}
	c := make(map[string]V, len(m))
	for k, v := range m {
		if deep != nil {
			deep(&v)
		}
		c[k] = v
	}
	return c
}
