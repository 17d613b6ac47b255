package recovery

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
)

const epochsDir = "epochs"

// An Epoch is a cluster's claim to act for the region. Epochs are numbered without gaps and each can be created only
// once, so exactly one writer gets the next.
type Epoch struct {
	Number  uint64
	Cluster string // cluster.ClusterMeta.ClusterID
	Site    string
	Server  string        // name of the server that made the claim
	Lease   time.Duration // 0 means manual fencing
	Time    time.Time     // of the claim, by that server's clock

	// A promotion also records what is needed to resume it.
	Claimant   string `json:",omitempty"` // ID of the standby
	AcceptLoss bool   `json:",omitempty"`
}

// Fencing returns "strict" or "manual".
func (e Epoch) Fencing() string {
	if e.Lease > 0 {
		return "strict"
	}
	return "manual"
}

func epochName(number uint64) string { return fmt.Sprintf("%s/%09d", epochsDir, number) }

// readEpoch returns an epoch, or the zero Epoch if it does not exist.
func (b *Backup) readEpoch(ctx context.Context, number uint64) (Epoch, error) {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	var e Epoch
	err := b.GetJSON(ctx, epochName(number), &e)
	if errors.Is(err, blob.ErrNotFound) {
		return Epoch{}, nil
	}
	return e, err
}

// claim creates an epoch. If another writer was first, the error is blob.ErrExists.
func (b *Backup) claim(ctx context.Context, e *Epoch) error {
	e.Time = time.Now().UTC()
	data, err := json.Marshal(e)
	if err != nil {
		return err
	}
	return b.Create(ctx, epochName(e.Number), data)
}

// Precedes reports whether promotions lead from the cluster with the given ID to the current one.
func (b *Backup) Precedes(ctx context.Context, clusterID string, current *cluster.ClusterMeta) (bool, error) {
	for number := current.Epoch; number > 0; number-- {
		e, err := b.readEpoch(ctx, number)
		if foreign := number == current.Epoch && e.Cluster != current.ClusterID; err != nil || foreign {
			return false, err
		}
		if e.Cluster == clusterID {
			return true, nil
		}
	}
	return false, nil
}

// NewestEpoch returns the newest epoch, or the zero Epoch if there is none.
func (b *Backup) NewestEpoch(ctx context.Context) (Epoch, error) { return b.newestEpoch(ctx, 0) }

// newestEpoch is like NewestEpoch, but needs only two small reads if the epoch with the given number is the newest.
// The result was the newest at some moment during the call.
func (b *Backup) newestEpoch(ctx context.Context, known uint64) (Epoch, error) {
	if known > 0 {
		next, err := b.readEpoch(ctx, known+1)
		if err != nil {
			return Epoch{}, err
		}
		if next.Number == 0 {
			// The absence of a successor counts only if this is still the same bucket.
			if e, err := b.readEpoch(ctx, known); err != nil || e.Number > 0 {
				return e, err
			}
		}
	}
	numbers, err := b.numbers(ctx, epochsDir)
	if err != nil || len(numbers) == 0 {
		return Epoch{}, err
	}
	e, err := b.readEpoch(ctx, numbers[len(numbers)-1])
	if err == nil && e.Number == 0 {
		err = &DamageError{epochName(numbers[len(numbers)-1]), "has disappeared"}
	}
	return e, err
}

// epochsFrom returns the epochs with at least the given number, oldest first. A damaged epoch is returned with only its
// number, so it counts as one with manual fencing.
func (b *Backup) epochsFrom(ctx context.Context, first uint64) ([]Epoch, error) {
	numbers, err := b.numbers(ctx, epochsDir)
	if err != nil {
		return nil, err
	}
	var epochs []Epoch
	for _, n := range numbers {
		if n < first {
			continue
		}
		e, err := b.readEpoch(ctx, n)
		if err != nil && damageOf(err) == nil {
			return nil, err
		}
		e.Number = n
		epochs = append(epochs, e)
	}
	return epochs, nil
}
