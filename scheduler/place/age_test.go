package place

import (
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

// TestRankByAge checks that the order of joining decides, and that the penalty stays bounded in a large pool.
func TestRankByAge(t *testing.T) {
	for _, nodes := range []int{3, 1000} {
		list := make([]candidate, nodes)
		for i := range list {
			n := &cluster.Node{Meta: map[string]string{MetaInstance: "i"}}
			n.CreateIndex = uint64(nodes - i)
			list[i].host = &host{node: n}
		}
		c := &candidates{demand: &demand{}, scaled: rankByAge(list)}
		newest := c.ageScore(&list[0])
		oldest := c.ageScore(&list[nodes-1])
		if want := -int32(min(nodes, maxAgePenalty)); oldest != -1 || newest != want {
			t.Errorf("%d nodes: the oldest scores %d and the newest %d, want -1 and %d", nodes, oldest, newest, want)
		}
	}
}
