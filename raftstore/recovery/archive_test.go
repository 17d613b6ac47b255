package recovery

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/rxvision/rxvision/internal/blob"
)

// archiveTest runs archivers on one bucket in virtual time, which starts on 2000-01-01 at midnight.
type archiveTest struct {
	*testing.T
	bucket *blob.Objects
	saves  atomic.Int64
	broken atomic.Bool // archives fail while they are read
}

func runArchiveTest(t *testing.T, test func(*archiveTest)) {
	synctest.Test(t, func(t *testing.T) {
		bucket, err := blob.OpenObjects(t.Context(), "mem://", nil)
		if err != nil {
			t.Fatal(err)
		}
		test(&archiveTest{T: t, bucket: bucket})
	})
}

// server starts an archiver and returns it with the channel that sets its leadership.
func (x *archiveTest) server(schedule ArchiveSchedule) (*Archiver, chan<- bool) {
	a := NewArchiver(ArchiveConfig{
		ArchiveSchedule: schedule, Bucket: x.bucket, Region: "eu",
		Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry(),
		Save: func(context.Context) (io.ReadCloser, error) {
			x.saves.Add(1)
			if x.broken.Load() {
				return io.NopCloser(iotest.ErrReader(errors.New("broken"))), nil
			}
			return io.NopCloser(strings.NewReader("state")), nil
		},
	})
	leader := make(chan bool)
	go func() {
		if err := a.Run(x.Context(), leader); err != nil {
			x.Error(err)
		}
	}()
	x.Cleanup(func() { close(leader) })
	return a, leader
}

// after waits and then checks the bucket. An archive of the first day is written as its hour.
func (x *archiveTest) after(d time.Duration, want string) {
	x.Helper()
	time.Sleep(d)
	synctest.Wait()
	objects, err := x.bucket.List(x.Context(), "")
	var names []string
	for _, o := range objects {
		hour, ok := strings.CutPrefix(o.Name, "rxvision-eu-20000101T")
		if ok {
			hour = strings.TrimSuffix(hour, "0000Z.snap")
		}
		names = append(names, hour)
	}
	if got := strings.Join(names, " "); err != nil || got != want {
		x.Fatalf("at %s the bucket has %q, error %v; want %q", time.Now().UTC(), got, err, want)
	}
}

func (x *archiveTest) metric(m prometheus.Metric) int64 {
	var value dto.Metric
	if err := m.Write(&value); err != nil {
		x.Fatal(err)
	}
	return int64(value.GetGauge().GetValue() + value.GetCounter().GetValue())
}

func TestArchivesAcrossLeaderChanges(t *testing.T) {
	runArchiveTest(t, func(x *archiveTest) {
		hourly := ArchiveSchedule{Interval: time.Hour}
		_, first := x.server(hourly)
		successor, second := x.server(hourly)
		first <- false
		x.after(10*time.Minute, "")
		first <- true
		written := time.Now().Unix()
		x.after(10*time.Minute, "00")
		first <- false
		second <- true
		x.after(time.Minute, "00")
		if got := x.metric(successor.lastSuccess); got != written {
			x.Errorf("the new leader reports the last success at %d, want %d", got, written)
		}
		second <- true // lost and regained
		x.after(39*time.Minute, "00 01")
		second <- false
		x.after(150*time.Minute, "00 01")
		first <- true
		x.after(0, "00 01 03")
		if n := x.saves.Load(); n != 3 {
			x.Errorf("saved the state %d times, want 3", n)
		}
	})
}

func TestArchiveRetention(t *testing.T) {
	for want, schedule := range map[string]ArchiveSchedule{
		"00 01 02 03 04": {},
		"01 02 03 04":    {RetainCount: 4, RetainAge: 24 * time.Hour},
		"02 03 04":       {RetainCount: 4, RetainAge: 150 * time.Minute},
		"03 04":          {RetainCount: 2},
		"04":             {RetainAge: time.Second}, // the newest is always kept
	} {
		runArchiveTest(t, func(x *archiveTest) {
			schedule.Interval = time.Hour
			_, leader := x.server(schedule)
			leader <- true
			x.after(270*time.Minute, want)
			leader <- true
			x.after(0, want)
		})
	}
}

func TestArchivesSpareOtherObjects(t *testing.T) {
	runArchiveTest(t, func(x *archiveTest) {
		others := []string{
			"19990101T000000Z.snap",
			"rxvision-eu-19990101T000000Z.snap.keep",
			"rxvision-eu-19990102T000000Z.snap/file",
			"rxvision-eu-20300101T000000Z.snap", // from a leader whose clock was wrong
			"rxvision-eu-west-19990101T000000Z.snap",
		}
		for _, key := range append(others, "rxvision-eu-19990101T000000Z.snap") {
			if err := x.bucket.Put(x.Context(), key, nil); err != nil {
				x.Fatal(err)
			}
		}
		_, leader := x.server(ArchiveSchedule{Interval: time.Hour, RetainCount: 1})
		leader <- true
		x.after(time.Hour, "19990101T000000Z.snap rxvision-eu-19990101T000000Z.snap.keep "+
			"rxvision-eu-19990102T000000Z.snap 01 "+strings.Join(others[3:], " "))
	})
}

func TestArchiveFailures(t *testing.T) {
	runArchiveTest(t, func(x *archiveTest) {
		a, leader := x.server(ArchiveSchedule{Interval: time.Hour, RetainAge: 90 * time.Minute})
		leader <- true
		x.after(time.Hour, "00 01")
		written := time.Now().Unix()
		x.broken.Store(true)
		x.after(3*time.Hour, "00 01") // too old, but there is no newer one
		if x.metric(a.failures) < 2 || x.metric(a.lastSuccess) != written {
			x.Errorf("got %d failures and the last success at %d, want several and %d",
				x.metric(a.failures), x.metric(a.lastSuccess), written)
		}
		x.broken.Store(false)
		x.after(archiveRetryDelay, "04")
		if got := x.metric(a.lastSuccess); got != time.Now().Unix() {
			x.Errorf("got the last success at %d, want now", got)
		}
	})
}

func TestArchivesOfOlderStateDisplaceNone(t *testing.T) {
	runArchiveTest(t, func(x *archiveTest) {
		a, leader := x.server(ArchiveSchedule{Interval: time.Hour, RetainCount: 1})
		a.cfg.MayDelete = func(context.Context) bool { return false }
		leader <- true
		x.after(150*time.Minute, "00 01 02")
	})
}
