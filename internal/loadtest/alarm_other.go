//go:build !linux

package loadtest

import "time"

// alarm has only the precision of Go's timers here.
type alarm struct{}

func newAlarm() (*alarm, error) { return new(alarm), nil }

func (*alarm) sleep(d time.Duration) error {
	time.Sleep(d)
	return nil
}

func (*alarm) Close() error { return nil }
