package oip

import (
	"math"
	"strconv"
	"unicode/utf16"
	"unicode/utf8"
	"unsafe"

	"github.com/rxvision/rxvision/internal/errtext"
)

// maxDepth limits the nesting of unknown values, which the decoder skips.
const maxDepth = 64

// scanner is a cursor over a JSON document. Errors are sticky: after the first one, every method immediately returns
// a zero value. Callers therefore need to check err only before looping or allocating.
type scanner struct {
	foreign bool // the message is for or from another server; see foreign.go

	b   []byte
	i   int
	err error
}

func (s *scanner) fail(format string, args ...any) {
	if s.err == nil {
		s.err = badf(format, args...)
	}
}

// unexpected records an error that names the expected token and the token at the cursor.
func (s *scanner) unexpected(expected string) {
	s.fail("expected %s, got %s at byte %d", expected, s.token(), s.i)
}

// token returns a short excerpt of the input at the cursor, for error messages.
func (s *scanner) token() string {
	if s.i >= len(s.b) {
		return "the end of the JSON"
	}
	end := s.i + 1
	limit := min(len(s.b), s.i+24)
	for end < limit && !isDelimiter(s.b[end]) && !isDelimiter(s.b[s.i]) {
		end++
	}
	return strconv.Quote(string(s.b[s.i:end]))
}

func isDelimiter(c byte) bool {
	switch c {
	case ',', ':', '[', ']', '{', '}', ' ', '\t', '\r', '\n':
		return true
	}
	return false
}

// peek skips white space and returns the next byte, or 0 at the end of the input.
func (s *scanner) peek() byte {
	for s.i < len(s.b) {
		switch c := s.b[s.i]; c {
		case ' ', '\t', '\r', '\n':
			s.i++
		default:
			return c
		}
	}
	return 0
}

// typeHints maps the first byte of a JSON value to a description of its type, for error messages.
var typeHints = map[byte]string{'{': " (a JSON object)", '[': " (a JSON array)", '"': " (a string)"}

// take consumes the given byte, or fails.
func (s *scanner) take(c byte, expected string) bool {
	if s.err != nil {
		return false
	}
	if s.peek() != c {
		s.unexpected(expected + typeHints[c]) // concatenate only on failure, to avoid an allocation
		return false
	}
	s.i++
	return true
}

// more consumes the comma or closing bracket after an element and reports whether another element follows.
func (s *scanner) more(closing byte) bool {
	if s.err != nil {
		return false
	}
	switch s.peek() {
	case ',':
		s.i++
		return true
	case closing:
		s.i++
		return false
	}
	s.unexpected(`"," or "` + string(rune(closing)) + `"`)
	return false
}

// object consumes an object and invokes the callback for each member. The callback must consume the member's value
// and must not retain the key.
func (s *scanner) object(what string, member func(key []byte)) {
	if !s.take('{', what) {
		return
	}
	if s.peek() == '}' {
		s.i++
		return
	}
	for {
		key := s.text("an object key")
		if !s.take(':', `":"`) {
			return
		}
		if !s.foreign || !s.skipNull() {
			member(key)
		}
		if !s.more('}') {
			return
		}
	}
}

// array consumes an array and invokes the callback for each element. The callback must consume the element.
func (s *scanner) array(what string, element func(i int)) {
	if !s.take('[', what) {
		return
	}
	if s.peek() == ']' {
		s.i++
		return
	}
	for i := 0; ; i++ {
		element(i)
		if !s.more(']') {
			return
		}
	}
}

// text consumes a string and returns its bytes. They alias the input unless the string contains escapes.
func (s *scanner) text(what string) []byte {
	if !s.take('"', what) {
		return nil
	}
	start := s.i
	for s.i < len(s.b) {
		c := s.b[s.i]
		switch {
		case c == '"':
			out := s.b[start:s.i]
			if !utf8.Valid(out) {
				s.i = start
				s.fail("the string at byte %d is not UTF-8", start)
				return nil
			}
			s.i++
			return out
		case c == '\\':
			return s.escaped(start)
		case c < ' ':
			s.fail("control character in the string at byte %d", start)
			return nil
		}
		s.i++
	}
	s.fail("unterminated string at byte %d", start)
	return nil
}

// escaped consumes the rest of a string, starting at its first escape.
func (s *scanner) escaped(start int) []byte {
	out := append([]byte(nil), s.b[start:s.i]...)
	for s.i < len(s.b) {
		c := s.b[s.i]
		s.i++
		switch {
		case c == '"':
			if !utf8.Valid(out) {
				s.fail("the string at byte %d is not UTF-8", start)
				return nil
			}
			return out
		case c == '\\':
			out = s.escape(out)
			if s.err != nil {
				return nil
			}
		case c < ' ':
			s.fail("control character in the string at byte %d", start)
			return nil
		default:
			out = append(out, c)
		}
	}
	s.fail("unterminated string at byte %d", start)
	return nil
}

var escapes = [256]byte{'"': '"', '\\': '\\', '/': '/', 'b': '\b', 'f': '\f', 'n': '\n', 'r': '\r', 't': '\t'}

// escape decodes the escape sequence after a backslash and appends the result to out.
func (s *scanner) escape(out []byte) []byte {
	if s.i >= len(s.b) {
		s.fail("the JSON ends inside an escape")
		return out
	}
	c := s.b[s.i]
	s.i++
	if c != 'u' {
		if escapes[c] == 0 {
			s.fail("unknown escape %q at byte %d", `\`+string(rune(c)), s.i-1)
		}
		return append(out, escapes[c])
	}
	r := s.hex4()
	if utf16.IsSurrogate(r) {
		low := rune(-1)
		if s.i+1 < len(s.b) && s.b[s.i] == '\\' && s.b[s.i+1] == 'u' {
			s.i += 2
			low = s.hex4()
		}
		if r = utf16.DecodeRune(r, low); r == utf8.RuneError {
			s.fail("unpaired surrogate at byte %d", s.i)
		}
	}
	return utf8.AppendRune(out, r)
}

func (s *scanner) hex4() rune {
	if s.i+4 > len(s.b) {
		s.fail("the JSON ends inside an escape")
		return 0
	}
	n, err := strconv.ParseUint(string(s.b[s.i:s.i+4]), 16, 16)
	if err != nil {
		s.fail("a \\u escape needs four hexadecimal digits, got %q", s.b[s.i:s.i+4])
	}
	s.i += 4
	return rune(n)
}

// name consumes a string of at most MaxName bytes and copies it.
func (s *scanner) name(what string) string {
	b := s.text(what)
	if len(b) > MaxName {
		s.fail("%s must be at most %d bytes, got %d", what, MaxName, len(b))
	}
	return string(b)
}

func (s *scanner) literal(word string) bool {
	if len(s.b)-s.i >= len(word) && string(s.b[s.i:s.i+len(word)]) == word {
		s.i += len(word)
		return true
	}
	return false
}

func (s *scanner) boolean() bool {
	if s.err != nil {
		return false
	}
	s.peek()
	if s.literal("true") {
		return true
	}
	if !s.literal("false") {
		s.unexpected("true or false")
	}
	return false
}

// number is a scanned JSON number. If the exact flag is set, the value is ±mantissa·10^exp. Otherwise the value must
// be parsed from the text field.
type number struct {
	mantissa uint64
	exp      int
	negative bool
	integer  bool // no fraction, no exponent, and neither NaN nor infinite
	exact    bool // mantissa holds every digit
	text     []byte
}

// number skips white space and consumes a number. Like Triton, it accepts NaN and infinities.
func (s *scanner) number() (n number) {
	if s.err != nil {
		return n
	}
	s.peek()
	b := s.b
	i := s.i
	start := s.i
	if s.nonFinite() {
		n.text = b[start:s.i]
		return n
	}
	n.exact = true
	n.integer = true
	if i < len(b) && b[i] == '-' {
		n.negative = true
		i++
	}
	digits := i
	for i < len(b) && b[i]-'0' <= 9 {
		n.mantissa = n.mantissa*10 + uint64(b[i]-'0')
		i++
	}
	count := i - digits
	if count == 0 || count > 1 && b[digits] == '0' {
		s.unexpected("a number")
		return n
	}
	if i < len(b) && b[i] == '.' {
		i++
		n.integer = false
		fraction := i
		for i < len(b) && b[i]-'0' <= 9 {
			n.mantissa = n.mantissa*10 + uint64(b[i]-'0')
			i++
		}
		n.exp = fraction - i
		count += i - fraction
		if i == fraction {
			s.unexpected("a number")
			return n
		}
	}
	if i < len(b) && b[i]|' ' == 'e' {
		i++
		n.integer = false
		sign := 1
		if i < len(b) && (b[i] == '+' || b[i] == '-') {
			if b[i] == '-' {
				sign = -1
			}
			i++
		}
		exp := 0
		first := i
		for i < len(b) && b[i]-'0' <= 9 {
			if exp < 1e5 {
				exp = exp*10 + int(b[i]-'0')
			}
			i++
		}
		if i == first {
			s.unexpected("a number")
			return n
		}
		n.exp += sign * exp
	}
	n.exact = count <= 19 // 19 digits always fit in 64 bits
	n.text = b[start:i]
	s.i = i
	return n
}

// nonFinite consumes NaN or an infinity and reports whether it found one.
func (s *scanner) nonFinite() bool {
	start := s.i
	s.literal("-")
	if s.i == len(s.b) || s.b[s.i] <= '9' { // common case
		s.i = start
		return false
	}
	if s.literal("NaN") || s.literal("Infinity") || s.literal("Inf") {
		return true
	}
	s.i = start
	return false
}

// startsNumber reports whether a number can start with c.
func startsNumber(c byte) bool {
	finite := c == '-' || c-'0' <= 9
	return finite || c == 'N' || c == 'I'
}

// powers holds the powers of ten, rounded to FP64. They are exact up to 10^exactPower.
var powers = [...]float64{
	1, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18,
	1e19, 1e20, 1e21, 1e22,
	1e23, 1e24, 1e25, 1e26, 1e27, 1e28, 1e29, 1e30, 1e31, 1e32, 1e33, 1e34, 1e35, 1e36, 1e37, 1e38, 1e39, 1e40,
	1e41, 1e42, 1e43, 1e44,
	1e45, 1e46, 1e47, 1e48, 1e49, 1e50, 1e51, 1e52, 1e53, 1e54, 1e55, 1e56, 1e57, 1e58, 1e59, 1e60,
}

const exactPower = 22

// simple reports whether n is the product or quotient of two exactly representable FP64 values.
func (n *number) simple() bool {
	powerIsExact := -exactPower <= n.exp && n.exp <= exactPower
	return n.exact && n.mantissa <= 1<<53 && powerIsExact
}

// float64 returns the nearest FP64. ok is false on overflow.
func (n *number) float64() (f float64, ok bool) {
	// Both operands are exact, so the result is correctly rounded.
	if n.simple() {
		f = float64(n.mantissa)
		if n.exp < 0 {
			f /= powers[-n.exp]
		} else {
			f *= powers[n.exp]
		}
		if n.negative {
			f = -f
		}
		return f, true
	}
	return n.parse(64)
}

// parse uses strconv to find the nearest float of the given bit size.
func (n *number) parse(bits int) (f float64, ok bool) {
	text := n.text
	if len(text) == len("-NaN") && text[1] == 'N' {
		text = text[1:] // strconv rejects a signed NaN
	}
	f, err := strconv.ParseFloat(unsafe.String(unsafe.SliceData(text), len(text)), bits)
	return f, err == nil
}

// float32 returns the nearest FP32. Rounding to FP64 first is safe unless the intermediate value is halfway between
// two FP32 values or is too small for a normal FP32.
func (n *number) float32() (f float32, ok bool) {
	wide, ok := n.float64()
	const halfway, below = 1 << 28, 1<<29 - 1
	abs := math.Abs(wide)
	normal := abs >= 0x1p-126 && abs <= math.MaxFloat32
	tie := math.Float64bits(wide)&below == halfway
	zero := abs == 0 && n.mantissa == 0 && n.exact
	roundsCorrectly := normal && !tie || zero
	if ok && roundsCorrectly {
		return float32(wide), true
	}
	wide, ok = n.parse(32)
	return float32(wide), ok
}

// signed returns n as a signed integer of the given bit size and reports whether it fits.
func (n *number) signed(bits int) (int64, bool) {
	limit := uint64(1) << (bits - 1)
	overflows := n.mantissa > limit || n.mantissa == limit && !n.negative
	if !n.integer || !n.fits64() || overflows {
		return 0, false
	}
	if n.negative {
		return -int64(n.mantissa), true
	}
	return int64(n.mantissa), true
}

// unsigned returns n as an unsigned integer of the given bit size and reports whether it fits.
func (n *number) unsigned(bits int) (uint64, bool) {
	if !n.integer || !n.fits64() {
		return 0, false
	}
	belowZero := n.negative && n.mantissa != 0
	overflows := bits < 64 && n.mantissa>>bits != 0
	if belowZero || overflows {
		return 0, false
	}
	return n.mantissa, true
}

// fits64 reports whether the mantissa of an integer fits in 64 bits.
func (n *number) fits64() bool {
	if n.exact {
		return true
	}
	digits := n.text
	if n.negative {
		digits = digits[1:]
	}
	_, err := strconv.ParseUint(string(digits), 10, 64)
	return err == nil
}

// skip consumes any value and checks that it is valid JSON.
func (s *scanner) skip(depth int) {
	if s.err != nil {
		return
	}
	if depth > maxDepth {
		s.fail("JSON nested deeper than %d", maxDepth)
		return
	}
	switch c := s.peek(); {
	case c == '{':
		s.object("a value", func([]byte) { s.skip(depth + 1) })
	case c == '[':
		s.array("a value", func(int) { s.skip(depth + 1) })
	case c == '"':
		s.text("a value")
	case startsNumber(c):
		s.number()
	case !s.literal("true") && !s.literal("false") && !s.literal("null"):
		s.unexpected("a JSON value")
	}
}

// end checks that nothing but white space is left.
func (s *scanner) end() {
	if s.err == nil && (s.peek() != 0 || s.i < len(s.b)) {
		s.unexpected("the end of the JSON")
	}
}

// scalar consumes a parameter: a string, a number or a boolean.
func (s *scanner) scalar() any {
	switch c := s.peek(); {
	case s.err != nil:
		return nil
	case c == '"':
		return string(s.text("a parameter"))
	case startsNumber(c):
		n := s.number()
		if v, ok := n.signed(64); ok {
			return v
		}
		if v, ok := n.unsigned(64); ok {
			return v
		}
		f, ok := n.float64()
		if !ok {
			s.fail("the number %s does not fit FP64", errtext.ClipTo(string(n.text), 32))
		}
		return f
	case c == 't' || c == 'f':
		return s.boolean()
	}
	s.unexpected("a string, a number or a boolean")
	return nil
}
