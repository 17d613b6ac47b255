package checkpoint

import (
	"fmt"
	"time"
)

// This file decides when to save. Its functions read neither files nor clocks.

// These times are multiples of Config.Settle.
const (
	restlessAfter  = 10 // until small files that keep changing no longer delay a state
	rereadInterval = 20 // between two checks whether the servers were restored
	logInterval    = 60 // between states in which only logs have grown
	lagPatience    = 60 // until a rank that took part in the previous save is taken to skip this one
)

// An observation compares the directory of a running task with its latest upload.
type observation struct {
	newSaves bool // files other than logs differ
	newFiles bool // any file differs

	paused    bool // only logs have changed for Config.Settle, or the task has announced its last write
	slowWrite bool // a large file is being written
	// onlyRestless is set if the latest upload did not wait for small files, and only such files have changed since.
	onlyRestless bool

	unsavedFor  time.Duration // since newSaves became true
	sinceUpload time.Duration
}

// A phase is the condition of one rank's directory.
type phase int

const (
	upToDate phase = iota // the latest upload stands for it
	logsDue               // only logs have grown, for long enough to be worth a state
	saving                // the task may be in the middle of a save
	saved                 // it holds a finished save that is not uploaded
)

func (o observation) phase(settle time.Duration) phase {
	if !o.newSaves {
		if o.newFiles && o.sinceUpload >= logInterval*settle {
			return logsDue
		}
		return upToDate
	}

	neverRests := !o.slowWrite && o.unsavedFor >= restlessAfter*settle
	switch {
	case o.paused, neverRests:
		return saved
	case o.onlyRestless: // such files must not keep a gang from agreeing on a state
		return upToDate
	}
	return saving
}

// A debt is what the other ranks need from this one before their uploads can become a state.
type debt int

const (
	owesNothing      debt = iota
	owesSave              // its share of their save, which the task has yet to write
	owesPart              // any upload, because it has made none
	owesConfirmation      // that its latest upload is still current
)

// An action is the result of one look at the directory.
type action int

const (
	wait action = iota
	store
	confirm
)

// decide returns the next action of a rank.
func decide(p phase, d debt) action {
	switch {
	case p == saved:
		return store
	case p == saving, d == owesSave:
		return wait
	case p == logsDue, d == owesPart:
		return store
	case d == owesConfirmation:
		return confirm
	}
	return wait
}

// An ending describes the directory of a task that has exited.
type ending struct {
	outcome    Outcome
	newSaves   bool   // the task has changed files other than logs since the latest upload
	rebooted   bool   // such changes may not have reached the disk
	unfinished string // path of a half-written checkpoint, or ""
	paused     bool   // as in an observation, at the time of the exit
}

// doubt returns why no run may resume from the last files, or "".
func (e ending) doubt() string {
	switch {
	case e.rebooted:
		return "the node went down before they were stored"
	case !e.newSaves, e.outcome == Succeeded:
		return ""
	case e.unfinished != "":
		return fmt.Sprintf("%.200q is half written", e.unfinished)
	case e.outcome == Failed && !e.paused:
		return "the task ended right after a write"
	}
	return ""
}
