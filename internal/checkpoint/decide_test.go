package checkpoint

import (
	"testing"
	"time"
)

func TestDecide(t *testing.T) {
	for _, c := range []struct {
		name string
		seen observation
		debt debt
		want action
	}{
		{"no change", observation{sinceUpload: time.Hour}, owesNothing, wait},
		{"a recent write", observation{newSaves: true}, owesConfirmation, wait},
		{"an old write", observation{newSaves: true, paused: true}, owesSave, store},
		{"a small file that never rests", observation{newSaves: true, unsavedFor: time.Minute}, owesNothing, store},
		{"a long save", observation{newSaves: true, unsavedFor: time.Minute, slowWrite: true}, owesPart, wait},
		{"restless files in a gang", observation{newSaves: true, onlyRestless: true}, owesConfirmation, confirm},
		{"a fresh log", observation{newFiles: true, sinceUpload: time.Second}, owesNothing, wait},
		{"an old log", observation{newFiles: true, sinceUpload: time.Minute}, owesNothing, store},
		{"an old log before the rank's share", observation{newFiles: true, sinceUpload: time.Minute}, owesSave, wait},
		{"a rank that never saves", observation{}, owesPart, store},
	} {
		t.Run(c.name, func(t *testing.T) {
			if got := decide(c.seen.phase(time.Second), c.debt); got != c.want {
				t.Errorf("got action %d, want %d", got, c.want)
			}
		})
	}
}
