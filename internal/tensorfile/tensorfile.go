// Package tensorfile finds the tensors in untrusted files of torch.save, safetensors and torch.distributed.checkpoint.
// It never loads a tensor, and reads no holes.
package tensorfile

import (
	"archive/zip"
	"bufio"
	"bytes"
	"encoding/binary"
	"encoding/json"
	"io"
	"path"
	"slices"
	"strings"
)

// Limits on what is parsed of an untrusted file.
const (
	maxRecords     = 100_000  // files in a zip archive, or tensors in any file
	maxHeaderBytes = 16 << 20 // directory of a zip archive, or header of a safetensors file
	maxPickleBytes = 1 << 30
	maxKeyBytes    = 1024 // name of a storage
)

var le = binary.LittleEndian

// IsTorch reports whether a file starts like one of torch.save: a zip archive whose first file is data.pkl.
func IsTorch(f io.ReaderAt) bool {
	head := make([]byte, 30+300)
	n, _ := f.ReadAt(head, 0) // a short file fails the check
	return bytes.HasPrefix(head, []byte("PK\x03\x04")) && bytes.Contains(head[:n], []byte("/data.pkl"))
}

// zipStart returns where the zip archive that ends at end begins. It fails for an archive that has a comment or exceeds
// the limits. The format is in section 4.3 of PKWARE's APPNOTE.
func zipStart(f io.ReaderAt, end int64) (start int64, ok bool) {
	var tail [56 + 20 + 22]byte // zip64 record, its locator, and the plain record
	if _, err := f.ReadAt(tail[:], end-int64(len(tail))); err != nil || string(tail[76:80]) != "PK\x05\x06" {
		return 0, false
	}
	records, size, offset := uint64(le.Uint16(tail[86:])), uint64(le.Uint32(tail[88:])), uint64(le.Uint32(tail[92:]))
	trailer := int64(22)
	if string(tail[56:60]) == "PK\x06\x07" {
		trailer = int64(len(tail))
		records, size, offset = le.Uint64(tail[32:]), le.Uint64(tail[40:]), le.Uint64(tail[48:])
	}
	if records > maxRecords || size > maxHeaderBytes || offset > uint64(end) {
		return 0, false
	}
	start = end - trailer - int64(size) - int64(offset)
	located := trailer == 22 || int64(le.Uint64(tail[64:])) == end-trailer-start
	return start, start >= 0 && located
}

// budgetReader fails once it has read too much. archive/zip reads headers for as long as it finds them.
type budgetReader struct {
	io.ReaderAt
	left int
}

func (r *budgetReader) ReadAt(p []byte, offset int64) (int, error) {
	if r.left -= len(p); r.left < 0 {
		return 0, io.ErrUnexpectedEOF
	}
	return r.ReaderAt.ReadAt(p, offset)
}

// openZip returns the files of a zip archive, or nil.
func openZip(f io.ReaderAt, size int64) []*zip.File {
	if start, ok := zipStart(f, size); !ok || start != 0 {
		return nil
	}
	limited := &budgetReader{f, maxHeaderBytes}
	archive, err := zip.NewReader(limited, size)
	if err != nil {
		return nil
	}
	limited.left = maxPickleBytes
	return archive.File
}

// TorchIsWhole reports whether a file of torch.save has all the storages that its pickle names. An interrupted
// torch.save leaves a valid archive without some of them.
func TorchIsWhole(f io.ReaderAt, size int64) bool {
	files := openZip(f, size)
	if len(files) == 0 {
		return false
	}
	if path.Base(files[0].Name) != "data.pkl" || files[0].Method != zip.Store {
		return true // a whole archive from another writer
	}
	storages := map[string]bool{}
	for _, file := range files {
		if key, ok := strings.CutPrefix(file.Name, path.Dir(files[0].Name)+"/data/"); ok {
			storages[key] = true
		}
	}
	start, err := files[0].DataOffset()
	if err != nil {
		return false
	}
	length := int64(min(files[0].CompressedSize64, maxPickleBytes))
	return scanPickle(io.NewSectionReader(f, start, length), storages)
}

// Opcodes of Python's pickle protocols 2 to 5, by the size of their argument. See the module pickletools.
var (
	fixedArgument  = map[byte]int{0x80: 1, 0x95: 8, 'K': 1, 'M': 2, 'J': 4, 'G': 8, 0x82: 1, 0x83: 2, 0x84: 4}
	memoArgument   = map[byte]int{'q': 1, 'r': 4, 'h': 1, 'j': 4}
	lengthArgument = map[byte]int{
		'X': 4, 0x8c: 1, 0x8d: 8, 'U': 1, 'T': 4, 'C': 1, 'B': 4, 0x8e: 8, 0x96: 8, 0x8a: 1, 0x8b: 4,
	}
)

// scanPickle reports whether a pickle is complete and names only the given storages. It follows the strings in the
// pickle, but builds no objects. A storage is the persistent ID ("storage", TYPE, KEY, DEVICE, SIZE).
func scanPickle(pickle io.ReadSeeker, storages map[string]bool) bool {
	r := bufio.NewReader(pickle)
	relevant := func(s string) bool { return s != "" && strings.Trim(s, "0123456789") == "" }
	memo := map[uint64]string{}
	var memoized uint64
	var top, key string // the last value if it is a string, and the last relevant string of the current tuple

	for {
		op, err := r.ReadByte()
		if err != nil || op == 0 { // zero is no opcode, so the scan ends at a hole
			return false
		}
		var arg [8]byte
		if _, err := io.ReadFull(r, arg[:fixedArgument[op]+memoArgument[op]+lengthArgument[op]]); err != nil {
			return false
		}
		n := le.Uint64(arg[:])

		value := ""
		switch {
		case op == '.': // STOP
			return true
		case op == 'Q' && !storages[key]: // BINPERSID
			return false
		case op == 'q', op == 'r', op == 0x94: // BINPUT, LONG_BINPUT, MEMOIZE
			if op == 0x94 {
				n = memoized
			}
			if memoized++; top != "" && len(memo) < 2*maxRecords {
				memo[n] = top
			}
			continue
		case op == 0x95: // FRAME
			continue
		case op == 'h', op == 'j': // BINGET, LONG_BINGET
			value = memo[n]
		case op == 'c': // GLOBAL has two lines
			_, _ = r.ReadSlice('\n') // the next opcode reports any error
			_, _ = r.ReadSlice('\n')
		case lengthArgument[op] > 0:
			if text, err := r.Peek(int(min(n, maxKeyBytes))); err == nil && n <= maxKeyBytes && relevant(string(text)) {
				value = string(text)
			}
			if err := skip(r, pickle, int(min(n, maxPickleBytes))); err != nil {
				return false
			}
		}

		top = value
		if value != "" {
			key = value
		}
	}
}

// skip advances a buffered reader by n bytes, without reading them from its source.
func skip(r *bufio.Reader, source io.ReadSeeker, n int) error {
	if n <= r.Buffered() {
		_, err := r.Discard(n)
		return err
	}
	_, err := source.Seek(int64(n-r.Buffered()), io.SeekCurrent)
	r.Reset(source)
	return err
}

// Cuts returns the offsets at which a file's large tensors begin and end, in order, followed by its size. A
// tensor's chunks then stay the same if it moves in the file. Unknown formats have no cuts.
func Cuts(name string, f io.ReaderAt, size int64) []int64 {
	const minTensorBytes = 16 << 10
	cuts := []int64{size}
	add := func(start, end int64) {
		if start >= 0 && end <= size && end >= start+minTensorBytes && len(cuts) < maxRecords/4 {
			cuts = append(cuts, start, end)
		}
	}

	switch {
	case strings.HasSuffix(name, ".distcp"): // one zip archive after another
		for end, n := size, 0; n < maxRecords; n++ {
			start, ok := zipStart(f, end)
			if !ok {
				break
			}
			add(start, end)
			end = start
		}
	case IsTorch(f):
		for _, file := range openZip(f, size) {
			if start, err := file.DataOffset(); err == nil {
				add(start, start+int64(file.CompressedSize64))
			}
		}
	default:
		for _, r := range SafetensorRanges(f) {
			add(r[0], r[1])
		}
	}
	slices.Sort(cuts)
	return slices.Compact(cuts)
}

// SafetensorRanges returns where the tensors of a safetensors file begin and end, or nil for another format.
func SafetensorRanges(f io.ReaderAt) (ranges [][2]int64) {
	var head [9]byte
	if _, err := f.ReadAt(head[:], 0); err != nil || head[8] != '{' || le.Uint64(head[:]) > maxHeaderBytes {
		return nil
	}
	length := int64(le.Uint64(head[:]))
	var tensors map[string]struct {
		Offsets [2]int64 `json:"data_offsets"`
	}
	if json.NewDecoder(io.NewSectionReader(f, 8, length)).Decode(&tensors) != nil {
		return nil
	}
	for _, t := range tensors {
		ranges = append(ranges, [2]int64{8 + length + t.Offsets[0], 8 + length + t.Offsets[1]})
	}
	slices.SortFunc(ranges, func(a, b [2]int64) int { return slices.Compare(a[:], b[:]) })
	return ranges
}
