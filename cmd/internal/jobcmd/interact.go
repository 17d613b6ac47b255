package jobcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	startPoll   = 250 * time.Millisecond // between two looks for a running task
	stopTimeout = 10 * time.Second
)

// Interact is like Wait for a job whose command waits for a user; see shell.VerbRun. It never detaches: if it fails or
// is interrupted, it stops the job. If this process is killed, the task notices that itself.
func (w *Waiter) Interact(cmd *cobra.Command, api *client.Client, id string, user *attach.User) error {
	ctx, fail := context.WithCancelCause(cmd.Context())
	defer fail(nil)
	p := &attach.Printer{Out: user.Notices(), Err: user.Notices(), Format: attach.Plain}
	job, err := api.FindJob(ctx, id)
	if err != nil {
		return abandon(ctx, api, id, p, err)
	}
	defer forwardPorts(ctx, api, id, taskSelector{}, w.Ports, p)()

	var (
		wg   sync.WaitGroup
		code *int
	)
	ended := make(chan struct{})
	wg.Go(func() {
		var err error
		if code, err = attachToAttempts(ctx, api, id, user, ended); err != nil {
			fail(err)
		}
	})
	o := printing(p)
	o.Output = nil // the user gets it directly
	result, err := api.Follow(ctx, job, o)
	if err != nil {
		fail(err)
	}
	close(ended)
	wg.Wait()
	if err != nil {
		return abandon(ctx, api, id, p, context.Cause(ctx))
	}

	if !user.HasAttached() { // the logs have the reason, as after a failed installation
		logs := client.FollowOptions{Output: p.Output, Last: earlierOutput}
		_, _ = api.Follow(cmd.Context(), job, logs) // the result is known
	}
	if err := w.printEnd(cmd.Context(), cmd, api, job, result); err != nil {
		return err
	}
	if code == nil {
		return cmp.Or(resultCode(result), errors.New("the run has ended without its command's exit code"))
	}
	return cmp.Or(resultCode(result), exitCode(*code))
}

// abandon stops an interactive job, and returns the command's error for the cause.
func abandon(ctx context.Context, api *client.Client, id string, p *attach.Printer, cause error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout)
	defer cancel()
	if _, err := api.StopJob(ctx, id, false); err != nil {
		p.Notice("%s cannot be stopped from here, and will end by itself: %v", id, err)
	} else {
		p.Notice("stopped %s", id)
	}
	return SignalCode(cause)
}

// attachToAttempts connects a user to each allocation of a job in turn, until ended is closed. It returns the exit code
// of the last one's command, if that is known.
func attachToAttempts(
	ctx context.Context, api *client.Client, id string, user *attach.User, ended <-chan struct{},
) (code *int, _ error) {
	var previous string
	for ok := true; ok; ok = sleep.For(ctx, startPoll) {
		select {
		case <-ended:
			return code, nil
		default:
		}
		alloc, task, err := taskSelector{}.find(ctx, api, id)
		if err != nil || alloc == previous { // Follow reports a lasting error
			continue
		}
		previous = alloc

		code, err = user.Attach(ctx, func(ctx context.Context, cmd client.Command) (int, error) {
			return api.Exec(ctx, alloc, task, cmd)
		})
		if err != nil {
			return nil, fmt.Errorf("the connection to %s has ended: %w", cluster.Printable(id), err)
		}
	}
	return code, nil
}
