package api

import (
	"strconv"
	"time"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
)

// allocStubView is the API representation of an allocStub. Filters read the allocStub itself, because they do not see
// the fields of an embedded struct.
type allocStubView struct {
	*allocStub
	AllocatedResources *allocatedView `json:",omitempty"`
	TaskStates         map[string]taskStateView
}

func showAllocStub(stub *allocStub) *allocStubView {
	return &allocStubView{stub, showAllocated(stub.AllocatedResources), showTaskStates(stub.TaskStates)}
}

type allocatedView struct {
	Tasks          map[string]allocatedTaskView
	TaskLifecycles map[string]*cluster.TaskLifecycle // has an entry for every task
	Shared         struct {
		*cluster.AllocatedSharedResources
		Networks []*networkView
	}
}

type allocatedTaskView struct {
	*cluster.AllocatedTaskResources
	Networks []*networkView
}

func showAllocated(r *cluster.AllocatedResources) *allocatedView {
	if r == nil {
		return nil
	}
	view := &allocatedView{Tasks: map[string]allocatedTaskView{}, TaskLifecycles: map[string]*cluster.TaskLifecycle{}}
	view.Shared.AllocatedSharedResources = &r.Shared
	view.Shared.Networks = showAll(r.Shared.Networks, showNetwork)
	for name, t := range r.Tasks {
		view.Tasks[name] = allocatedTaskView{t, showAll(t.Networks, showNetwork)}
		view.TaskLifecycles[name] = r.TaskLifecycles[name]
	}
	return view
}

type taskStateView struct {
	*cluster.TaskState
	Events     []*taskEventView
	Paused     string // tasks are never paused
	TaskHandle absent
}

// taskEventView repeats an event's details in the fields that Nomad had before Details. It has all of them even if they
// are empty, because Python clients validate that.
type taskEventView struct {
	*cluster.TaskEvent
	Details map[string]string // never null

	DiskLimit        int64
	DownloadError    string
	DriverError      string
	DriverMessage    string
	FailedSibling    string
	GenericSource    string
	KillError        string
	KillReason       string
	KillTimeout      time.Duration
	RestartReason    string
	SetupError       string
	StartDelay       int64
	TaskSignal       string
	TaskSignalReason string
	ValidationError  string
	VaultError       string
}

func showTaskStates(states map[string]*cluster.TaskState) map[string]taskStateView {
	if states == nil {
		return nil
	}
	out := make(map[string]taskStateView, len(states))
	for name, s := range states {
		if s != nil {
			out[name] = taskStateView{TaskState: s, Events: showAll(s.Events, showTaskEvent)}
		}
	}
	return out
}

func showTaskEvent(e *cluster.TaskEvent) *taskEventView {
	if e == nil {
		return nil
	}
	view := &taskEventView{TaskEvent: e, Details: e.Details}
	if e.Details == nil {
		view.Details = map[string]string{}
	}
	if e.Type == api.TaskDriverMessage {
		view.DriverMessage = e.Message
	}
	for key, value := range e.Details {
		switch key {
		case "download_error":
			view.DownloadError = value
		case "driver_error":
			view.DriverError = value
		case "failed_sibling":
			view.FailedSibling = value
		case "kill_error":
			view.KillError = value
		case "kill_reason":
			view.KillReason = value
		case "kill_timeout":
			view.KillTimeout, _ = time.ParseDuration(value) // 0 if malformed
		case "restart_reason":
			view.RestartReason = value
		case "setup_error":
			view.SetupError = value
		case "start_delay":
			view.StartDelay, _ = strconv.ParseInt(value, 10, 64) // 0 if malformed
		}
	}
	return view
}
