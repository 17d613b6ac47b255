package checkpoint

import (
	"encoding/json"
	"io"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tensorfile"
)

const (
	// maxStateBytes limits trainer_state.json, which holds the whole history of a run.
	maxStateBytes = 32 << 20
	// abandonTime is how far a task must have moved on from a half-written checkpoint for it to count as abandoned.
	abandonTime = time.Minute
)

// format is the kind of a file's contents.
type format int

const (
	formatOther   format = iota
	formatText           // may be a log
	formatTensors        // a file of torch.save, safetensors or torch.distributed.checkpoint
	formatCut            // the beginning of a file of tensors
)

func (f format) holdsTensors() bool { return f == formatTensors || f == formatCut }

var (
	trainerDir = regexp.MustCompile(`^checkpoint-[0-9]+$`)
	rngFile    = regexp.MustCompile(`^rng_state(_[0-9]+)?\.pth$`)
	shardFile  = regexp.MustCompile(`^(__[0-9]+)_[0-9]+\.distcp$`)
)

// formatOf returns the format of an untrusted file.
func (t *listing) formatOf(f *file, r io.ReaderAt) format {
	if shardFile.MatchString(path.Base(f.Path)) {
		return formatTensors // only its directory shows whether it is whole
	}
	if _, known := t.formats[f.Stat]; !known {
		t.formats[f.Stat] = detect(r, f.Size)
	}
	return t.formats[f.Stat]
}

// detect returns the format that a file's contents show.
func detect(r io.ReaderAt, size int64) format {
	if tensorfile.IsTorch(r) {
		if tensorfile.TorchIsWhole(r, size) {
			return formatTensors
		}
		return formatCut
	}
	if ranges := tensorfile.SafetensorRanges(r); ranges != nil {
		if ranges[len(ranges)-1][1] > size {
			return formatCut
		}
		return formatTensors
	}

	head := make([]byte, min(size, 512))
	n, _ := r.ReadAt(head, 0) // the next scan sees a file that has shrunk
	if isText(head[:n]) {
		return formatText
	}
	return formatOther
}

// A verdict holds what the known formats reveal about the latest writes to a tree.
type verdict struct {
	unfinished string // path of a half-written checkpoint, or ""
	sharded    bool   // see cluster.CheckpointTree
}

// judge examines the files that were written after a time. A gang's rank sees only its own share of them.
func (t *listing) judge(dir *taskfs.Dir, since int64, rank int) (v verdict) {
	since = max(since, t.saved-int64(abandonTime))
	dirs := map[string]map[string]*file{} // those with a new file
	var newestTensors int64
	for _, f := range t.files {
		if !f.Mode.IsRegular() || f.saved <= since || f.Log {
			continue
		}
		dirs[path.Dir(f.Path)] = map[string]*file{}
		if f.format == formatCut {
			v.unfinished = f.Path
		}
		if f.format.holdsTensors() {
			newestTensors = max(newestTensors, f.saved)
		}
	}
	for _, f := range t.files {
		if siblings := dirs[path.Dir(f.Path)]; siblings != nil && f.Mode.IsRegular() {
			siblings[path.Base(f.Path)] = f
		}
	}

	searching := rank == 0
	for _, name := range slices.Backward(slices.Sorted(maps.Keys(dirs))) {
		files := dirs[name]
		if searching && (trainerIsSaving(dir, name, files) || lacksMetadata(files)) {
			v.unfinished = name
			searching = false
		}
		for base, f := range files {
			shared := base == "rng_state_0.pth" || shardFile.MatchString(base)
			v.sharded = v.sharded || shared && f.saved >= newestTensors
		}
	}
	return v
}

// trainerIsSaving reports whether a directory is an unfinished checkpoint of Hugging Face's Trainer. Its first rank
// writes the model, training_args.bin, optimizer.pt, and at last trainer_state.json.
func trainerIsSaving(dir *taskfs.Dir, name string, files map[string]*file) bool {
	if files["checkpoint-is-incomplete.txt"] != nil {
		return true
	}
	if !trainerDir.MatchString(path.Base(name)) || files["training_args.bin"] == nil {
		return false
	}
	state := files["trainer_state.json"]
	if state == nil {
		return files["optimizer.pt"] != nil // without it, this may be the result of save_model
	}
	for base, f := range files {
		if f.format.holdsTensors() && !rngFile.MatchString(base) && f.Modified > state.Modified {
			return true // a save in place
		}
	}
	if state.Size > maxStateBytes {
		return false
	}
	data, err := dir.ReadFile(state.Path, maxStateBytes)
	// Python writes these words for losses that have diverged, but they are not JSON.
	text := strings.NewReplacer("NaN", "0", "Infinity", "0").Replace(string(data))
	return err != nil || !json.Valid([]byte(text))
}

// lacksMetadata reports whether a directory is an unfinished checkpoint of torch.distributed.checkpoint. Rank 0 renames
// .metadata into place after all ranks have written. With use_collectives=False, each rank R writes __R.metadata.
func lacksMetadata(files map[string]*file) bool {
	for name, shard := range files {
		m := shardFile.FindStringSubmatch(name)
		if m == nil {
			continue
		}
		follows := func(f *file) bool { return f != nil && f.Modified >= shard.Modified }
		if !follows(files[".metadata"]) && !follows(files[m[1]+".metadata"]) {
			return true
		}
	}
	return false
}
