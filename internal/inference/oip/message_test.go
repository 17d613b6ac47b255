package oip

import "testing"

func TestMergedStatisticsAreBounded(t *testing.T) {
	replica := ModelStatistics{ExecutionCount: 2000}
	for size := range replica.ExecutionCount {
		replica.Batches = append(replica.Batches, BatchStatistics{BatchSize: size + 1, ComputeInfer: Duration{Count: 1}})
	}

	var sum ModelStatistics
	sum.Add(&replica)
	sum.Add(&replica)
	if len(sum.Batches) != 1024 || sum.Batches[0].ComputeInfer.Count != 2 || sum.ExecutionCount != 4000 {
		t.Errorf("got %d batch sizes, first %+v, and %d executions", len(sum.Batches), sum.Batches[0], sum.ExecutionCount)
	}
}
