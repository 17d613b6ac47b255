package registry

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
)

// The state machine limits the files of a namespace's versions. That alone would not bound the store, which also keeps
// the files of unfinished and rejected pushes, and of deleted versions. Each upload therefore leaves a charge in
// Config.Receipts, named charges/NAMESPACE/HEX.SIZE, and counts until Sweep deletes that.
const chargesDir = "charges/"

// maxCharges limits the recent uploads of a namespace, which every upload lists.
const maxCharges = 16 * cluster.MaxFolderFiles

// budget tracks what one request may add to the store. Concurrent requests do not see each other's unfinished files.
type budget struct {
	namespace string
	limit     int64            // bytes; 0 if there is none
	left      int64            // bytes; negative beyond the limit
	counted   map[string]int64 // sizes by digest
}

// budgetOf returns the budget of a model's owner. A new model will belong to namespace.
func (r *Registry) budgetOf(ctx context.Context, model, namespace string) (*budget, error) {
	snap := r.cfg.Store.State().Snapshot()
	if m := snap.Model(nil, model); m != nil {
		namespace = m.Namespace
	}
	namespace = cmp.Or(namespace, cluster.DefaultNamespace)
	if snap.Namespace(nil, namespace) == nil {
		return nil, cluster.Errorf(cluster.CodeInvalid,
			"nonexistent namespace %q: create it first with `rxvision team add %s`", namespace, namespace)
	}
	limit := snap.ModelLimit(namespace)
	if limit == 0 || r.cfg.Receipts == nil {
		return &budget{left: math.MaxInt64}, nil
	}

	charges, err := r.cfg.Receipts.List(ctx, chargesDir+namespace)
	if err != nil {
		return nil, r.storeError(err)
	}
	if len(charges) >= maxCharges {
		return nil, cluster.Errorf(cluster.CodeTooLarge,
			"namespace %q has reached the limit of %d uploaded files in %.0f hours: try again later",
			namespace, maxCharges, uploadAge.Hours())
	}
	b := &budget{namespace: namespace, limit: limit, left: limit, counted: snap.ModelFiles(namespace)}
	for _, c := range charges {
		hex, size, _ := strings.Cut(c.Name, ".")
		b.counted["sha256:"+hex], _ = strconv.ParseInt(size, 10, 64) // see putCharged
	}
	for _, size := range b.counted {
		b.left -= size
	}
	return b, nil
}

// check returns an error unless the files fit. A file counts once, however many versions have it.
func (b *budget) check(files ...cluster.ModelFile) error {
	var needed int64
	seen := map[string]bool{}
	for _, f := range files {
		if !seen[f.Digest] {
			needed += max(0, f.Size-b.counted[f.Digest])
		}
		seen[f.Digest] = true
	}
	if needed > b.left {
		return b.exceeded()
	}
	return nil
}

func (b *budget) exceeded() error {
	return cluster.Errorf(cluster.CodeTooLarge,
		"the model does not fit into namespace %q, whose models and uploads of the last %.0f hours leave %d bytes of "+
			"%d GiB: push a smaller one, delete older versions, or have an operator raise its meta.%s",
		b.namespace, uploadAge.Hours(), max(0, b.left), b.limit>>30, cluster.MetaMaxModelGB)
}

// putWithin is like putCharged, but stops reading at the end of the budget.
func (r *Registry) putWithin(ctx context.Context, b *budget, body io.Reader, limit int64) (blob.Digest, int64, error) {
	digest, size, err := r.putCharged(ctx, b, body, max(0, min(limit, b.left)))
	if cluster.CodeOf(err) == cluster.CodeTooLarge && b.left < limit {
		err = b.exceeded()
	}
	return digest, size, err
}

// putCharged is like put, and charges the file to a budget.
func (r *Registry) putCharged(ctx context.Context, b *budget, body io.Reader, limit int64) (blob.Digest, int64, error) {
	digest, size, err := r.putHeld(ctx, body, limit)
	if err != nil {
		return digest, 0, r.storeError(err)
	}
	if b.limit == 0 {
		return digest, size, nil
	}

	lasting, cancel := context.WithTimeout(context.WithoutCancel(ctx), deleteTimeout) // leaving avoids no charge
	defer cancel()
	charge := fmt.Sprintf("%s%s/%s.%d", chargesDir, b.namespace, digest.Hex(), size)
	if err := r.cfg.Receipts.Put(lasting, charge, nil); err != nil {
		r.release(digest)
		return digest, 0, r.storeError(err)
	}
	b.left -= size - b.counted[digest.String()]
	b.counted[digest.String()] = size
	return digest, size, nil
}
