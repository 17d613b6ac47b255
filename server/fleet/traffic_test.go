package fleet

import (
	"fmt"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

func TestTrafficOfNewModel(t *testing.T) {
	type report struct {
		after time.Duration // since the model's creation
		rate  float64
	}
	start := time.Now().Truncate(sampleStep)
	created := start.Add(sampleStep - time.Second)
	for _, tc := range []struct {
		name    string
		reports []report
		want    string
	}{
		{"new name", []report{{time.Second / 2, 1}, {2 * time.Second, 2}, {7 * time.Second, 3}}, "[1 2 3]"},
		{"reused name", []report{{-time.Second, 100}, {2 * time.Second, 100}, {7 * time.Second, 3}}, "[NaN NaN 3]"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := &Server{samples: newWindow()}
			for _, r := range tc.reports {
				samples := []*pb.Sample{{Of: "signs", Metric: pb.MetricRequests, Value: r.rate}}
				if err := s.samples.add(samples, "gateway/a", false, created.Add(r.after)); err != nil {
					t.Fatal(err)
				}
			}
			models := []*cluster.Model{{Name: "signs", CreateTime: created.UnixNano()}}
			if got := fmt.Sprint(s.Traffic(models, pb.MetricRequests, start, 3)); got != tc.want {
				t.Errorf("got %s requests per second, want %s", got, tc.want)
			}
		})
	}
}
