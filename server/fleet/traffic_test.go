package fleet

import (
	"fmt"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

func TestTrafficLeavesOutLateReportsOfDeletedModel(t *testing.T) {
	s := &Server{samples: newWindow()}
	start := time.Now().Truncate(sampleStep)
	created := start.Add(sampleStep - time.Second)
	for _, r := range []struct {
		after time.Duration // since the creation
		rate  float64
	}{{-time.Second, 100}, {2 * time.Second, 100}, {7 * time.Second, 3}} {
		samples := []*pb.Sample{{Of: "signs", Metric: pb.MetricRequests, Value: r.rate}}
		if err := s.samples.add(samples, "gateway/a", false, created.Add(r.after)); err != nil {
			t.Fatal(err)
		}
	}
	models := []*cluster.Model{{Name: "signs", CreateTime: created.UnixNano()}}
	if got, want := fmt.Sprint(s.Traffic(models, pb.MetricRequests, start, 3)), "[NaN NaN 3]"; got != want {
		t.Errorf("got %s requests per second, want %s", got, want)
	}
}
