package tree

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tensorfile"
)

// Chunks are small, so that packs are nearly full. Those of a large part are larger, to keep its manifest small.
const (
	chunkBytes = 1 << 20
	largePart  = 16 << 30
)

// location is where a chunk is stored.
type location struct {
	pack   *Pack
	offset int
	base   string // the manifest that keeps the pack; "" for a new pack
}

// An Upload turns local files into packs and a manifest.
type Upload struct {
	// Progress, unless it is nil, is called with the bytes of each chunk that is read.
	Progress func(bytes int64)

	id     string
	put    func(ctx context.Context, name string, data []byte) error
	known  map[[sha256.Size]byte]location
	chunks map[string][]Chunk // of the files that need no reading, by File.Version
	used   map[*Pack]int      // index in packs
	packs  []*Pack
	bases  []string // manifests whose packs are used
	sent   atomic.Int64
	sender *errgroup.Group
	free   chan []byte // buffers that are not in use

	pack    *Pack // the one being filled
	buffer  []byte
	created int
	listed  int // number of chunks so far

	open map[string]bool // versions of the files that could change without a trace; see openForWriting
}

// NewUpload returns an Upload that stores its packs with put, which must not keep the data.
func NewUpload(put func(context.Context, string, []byte) error) *Upload {
	u := &Upload{
		put: put, known: map[[sha256.Size]byte]location{}, open: map[string]bool{}, chunks: map[string][]Chunk{},
		free: make(chan []byte, parallel+1),
	}
	u.nextManifest()
	return u
}

// nextManifest prepares for a call of Run. The manifest may share the packs of the earlier ones.
func (u *Upload) nextManifest() {
	var id [8]byte
	_, _ = rand.Read(id[:]) // never fails
	u.id = fmt.Sprintf("%x", id)
	u.used = map[*Pack]int{}
	u.packs = nil
	u.pack = nil
	u.created = 0
	u.listed = 0
	u.sent.Store(0)
}

// Reuse lets the upload refer to the chunks of a stored manifest. It skips packs that the manifest hardly uses, because
// they would waste space for as long as the job runs.
func (u *Upload) Reuse(name string, m *Manifest) {
	live := make([]int, len(m.Packs))
	for _, f := range m.Files {
		for _, c := range f.Chunks {
			if c.Hole == 0 {
				live[c.Pack] += c.Size
			}
		}
	}
	for _, f := range m.Files {
		if f.Version != "" && !f.Borrowed {
			u.chunks[f.Version] = f.Chunks
		}
		for _, c := range f.Chunks {
			if c.Hole == 0 && live[c.Pack] >= m.Packs[c.Pack].Size/4 {
				u.known[[sha256.Size]byte(c.Sum)] = location{&m.Packs[c.Pack], c.Offset, name}
			}
		}
	}
}

// Remember notes the chunks of a restored file, by its File.Version. Run does not read it if Reuse provides them.
func (u *Upload) Remember(version string, chunks []Chunk) { u.chunks[version] = chunks }

// Bases returns the manifests from Reuse whose packs the upload needs.
func (u *Upload) Bases() []string { return u.bases }

// ReadOpenFiles reports whether a file was open for writing while it was read. Its entry then has no File.Version.
func (u *Upload) ReadOpenFiles() bool { return len(u.open) > 0 }

// Part describes the result of Run. The caller stores the encoded manifest under the name in the part.
func (u *Upload) Part(m *Manifest, encoded []byte) cluster.CheckpointPart {
	return cluster.CheckpointPart{
		Manifest: u.id, Digest: digest(encoded), Size: m.Size(), Uploaded: u.sent.Load() + int64(len(encoded)),
	}
}

// Run stores the chunks of t that are not known, and returns the manifest and its encoding. The function describe
// returns a file's entry without its chunks. The error wraps ErrChanged if a file has changed before it could be read.
func (u *Upload) Run(
	ctx context.Context, dir *taskfs.Dir, t *Listing, describe func(*Scanned) File,
) (m *Manifest, encoded []byte, err error) {
	u.sender, ctx = errgroup.WithContext(ctx)
	u.sender.SetLimit(parallel)
	chunk := int64(chunkBytes)
	if t.Bytes > largePart {
		chunk = PackBytes
	}

	m = new(Manifest)
	var order []int // of the files to read
	for i, f := range t.Files {
		m.Files = append(m.Files, describe(f))
		if f.Mode.IsRegular() && !m.Files[i].Borrowed {
			order = append(order, i)
		}
	}
	// The newest files are the likeliest to change again.
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(t.Files[b].Changed, t.Files[a].Changed) })
	for _, i := range order {
		f := t.Files[i]
		if f.fresh() {
			m.Files[i].Version = ""
		}
		if m.Files[i].Chunks, err = u.addFile(ctx, dir, f, chunk); err != nil {
			break
		}
		if u.open[f.Version()] {
			m.Files[i].Version = ""
		}
	}
	if err == nil {
		u.flush(ctx)
	}
	if err := cmp.Or(u.sender.Wait(), err); err != nil {
		return nil, nil, err
	}

	for _, p := range u.packs {
		m.Packs = append(m.Packs, *p)
	}
	encoded, err = json.Marshal(m)
	if len(encoded) > MaxManifestBytes {
		return nil, nil, errLongManifest
	}
	return m, encoded, err
}

var errLongManifest = cluster.Errorf(cluster.CodeInvalid,
	"its list of files and chunks exceeds %d MiB: delete old checkpoints, or split them among more ranks",
	MaxManifestBytes>>20)

// addFile returns the chunks of a regular file.
func (u *Upload) addFile(ctx context.Context, dir *taskfs.Dir, f *Scanned, chunk int64) ([]Chunk, error) {
	chunks, unchanged := u.chunks[f.Version()]
	unknown := func(c Chunk) bool { return c.Hole == 0 && u.known[[sha256.Size]byte(c.Sum)].pack == nil }
	if unchanged && !slices.ContainsFunc(chunks, unknown) {
		chunks = slices.Clone(chunks)
		for i, c := range chunks {
			if c.Hole == 0 {
				chunks[i] = u.refer([sha256.Size]byte(c.Sum), c.Size)
			}
		}
		return chunks, u.count(len(chunks))
	}

	r, _, err := dir.OpenFile(f.Path)
	if err != nil {
		return nil, ChangedIfGone(f.Path, err)
	}
	defer r.Close()
	if !f.Log && openForWriting(r) {
		u.open[f.Version()] = true
	}
	if f.intact(r) {
		chunks, err = u.read(ctx, r, f, chunk)
	}
	if !f.intact(r) {
		return nil, fmt.Errorf("%.100q %w", f.Path, ErrChanged)
	}
	u.chunks[f.Version()] = chunks // for hard links
	return chunks, err
}

// count limits the chunks of an upload, long before a manifest with many holes or hard links could fill the memory.
func (u *Upload) count(chunks int) error {
	u.listed += chunks
	if u.listed > maxChunks {
		return errLongManifest
	}
	return nil
}

// read cuts a file into chunks. It skips holes without reading them.
func (u *Upload) read(ctx context.Context, r *os.File, f *Scanned, chunk int64) (chunks []Chunk, _ error) {
	var offset, dataEnd int64
	for _, cut := range tensorfile.Cuts(f.Path, r, f.Size) {
		for offset < cut {
			if err := u.count(1); err != nil {
				return nil, err
			}
			if offset >= dataEnd {
				var start int64
				start, dataEnd = nextData(r, offset, f.Size)
				if hole := min(start, cut) - offset; hole > 0 {
					chunks = append(chunks, Chunk{Hole: hole})
					offset += hole
					dataEnd = 0
					continue
				}
			}
			n := min(cut-offset, dataEnd-offset, chunk)
			c, err := u.addChunk(ctx, io.NewSectionReader(r, offset, n), int(n))
			if err != nil {
				return nil, err
			}
			chunks = append(chunks, c)
			offset += n
		}
	}
	return chunks, nil
}

// nextData returns the first range of a file at or after offset that is not a hole. It is empty at the file's end.
func nextData(r *os.File, offset, size int64) (start, end int64) {
	start, err := r.Seek(offset, unix.SEEK_DATA)
	if errors.Is(err, unix.ENXIO) {
		return size, size
	}
	if err == nil {
		end, err = r.Seek(start, unix.SEEK_HOLE)
	}
	if err != nil || end <= start { // the file system does not report holes
		return offset, size
	}
	return start, end
}

// addChunk reads a chunk into the current pack, and keeps it there unless it is known.
func (u *Upload) addChunk(ctx context.Context, r io.Reader, size int) (Chunk, error) {
	if len(u.buffer)+size > PackBytes {
		u.flush(ctx)
	}
	if u.pack == nil {
		u.pack = &Pack{Name: fmt.Sprintf("%s-%d", u.id, u.created)}
		u.created++
		select {
		case u.buffer = <-u.free:
		default:
			u.buffer = make([]byte, 0, PackBytes)
		}
	}
	start := len(u.buffer)
	data := u.buffer[start : start+size]
	_, err := io.ReadFull(r, data)
	if err = errors.Join(err, context.Cause(ctx)); err != nil {
		return Chunk{}, err
	}

	if u.Progress != nil {
		u.Progress(int64(size))
	}
	sum := sha256.Sum256(data)
	if _, known := u.known[sum]; !known {
		u.known[sum] = location{pack: u.pack, offset: start}
		u.buffer = u.buffer[:start+size]
	}
	return u.refer(sum, size), nil
}

// refer returns the manifest's entry for a known chunk.
func (u *Upload) refer(sum [sha256.Size]byte, size int) Chunk {
	at := u.known[sum]
	index, listed := u.used[at.pack]
	if !listed {
		index = len(u.packs)
		u.used[at.pack] = index
		u.packs = append(u.packs, at.pack)
		if at.base != "" && !slices.Contains(u.bases, at.base) {
			u.bases = append(u.bases, at.base)
		}
	}
	return Chunk{Sum: sum[:], Pack: index, Offset: at.offset, Size: size}
}

// flush starts to send the current pack. It blocks while too many are in flight.
func (u *Upload) flush(ctx context.Context) {
	pack, data := u.pack, u.buffer
	if len(data) == 0 {
		return
	}
	u.pack, u.buffer = nil, nil
	pack.Size = len(data)
	u.sender.Go(func() error {
		if err := u.put(ctx, pack.Name, data); err != nil {
			return err
		}
		u.sent.Add(int64(len(data)))
		u.free <- data[:0]
		return nil
	})
}
