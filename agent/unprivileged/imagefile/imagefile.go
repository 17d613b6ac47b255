// Package imagefile rewrites the archives from which tasks load container images.
package imagefile

import (
	"archive/tar"
	"bufio"
	"bytes"
	"cmp"
	"compress/bzip2"
	"compress/gzip"
	"encoding/json"
	"errors"
	"io"
	"path"
	"slices"

	"github.com/distribution/reference"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
)

const (
	dockerManifest   = "manifest.json"
	maxManifestBytes = 1 << 20
)

var errNotAnImage = cluster.Errorf(cluster.CodeInvalid,
	"not an image archive: create it with `docker save`, and compress it only with gzip or bzip2")

// Rename copies an archive to w and rewrites its metadata. The new metadata lists only the wanted image and assigns it
// the given name. An error with cluster.CodeInvalid is permanent.
func Rename(w io.Writer, archive io.Reader, wanted, name string) error {
	plain, err := decompress(archive)
	if err != nil {
		return err
	}
	in := tar.NewReader(io.LimitReader(plain, helper.MaxImageBytes))
	out := tar.NewWriter(w)
	metadata := map[string][]byte{}
	for {
		h, err := in.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		if errors.Is(err, tar.ErrHeader) || errors.Is(err, io.ErrUnexpectedEOF) {
			return errNotAnImage
		}
		if err != nil {
			return err
		}
		// Hold back all metadata files, so that the engine sees only the rewritten ones. Match them in every directory,
		// because a symlink could redirect a file from a subdirectory to the archive's root.
		switch base := path.Base(path.Clean(h.Name)); base {
		case dockerManifest, ocispec.ImageIndexFile, ocispec.ImageLayoutFile, "repositories":
			metadata[base], err = io.ReadAll(io.LimitReader(in, maxManifestBytes))
		default:
			err = writeEntry(out, tar.Header{Typeflag: h.Typeflag, Name: h.Name, Linkname: h.Linkname, Size: h.Size}, in)
		}
		if err != nil {
			return err
		}
	}
	files, err := renameMetadata(metadata, wanted, name)
	if err != nil {
		return err
	}
	for file, value := range files {
		text, err := json.Marshal(value)
		if err == nil {
			err = writeEntry(out, tar.Header{Name: file, Size: int64(len(text))}, bytes.NewReader(text))
		}
		if err != nil {
			return err
		}
	}
	return out.Close()
}

func decompress(r io.Reader) (io.Reader, error) {
	buffered := bufio.NewReader(r)
	magic, _ := buffered.Peek(3) // a short file fails later
	switch string(magic) {
	case "\x1f\x8b\x08":
		return gzip.NewReader(buffered)
	case "BZh":
		return bzip2.NewReader(buffered), nil
	}
	return buffered, nil
}

// writeEntry adds a file, directory or symlink to an archive. It rejects other types, such as devices.
func writeEntry(out *tar.Writer, h tar.Header, content io.Reader) error {
	if !slices.Contains([]byte{tar.TypeReg, tar.TypeDir, tar.TypeSymlink}, cmp.Or(h.Typeflag, tar.TypeReg)) {
		return errNotAnImage
	}
	h.Mode = 0o755
	// Prefix the name with "./". A tar archive begins with the name of its first entry, so a crafted name could
	// otherwise imitate the magic number of a compressed file.
	h.Name = "./" + path.Clean(h.Name)
	if err := out.WriteHeader(&h); err != nil {
		return err
	}
	_, err := io.Copy(out, content)
	return err
}

// renameMetadata returns the JSON files that describe the wanted image under its new name.
func renameMetadata(metadata map[string][]byte, wanted, name string) (map[string]any, error) {
	isWanted := func(tag string) bool { return sameImage(tag, wanted) }
	var images []struct {
		Config           string
		RepoTags, Layers []string
	}
	var index ocispec.Index
	switch {
	case json.Unmarshal(metadata[dockerManifest], &images) == nil:
		for _, img := range images {
			if len(images) == 1 || slices.ContainsFunc(img.RepoTags, isWanted) {
				img.RepoTags = []string{name}
				return map[string]any{dockerManifest: []any{img}}, nil
			}
		}
	case json.Unmarshal(metadata[ocispec.ImageIndexFile], &index) == nil:
		for _, img := range index.Manifests {
			if len(index.Manifests) == 1 || isWanted(img.Annotations[ocispec.AnnotationRefName]) {
				img.Annotations = map[string]string{ocispec.AnnotationRefName: name, "io.containerd.image.name": name}
				return map[string]any{
					ocispec.ImageIndexFile:  ocispec.Index{Versioned: index.Versioned, Manifests: []ocispec.Descriptor{img}},
					ocispec.ImageLayoutFile: ocispec.ImageLayout{Version: ocispec.ImageLayoutVersion},
				}, nil
			}
		}
	default:
		return nil, errNotAnImage
	}
	return nil, cluster.Errorf(cluster.CodeInvalid,
		"the archive has no image %q: set image to one of the names that were saved", wanted)
}

// sameImage reports whether two references have the same full form.
func sameImage(a, b string) bool {
	fullA, errA := reference.ParseDockerRef(a)
	fullB, errB := reference.ParseDockerRef(b)
	if errA != nil || errB != nil {
		return a == b
	}
	return fullA.String() == fullB.String()
}
