package checkpoints_test

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob/linktest"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/checkpoints"
	"github.com/rxvision/rxvision/server/checkpoints/checkpointtest"
)

const linkedPack = upload + "-0"

// linkedRegion returns a region that signs links and has a limit of 1 GiB, and a rank that may write.
func linkedRegion(t *testing.T) (*checkpointtest.Region, *checkpointtest.Rank) {
	r := checkpointtest.New(t, 1)
	links, _ := linktest.New(t, "")
	r.Service = checkpoints.New(checkpoints.Config{
		Store: r, Objects: r.Objects, Links: links, Logger: slog.Default(), Registerer: prometheus.NewRegistry(),
	})
	r.MustApply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{
		{Name: "default", Meta: map[string]string{cluster.MetaMaxCheckpointGB: "1"}},
	}})
	r.Submit(func(g *cluster.TaskGroup) { g.EphemeralDisk = &cluster.EphemeralDisk{SizeMB: 100} })
	rank := r.Place()[0]
	rank.Start()
	return r, rank
}

func offer(name string, size int64) *pb.CheckpointRequest {
	return &pb.CheckpointRequest{Offer: &pb.PackOffer{Name: name, Size: size}}
}

func TestWhoGetsLinks(t *testing.T) {
	r, rank := linkedRegion(t)
	allowed := []*pb.CheckpointRequest{offer(linkedPack, 1), {Get: linkedPack, Direct: true}}
	for _, req := range allowed {
		_, link, err := rank.Serve(t.Context(), req)
		if link == nil || !strings.HasSuffix(link.URL, r.Set().Key.Dir()+"/"+linkedPack) {
			t.Errorf("%v: got %v (error %v), want a link into the set", req, link, err)
		}
	}

	wantNone := func(requests ...*pb.CheckpointRequest) {
		t.Helper()
		for _, req := range requests {
			if _, link, _ := rank.Serve(t.Context(), req); link != nil {
				t.Errorf("%v: got a link", req)
			}
		}
	}
	wantNone(offer(upload, 1), offer("../"+linkedPack, 1), offer(upload+"-9999999", 1))
	wantNone(offer(linkedPack, 0), offer(linkedPack, -1), offer(linkedPack, tree.PackBytes+1))
	wantNone(&pb.CheckpointRequest{Get: linkedPack}, &pb.CheckpointRequest{Get: "a/" + linkedPack, Direct: true})
	wantNone(&pb.CheckpointRequest{Input: "job/other", Get: linkedPack, Direct: true})
	r.Place()[0].Start() // replaces the rank
	wantNone(allowed...)
}

func TestLinksAreCharged(t *testing.T) {
	const size = 1 << 20
	r, rank := linkedRegion(t)
	_, _, err := rank.Serve(t.Context(), offer(linkedPack, size))
	rxtest.Must(t, err)
	if got, err := r.Service.Excess(t.Context(), "default"); got != size {
		t.Fatalf("before the pack arrives, a recount finds %d bytes (error %v), want %d", got, err, size)
	}

	rxtest.Must(t, r.Service.Charge(t.Context(), r.Set().Key, 1<<30-size))
	_, _, err = rank.Serve(t.Context(), offer(upload+"-1", 1))
	wantText(t, err, "have reached its limit")
	rxtest.Must(t, rank.Put(t.Context(), linkedPack, make([]byte, size))) // the fallback is paid for
}

func TestLatePackIsSwept(t *testing.T) {
	r, rank := linkedRegion(t)
	rank.End()
	dir := r.Set().Key.Dir()
	rxtest.Must(t, r.Objects.Put(t.Context(), dir+"/foreign", nil)) // makes the directory exist
	rxtest.Must(t, r.Service.Collect(t.Context(), time.Now()))

	rxtest.Must(t, r.Objects.Put(t.Context(), dir+"/"+linkedPack, nil))
	for _, later := range []time.Duration{5 * time.Minute, 20 * time.Minute} {
		rxtest.Must(t, r.Service.Collect(t.Context(), time.Now().Add(later)))
	}
	if _, err := r.Objects.Get(t.Context(), dir+"/"+linkedPack); err == nil {
		t.Error("the pack is still stored")
	}
}
