// Package tree stores trees of files, and restores them: checkpoints, results, code and data.
//
// A tree has one or more parts. Files are cut into chunks, and new chunks are gathered into objects called packs. The
// [Manifest] of a part lists the chunks of each file. DESIGN.md explains the format.
package tree

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/bufpool"
)

// Limits of the format.
const (
	// PackBytes is the maximum size of a pack, and thus of a chunk.
	PackBytes = 4 << 20
	// MaxManifestBytes keeps a manifest within one message. It allows for about 300 GB.
	MaxManifestBytes = 7 << 20
	// MaxFiles limits the files and directories in one part.
	MaxFiles = 30_000

	maxChunks       = MaxManifestBytes / 32 // no chunk has a shorter encoding
	maxPacks        = 1 << 16               // no more fit in a manifest together with a chunk of each
	maxPathBytes    = 1024
	maxLinkBytes    = 4096
	maxVersionBytes = 64
	maxFileBytes    = 1 << 60 // keeps sums of sizes from overflowing
	// parallel is the number of packs in flight.
	parallel = 4
)

// ErrDamaged means that an object of a checkpoint is missing or does not match its digest.
var ErrDamaged = errors.New("is damaged")

// A Source reads the objects of one checkpoint set. Its error has cluster.CodeNotFound if an object does not exist. The
// caller owns the data, and may pass it to bufpool.Put.
type Source func(ctx context.Context, name string) ([]byte, error)

// A Manifest lists the files of one rank's part of a checkpoint.
type Manifest struct {
	Packs []Pack
	Files []File // parents first
}

// A Pack is an object that holds chunks.
type Pack struct {
	Name string
	Size int
}

// A File is a regular file, a directory or a symbolic link.
type File struct {
	Path       string  // relative to the checkpoint directory
	Dir        bool    `json:",omitempty"`
	Executable bool    `json:",omitempty"`
	Link       string  `json:",omitempty"` // target
	Stale      bool    `json:",omitempty"` // unchanged since the restore
	Borrowed   bool    `json:",omitempty"` // stale, and without chunks, because another rank's part has them
	ModTime    int64   // Unix nanoseconds
	Chunks     []Chunk `json:",omitempty"`

	// Version identifies the file on its node, so that the next upload need not read it. It may be "".
	Version string `json:"v,omitempty"`
}

// A Chunk is a range of a pack, or a hole in a sparse file.
type Chunk struct {
	Sum    []byte `json:"h"` // SHA-256
	Pack   int    `json:"p"` // index in Manifest.Packs
	Offset int    `json:"o"`
	Size   int    `json:"n"`
	Hole   int64  `json:"z,omitempty"` // length of the hole; the other fields are then zero
}

// Size returns the bytes in the manifest's files, without their holes.
func (m *Manifest) Size() (size int64) {
	for _, f := range m.Files {
		for _, c := range f.Chunks {
			size += int64(c.Size)
		}
	}
	return size
}

// objectName matches the name of a manifest, which is the ID of its upload, or of a pack, which adds a number.
var objectName = regexp.MustCompile(`^[0-9a-f]{16}(-[0-9]{1,7})?$`)

// UploadOf returns the ID of the upload that created an object, and whether the name is valid.
func UploadOf(object string) (id string, ok bool) {
	id, _, _ = strings.Cut(object, "-")
	return id, objectName.MatchString(object)
}

// ParseManifest verifies and decodes the untrusted manifest of a part. Its errors wrap ErrDamaged.
func ParseManifest(part cluster.CheckpointPart, data []byte) (*Manifest, error) {
	m := new(Manifest)
	decoded := digest(data) == part.Digest && fewElements(data) && json.Unmarshal(data, m) == nil
	if !decoded || !m.valid() || m.Size() != part.Size {
		return nil, fmt.Errorf("%w: manifest %s has the wrong contents", ErrDamaged, part.Manifest)
	}
	return m, nil
}

// fewElements reports whether the arrays in a JSON text are short enough for a manifest. An element of two bytes would
// take a hundred once it is decoded.
func fewElements(text []byte) bool {
	const maxDepth = 8
	var open []byte      // the brackets and braces around the current position
	var outer, inner int // commas between files or packs, and in the arrays inside them
	inString := false
	for i := 0; i < len(text) && len(open) <= maxDepth; i++ {
		switch c := text[i]; {
		case c == '\\':
			i++
		case c == '"':
			inString = !inString
		case inString:
			continue
		case c == '[', c == '{':
			open = append(open, c)
		case c == ']', c == '}':
			open = open[:max(len(open)-1, 0)]
		case c == ',' && string(open) == "{[":
			outer++
		case c == ',' && bytes.HasSuffix(open, []byte("[")):
			inner++
		}
	}
	return len(open) == 0 && outer < MaxFiles+maxPacks && inner < maxChunks
}

func digest(data []byte) string { return fmt.Sprintf("%x", sha256.Sum256(data)) }

func (m *Manifest) valid() bool {
	for _, p := range m.Packs {
		if !objectName.MatchString(p.Name) || p.Size < 0 || p.Size > PackBytes {
			return false
		}
	}
	for _, f := range m.Files {
		if !fs.ValidPath(f.Path) || f.Path == "." || len(f.Path) > maxPathBytes {
			return false
		}
		if (f.Dir || f.Link != "") && len(f.Chunks) > 0 {
			return false
		}
		if len(f.Link) > maxLinkBytes || len(f.Version) > maxVersionBytes || strings.Contains(f.Path, "\x00") {
			return false
		}
		var holes int64
		for _, c := range f.Chunks {
			if c.Hole > maxFileBytes-holes || len(c.Sum) > sha256.Size {
				return false
			}
			if c.Hole > 0 && c.Size == 0 {
				holes += c.Hole
				continue
			}
			if len(c.Sum) != sha256.Size || c.Pack < 0 || c.Pack >= len(m.Packs) {
				return false
			}
			if c.Hole != 0 || c.Offset < 0 || c.Size <= 0 || c.Size > m.Packs[c.Pack].Size-c.Offset {
				return false
			}
		}
	}
	return len(m.Files) <= MaxFiles
}

// get reads an object that a checkpoint needs.
func (s Source) get(ctx context.Context, name string) ([]byte, error) {
	data, err := s(ctx, name)
	if cluster.CodeOf(err) == cluster.CodeNotFound {
		return nil, fmt.Errorf("%w: object %s is missing from the bucket", ErrDamaged, name)
	}
	return data, err
}

// Manifest reads and verifies the manifest of a part.
func (s Source) Manifest(ctx context.Context, part cluster.CheckpointPart) (*Manifest, error) {
	data, err := s.get(ctx, part.Manifest)
	if err != nil {
		return nil, err
	}
	defer bufpool.Put(data)
	return ParseManifest(part, data)
}
