//go:build cgo

package photo

/*
#include <immintrin.h>
#include <stdint.h>
#include <string.h>

#define AVX2 __attribute__((target("avx2")))
enum { precision = 22 };
typedef uint32_t words __attribute__((vector_size(32)));

// twice loads 16 bytes into both halves of a vector.
AVX2 static inline __m256i twice(const void *bytes) { return _mm256_broadcastsi128_si256(_mm_loadu_si128(bytes)); }

// horizontal computes n pixels in each of four rows. Each step reads 16 bytes for four source pixels, two for each half
// of a vector. Multiplying 16 bits is faster than 32, so a weight is split into its low byte and the next two. Those
// hold any weight between -2 and 2.
AVX2 static void horizontal(uint8_t *dst, long dstStride, const uint8_t *src, long srcStride, long rows,
		const int32_t *first, const int32_t *weights, long stride, long n) {
	const __m256i spread = _mm256_setr_epi32(0x80038000, 0x80048001, 0x80058002, 0x80808080,
		0x80098006, 0x800a8007, 0x800b8008, 0x80808080);
	const __m256i lowBytes = _mm256_setr_m128i(_mm_set1_epi32(0x80048000), _mm_set1_epi32(0x800c8008));
	const __m256i highBytes = _mm256_setr_m128i(_mm_set1_epi32(0x06050201), _mm_set1_epi32(0x0e0d0a09));
	for (long y = 0; y < rows; y += 4) {
		long row[4]; // the last row is repeated if there are too few
		for (int r = 0; r < 4; r++) row[r] = y + r < rows ? y + r : rows - 1;
		for (long i = 0; i < n; i++) {
			const uint8_t *from = src + 3L * first[i];
			words low[4], high[4];
			#pragma GCC unroll 4
			for (int r = 0; r < 4; r++) {
				low[r] = (words)_mm256_set1_epi32(1 << (precision - 2)); // both halves together round the sum
				high[r] = (words){0};
			}
			for (long k = 0; k < stride; k += 4) {
				__m256i w = twice(weights + i * stride + k);
				__m256i wLow = _mm256_shuffle_epi8(w, lowBytes), wHigh = _mm256_shuffle_epi8(w, highBytes);
				#pragma GCC unroll 4
				for (int r = 0; r < 4; r++) {
					__m256i pixels = _mm256_shuffle_epi8(twice(from + row[r] * srcStride + 3 * k), spread);
					low[r] += (words)_mm256_madd_epi16(pixels, wLow);
					high[r] += (words)_mm256_madd_epi16(pixels, wHigh);
				}
			}
			#pragma GCC unroll 4
			for (int r = 0; r < 4; r++) {
				__m256i sum = (__m256i)(low[r] + (high[r] << 8));
				__m128i s = _mm_add_epi32(_mm256_castsi256_si128(sum), _mm256_extracti128_si256(sum, 1));
				s = _mm_srai_epi32(s, precision);
				s = _mm_packs_epi32(s, s);
				int32_t rgb = _mm_cvtsi128_si32(_mm_packus_epi16(s, s));
				memcpy(dst + row[r] * dstStride + 3 * i, &rgb, 3);
			}
		}
	}
}

// vertical computes the first n bytes of a row, where n is a multiple of 32.
AVX2 static void vertical(uint8_t *dst, long n, const uint8_t *ring, long ringBytes, long rowBytes, long start,
		const int32_t *weights, long taps) {
	for (long x = 0; x < n; x += 32) {
		__m256i sum[4];
		#pragma GCC unroll 4
		for (int v = 0; v < 4; v++) sum[v] = _mm256_set1_epi32(1 << (precision - 1));
		for (long k = 0, at = start; k < taps; k++) {
			__m256i w = _mm256_set1_epi32(weights[k]);
			#pragma GCC unroll 4
			for (int v = 0; v < 4; v++) {
				__m256i bytes = _mm256_cvtepu8_epi32(_mm_loadl_epi64((const __m128i *)(ring + at + x + 8 * v)));
				sum[v] = _mm256_add_epi32(sum[v], _mm256_mullo_epi32(bytes, w));
			}
			if ((at += rowBytes) == ringBytes) at = 0;
		}
		#pragma GCC unroll 4
		for (int v = 0; v < 4; v++) sum[v] = _mm256_srai_epi32(sum[v], precision);
		__m256i packed = _mm256_packus_epi16(_mm256_packs_epi32(sum[0], sum[1]), _mm256_packs_epi32(sum[2], sum[3]));
		packed = _mm256_permutevar8x32_epi32(packed, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
		_mm256_storeu_si256((__m256i *)(dst + x), packed);
	}
}

// neighbors is the Go type of that name, with both weights in one word.
typedef struct { int32_t at[2], weights; } neighbors;

AVX2 static inline __m256i repeat(const void *word) {
	int32_t value;
	memcpy(&value, word, 4);
	return _mm256_set1_epi32(value);
}

// GATHER loads the words at AT(0) to AT(7). The instruction for this is slower on many processors.
#define TWO(AT, i) _mm256_blend_epi32(repeat(AT(i)), repeat(AT(i + 1)), 0xaa)
#define FOUR(AT, i) _mm256_blend_epi32(TWO(AT, i), TWO(AT, i + 2), 0xcc)
#define GATHER(AT) _mm256_blend_epi32(FOUR(AT, 0), FOUR(AT, 4), 0xf0)

// sources loads source pixel k of eight outputs, each with the byte after it.
AVX2 static inline __m256i sources(const uint8_t *row, const neighbors *x, int k) {
	#define PIXEL(i) row + 3L * x[i].at[k]
	return GATHER(PIXEL);
}

// mix weighs one channel of the pixels a and b by the halves of across, and their sum by the lower half of down.
AVX2 static inline __m256i mix(__m256i a, __m256i b, int channel, __m256i across, __m256i down) {
	__m256i both = _mm256_blend_epi16(_mm256_srli_epi32(a, 8 * channel), _mm256_slli_epi32(b, 16 - 8 * channel), 0xaa);
	__m256i sum = _mm256_madd_epi16(_mm256_and_si256(both, _mm256_set1_epi16(0xff)), across);
	return _mm256_mulhi_epu16(_mm256_srli_epi32(sum, 4), down);
}

// interpolate computes the first n pixels of a row, where n is a multiple of 8.
AVX2 static void interpolate(uint8_t *dst, long n, const uint8_t *top, const uint8_t *bottom, const neighbors *x,
		int32_t rowWeights, _Bool transposed) {
	const __m256i pack = _mm256_broadcastsi128_si256(_mm_setr_epi32(0x04020100, 0x09080605, 0x0e0d0c0a, 0));
	for (; n > 0; n -= 8, x += 8, dst += 24) {
		#define WEIGHTS(i) &x[i].weights
		__m256i a = sources(top, x, 0), c = sources(bottom, x, 0), b = sources(top, x, 1), d = sources(bottom, x, 1);
		__m256i across = GATHER(WEIGHTS), down = _mm256_set1_epi32(rowWeights), rgb = {0}, swap;
		if (transposed) {
			swap = b, b = c, c = swap;
			swap = across, across = down, down = swap;
		}
		#pragma GCC unroll 3
		for (int k = 0; k < 3; k++) {
			__m256i sum = _mm256_add_epi32(mix(a, b, k, across, down), mix(c, d, k, across, _mm256_srli_epi32(down, 16)));
			sum = _mm256_srli_epi32(_mm256_add_epi32(sum, _mm256_set1_epi32(2)), 2);
			rgb = _mm256_or_si256(rgb, _mm256_slli_epi32(sum, 8 * k));
		}
		rgb = _mm256_permutevar8x32_epi32(_mm256_shuffle_epi8(rgb, pack), _mm256_setr_epi32(0, 1, 2, 4, 5, 6, 3, 7));
		_mm_storeu_si128((__m128i *)dst, _mm256_castsi256_si128(rgb));
		_mm_storel_epi64((__m128i *)(dst + 16), _mm256_extracti128_si256(rgb, 1));
	}
}

// formula converts a byte to (byte * scale - mean) * factor.
typedef struct { double scale, mean, factor; long source; } formula;

// normalize converts n pixels to three planes, where n is a multiple of 4. It reads 4 bytes beyond those pixels.
AVX2 static void normalize(float *restrict dst, long plane, const uint8_t *src, long n, const formula *f) {
	__m128i pick[3];
	for (int c = 0; c < 3; c++) {
		pick[c] = _mm_add_epi32(_mm_setr_epi32(0, 3, 6, 9), _mm_set1_epi32(0x80808000 + f[c].source));
	}
	for (long i = 0; i < n; i += 4) {
		__m128i pixels = _mm_loadu_si128((const __m128i *)(src + 3 * i));
		#pragma GCC unroll 3
		for (int c = 0; c < 3; c++) {
			__m256d v = _mm256_cvtepi32_pd(_mm_shuffle_epi8(pixels, pick[c]));
			_mm_storeu_ps(dst + c * plane + i, _mm256_cvtpd_ps((v * f[c].scale - f[c].mean) * f[c].factor));
		}
	}
}
*/
import "C"

import (
	"math"
	"sort"
	"unsafe"

	"golang.org/x/sys/cpu"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// useSIMD is a variable so that tests can compare both implementations.
var useSIMD = cpu.X86.HasAVX2

// horizontalSIMD computes the first pixels of each row for horizontal, and returns their number. It leaves out the
// pixels for which it would read beyond a row.
func (p *pass) horizontalSIMD(dst, src []byte, rows int) int {
	rowBytes := len(src) / rows
	n := sort.Search(len(p.first), func(i int) bool { return 3*(int(p.first[i])+p.stride)+4 > rowBytes })
	if !useSIMD || n == 0 {
		return 0
	}
	C.horizontal((*C.uint8_t)(&dst[0]), C.long(len(dst)/rows), (*C.uint8_t)(&src[0]), C.long(rowBytes), C.long(rows),
		(*C.int32_t)(&p.first[0]), (*C.int32_t)(&p.weights[0]), C.long(p.stride), C.long(n))
	return n
}

// verticalSIMD computes the first bytes of a row for vertical, and returns their number.
func verticalSIMD(dst, ring []byte, start int, weights []int32) int {
	if !useSIMD {
		return 0
	}
	n := len(dst) &^ 31
	C.vertical((*C.uint8_t)(&dst[0]), C.long(n), (*C.uint8_t)(&ring[0]), C.long(len(ring)), C.long(len(dst)),
		C.long(start), (*C.int32_t)(&weights[0]), C.long(len(weights)))
	return n
}

// interpolateSIMD computes the first pixels of a row for interpolate, and returns their number. It leaves out the
// pixels for which it would read beyond a row.
func (r *resampler) interpolateSIMD(out, top, bottom []byte, y neighbors) int {
	if !useSIMD {
		return 0
	}
	n := sort.Search(len(r.columns), func(i int) bool { return 3*r.columns[i].last()+4 > len(top) }) &^ 7
	C.interpolate((*C.uint8_t)(&out[0]), C.long(n), (*C.uint8_t)(&top[0]), (*C.uint8_t)(&bottom[0]),
		(*C.neighbors)(unsafe.Pointer(&r.columns[0])), C.int32_t(y.weight[0])|C.int32_t(y.weight[1])<<16,
		C._Bool(r.turn.transposed()))
	return n
}

// writeSIMD converts the first pixels for write, and returns their number. It multiplies where the tables divide, so it
// converts none in the rare case that this changes a bit.
func (e *encoder) writeSIMD(out, pixels []byte) int {
	floatPlanes := e.Datatype == oip.FP32 && e.Channels == 3 && e.Layout != "NHWC"
	n := (len(pixels) - 4) / 3 &^ 3
	if !useSIMD || !floatPlanes || n <= 0 {
		return 0
	}

	var formulas [3]C.formula
	for c := range formulas {
		factor := 1 / e.Std[c]
		for v, want := range &e.tables[c] {
			if math.Float32bits(float32((float64(float64(v)*e.Scale)-e.Mean[c])*factor)) != want {
				return 0
			}
		}
		formulas[c] = C.formula{C.double(e.Scale), C.double(e.Mean[c]), C.double(factor), C.long(e.source(c))}
	}
	C.normalize((*C.float)(unsafe.Pointer(&out[0])), C.long(len(pixels)/3), (*C.uint8_t)(&pixels[0]), C.long(n),
		&formulas[0])
	return n
}
