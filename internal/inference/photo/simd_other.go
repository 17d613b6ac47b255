//go:build !cgo || !amd64

package photo

var useSIMD = false //nolint:unused // tests set it

func (p *pass) horizontalSIMD(_, _ []byte, _ int) int { return 0 }

func verticalSIMD(_, _ []byte, _ int, _ []int32) int { return 0 }

func (r *resampler) interpolateSIMD(_, _, _ []byte, _ neighbors) int { return 0 }

func (e *encoder) writeSIMD(_, _ []byte) int { return 0 }
