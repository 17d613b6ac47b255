package driver

import (
	"errors"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// Task event types. The names match Nomad's.
const (
	EventReceived       = "Received"
	EventSetup          = "Task Setup"
	EventSetupFailure   = "Setup Failure"
	EventDownloading    = "Downloading Artifacts"
	EventDownloadFailed = "Failed Artifact Download"
	EventStarted        = cluster.EventStarted
	EventDriver         = "Driver"
	EventDriverFailure  = "Driver Failure"
	EventTerminated     = "Terminated"
	EventRestarting     = "Restarting"
	EventNotRestarting  = "Not Restarting"
	EventRestartSignal  = "Restart Signaled"
	EventSignaling      = "Signaling"
	EventKilling        = "Killing"
	EventKilled         = "Killed"
	EventSiblingFailed  = "Sibling Task Failed"
	EventLeaderDead     = "Leader Task Dead"
	EventMainDead       = "Main Tasks Dead"
	EventService        = "Service Registration"
	EventShutdownDelay  = cluster.EventShutdownDelay
	EventUnhealthy      = "Alloc Unhealthy"
	EventDiskExceeded   = "Disk Resources Exceeded"
	EventDevice         = "Device Unhealthy" // rxvision extension
	EventInterrupted    = "Interrupted"
	EventDisplaced      = "Displaced" // rxvision extension
	EventTemplate       = "Template"
	EventVault          = "Vault"
	EventMLflow         = "MLflow" // rxvision extension
	EventSecret         = "Secret"
	EventDisconnected   = "Disconnected"      // rxvision extension
	EventIdentity       = "Workload Identity" // rxvision extension
	EventCheckpoint     = "Checkpoint"        // rxvision extension
)

// NewEvent returns an event with the current time. The details are alternating keys and values.
func NewEvent(kind, display string, details ...string) *cluster.TaskEvent {
	e := &cluster.TaskEvent{
		Type: kind, Time: time.Now().UnixNano(), DisplayMessage: display, Details: map[string]string{},
	}
	for i := 0; i+1 < len(details); i += 2 {
		e.Details[details[i]] = details[i+1]
	}
	return e
}

// MessageEvent returns an event that carries a message.
func MessageEvent(kind, text string) *cluster.TaskEvent {
	e := NewEvent(kind, text, "message", text)
	e.Message = text
	return e
}

// FailureEvent returns an event that carries err under the given detail key.
func FailureEvent(kind, key string, err error) *cluster.TaskEvent {
	e := NewEvent(kind, err.Error(), key, err.Error())
	e.Message = err.Error()
	if step, _ := errors.AsType[SetupError](err); step.Exit.OOMKilled && !step.Exit.HostOOM {
		e.Details["oom_killed"] = "true"
	}
	return e
}
