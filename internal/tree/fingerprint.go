package tree

import (
	"crypto/sha256"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// A Fingerprint finds the stored version of a folder that is the best base for an upload. A wrong match costs only
// time, because the upload still compares the files.
type Fingerprint struct {
	// Metadata is equal for the very same files, as long as nothing touches them. It covers CheckpointTree.All.
	Metadata string
	// Sample is also equal for a copy. It covers CheckpointTree.Saves, and starts with that of the first part.
	Sample string
}

// Fingerprint returns the fingerprint that the uploaded version will have. It reads a few KiB of each part.
func (f FolderUpload) Fingerprint() (Fingerprint, error) {
	trees, err := splitFolder(f.Files)
	if err != nil {
		return Fingerprint{}, err
	}
	var parts []cluster.CheckpointPart
	for _, t := range trees {
		parts = append(parts, cluster.CheckpointPart{Tree: f.digests(t)})
	}
	return fingerprintOf(parts), nil
}

func (f FolderUpload) digests(t *Listing) *cluster.CheckpointTree {
	return &cluster.CheckpointTree{All: t.metadataDigest(), Saves: t.sampleDigest(f.Dir)}
}

func fingerprintOf(parts []cluster.CheckpointPart) (f Fingerprint) {
	metadata, sample := sha256.New(), sha256.New()
	for _, p := range parts {
		fmt.Fprintln(metadata, p.Tree.All)
		fmt.Fprintln(sample, p.Tree.Saves)
	}
	f.Metadata = fmt.Sprintf("%.16x", metadata.Sum(nil))
	f.Sample = parts[0].Tree.Saves + fmt.Sprintf("%.16x", sample.Sum(nil))
	return f
}

// Find returns a version with the same files, or else one that seems to be a copy, or else nil.
func (f Fingerprint) Find(
	sets ...*cluster.CheckpointSet,
) (key cluster.CheckpointKey, found *cluster.StoredCheckpoint, same bool) {
	for _, set := range sets {
		for _, version := range set.Stored {
			if version.Kind != cluster.KindFolder || !strings.HasPrefix(f.Sample, version.Parts[0].Tree.Saves) {
				continue
			}
			switch other := fingerprintOf(version.Parts); {
			case other.Metadata == f.Metadata:
				return set.Key, version, true
			case other.Sample == f.Sample:
				key, found = set.Key, version
			}
		}
	}
	return key, found, false
}

// sampleDigest returns a digest of the paths and sizes of the regular files, and of the middle of a few.
func (t *Listing) sampleDigest(dir *taskfs.Dir) string {
	const samples, sampleBytes = 8, 4096
	files := slices.DeleteFunc(slices.Clone(t.Files), func(f *Scanned) bool { return !f.Mode.IsRegular() })
	sum := sha256.New()
	for i, f := range files {
		fmt.Fprintf(sum, "%q %d\n", f.Path, f.Size)
		if i%(len(files)/samples+1) != 0 {
			continue
		}
		if r, _, err := dir.OpenFile(f.Path); err == nil { // the upload reports errors
			_, _ = io.Copy(sum, io.NewSectionReader(r, max(f.Size-sampleBytes, 0)/2, sampleBytes))
			r.Close()
		}
	}
	return fmt.Sprintf("%.8x", sum.Sum(nil))
}
