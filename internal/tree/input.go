package tree

import (
	"context"
	"errors"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// IsNote reports whether a path is cluster.NotesDir, or is in it.
func IsNote(name string) bool { return strings.HasPrefix(name+"/", cluster.NotesDir+"/") }

// Inputs provides the stored trees that an allocation's workspace names.
type Inputs interface {
	// Input returns one of them, and the source of its objects.
	Input(ctx context.Context, ref string) (*cluster.StoredCheckpoint, Source, error)
}

// OpenInput implements Inputs, given a source that returns the encoded set with the tree for the name "".
func OpenInput(ctx context.Context, source Source) (*cluster.StoredCheckpoint, Source, error) {
	data, err := source(ctx, "")
	if err != nil {
		return nil, nil, err
	}
	var set cluster.CheckpointSet
	if err := cluster.Unmarshal(data, &set); err != nil || len(set.Stored) != 1 {
		return nil, nil, cluster.Errorf(cluster.CodeInvalid, "the servers do not provide inputs: upgrade them")
	}
	return set.Stored[0], source, nil
}

// ReadInput is like Reader.Read for an input of a workspace. An error with cluster.CodeInvalid is permanent.
func ReadInput(ctx context.Context, servers Inputs, ref string) (contents *Contents, err error) {
	c, source, err := servers.Input(ctx, ref)
	if err == nil {
		contents, err = Reader{Source: source}.Read(ctx, c)
	}
	return contents, InputError(ref, err)
}

// InputError makes the error of an input permanent if waiting would not help.
func InputError(ref string, err error) error {
	switch {
	case errors.Is(err, ErrDamaged):
		return cluster.Errorf(cluster.CodeInvalid, "%s %v: repair the bucket, or use `rxvision checkpoint delete`", ref, err)
	case cluster.CodeOf(err) == cluster.CodeNotFound:
		return cluster.Errorf(cluster.CodeInvalid, "%v", err)
	}
	return err
}
