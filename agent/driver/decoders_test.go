package driver

import "testing"

func TestGPUDecoders(t *testing.T) {
	for name, tc := range map[string]struct{ gpus, planned, hostCPUs, mib, want int }{
		"default memory": {1, 4, 64, 3328, 16},
		"small host":     {1, 4, 8, 3328, 8},
		"less memory":    {1, 4, 64, 2560, 8},
		"little memory":  {1, 4, 64, 1024, 4},
		"no limit":       {2, 4, 64, 0, 32},
		"more CPU":       {1, 24, 64, 3328, 24},
	} {
		if got := gpuDecoders(tc.gpus, tc.planned, tc.hostCPUs, int64(tc.mib)<<20); got != tc.want {
			t.Errorf("%s: got %d decoders, want %d", name, got, tc.want)
		}
	}
}
