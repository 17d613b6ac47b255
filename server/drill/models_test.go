package drill

import (
	"fmt"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestFoldersAreNotLoaded(t *testing.T) {
	s := state.NewState()
	for i, platform := range []string{"onnxruntime_onnx", cluster.PlatformFiles} {
		_, err := s.Apply(uint64(i+1), state.EncodeCommand(&state.CreateModelVersion{
			Stamp:   state.Stamp{RequestID: fmt.Sprint(i), Rules: state.CurrentRules},
			Version: &cluster.ModelVersion{Model: "m", Digest: blob.Sum([]byte(platform)).String(), Platform: platform},
		}))
		rxtest.Must(t, err)
	}
	if s.Snapshot().ModelVersion(nil, "m", 2) == nil {
		t.Fatal("the folder was not recorded")
	}
	if got := sampleModels(s.Snapshot(), 5); len(got) != 1 || got[0].Version != 1 {
		t.Errorf("got %v, want only version 1", got)
	}
}
