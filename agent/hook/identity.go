package hook

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// Bounds on the pause between attempts to get a token.
	minTokenRetry = 100 * time.Millisecond
	maxTokenRetry = 5 * time.Second
	// tokenPatience is how long attempts may fail before the task gets an event. It hides brief reconnects.
	tokenPatience = time.Second
)

var errLoginsEnded = errors.New("the allocation is stopping, so its tasks get no new Vault token or named identity: " +
	"pass what a poststop task needs in a variable, or in the allocation's directory")

// identityHook passes workload identity tokens to a task and renews them. It ignores identities that the task neither
// receives nor reacts to, so most tasks start without a request to the servers.
type identityHook struct {
	base
	state struct {
		Delivered map[string]string // fingerprint of the task's token, by identity
		Owner     driver.Owner
	}
}

func newIdentity(b base) Hook {
	h := &identityHook{base: b}
	h.load(&h.state)
	return h
}

// fingerprint identifies a secret without revealing it.
func fingerprint(secret string) string { return fmt.Sprintf("%.16x", sha256.Sum256([]byte(secret))) }

// identities returns the identities that affect the task.
func (h *identityHook) identities() (used []*cluster.WorkloadIdentity) {
	for _, w := range h.task.Spec().Task.DeclaredIdentities() {
		reacts := w.ChangeMode == cluster.ChangeRestart || w.ChangeMode == cluster.ChangeSignal
		if w.Env || w.File || reacts {
			used = append(used, w)
		}
	}
	return used
}

func (h *identityHook) token(ctx context.Context, w *cluster.WorkloadIdentity) (*token, error) {
	spec := h.task.Spec()
	return h.node.Tokens.get(ctx, &pb.SignIdentityRequest{AllocId: spec.Alloc.ID, Task: spec.Task.Name, Name: w.Name})
}

func (h *identityHook) report(w *cluster.WorkloadIdentity, format string, args ...any) {
	h.task.Emit(driver.MessageEvent(driver.EventIdentity,
		fmt.Sprintf("identity %q: ", w.Name)+fmt.Sprintf(format, args...)))
}

func (h *identityHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	logsIn := c.Task.Vault != nil || len(c.Task.Identities) > 0
	if logsIn && h.task.Spec().loginsEnded() {
		return errLoginsEnded
	}

	used := h.identities()
	if len(used) == 0 {
		return nil
	}
	if h.state.Delivered != nil { // restarting a task is the remedy for a removed key
		h.node.Tokens.recheckKeys()
	}
	h.state.Delivered = map[string]string{}
	h.state.Owner = c.Owner
	for _, w := range used {
		t, err := h.await(ctx, w)
		if err == nil {
			err = h.deliver(w, t)
		}
		if err != nil {
			return fmt.Errorf("identity %q: %w", w.Name, err)
		}
		if w.Env {
			c.Env.AddSecrets(map[string]string{w.EnvName(): t.JWT})
		}
	}
	h.save(h.state)
	return nil
}

// await returns a valid token. It retries until ctx is done, and reports each new reason for waiting.
func (h *identityHook) await(ctx context.Context, w *cluster.WorkloadIdentity) (*token, error) {
	start := time.Now()
	reported := ""
	for pauses := sleep.Backoff(minTokenRetry, maxTokenRetry); ; {
		t, err := h.token(ctx, w)
		if t != nil {
			return t, nil
		}
		if ctx.Err() == nil && time.Since(start) > tokenPatience && err.Error() != reported {
			reported = err.Error()
			h.report(w, "waiting for a token, and retrying until the task is stopped: %v", err)
		}
		if !sleep.For(ctx, pauses.Next()) {
			return nil, fmt.Errorf("stopped while waiting for a token: %w", err)
		}
	}
}

// deliver writes a token's file, if the identity has one, and records the token as delivered.
func (h *identityHook) deliver(w *cluster.WorkloadIdentity, t *token) error {
	if w.File {
		mode := privateMode(h.task.Spec().Sandbox())
		if err := writeFile(h.task.Dir(), w.Path(), []byte(t.JWT), mode, h.state.Owner); err != nil {
			return err
		}
	}
	h.state.Delivered[w.Name] = fingerprint(t.JWT)
	return nil
}

func (h *identityHook) WhileRunning(ctx context.Context, run driver.Handle) {
	if h.state.Delivered == nil {
		return
	}
	problems := map[string]*renewalProblem{}
	for {
		pause := keyCheckInterval
		for _, w := range h.identities() {
			if w.Name != "default" && h.task.Spec().loginsEnded() {
				continue
			}
			t, err := h.renew(ctx, run, w)
			if ctx.Err() != nil {
				return
			}
			if err == nil {
				if p := problems[w.Name]; p != nil && p.reported != "" {
					h.report(w, "the token was renewed")
				}
				delete(problems, w.Name)
				if !t.Renew.IsZero() {
					pause = min(pause, time.Until(t.Renew))
				}
				continue
			}
			if problems[w.Name] == nil {
				problems[w.Name] = &renewalProblem{since: time.Now()}
			}
			p := problems[w.Name]
			if text := p.describe(t); text != "" {
				h.report(w, "%s; the task keeps running, and renewal is retried until it succeeds: %v", text, err)
			}
			pause = min(pause, time.Since(p.since)/2, maxTokenRetry)
		}
		if !sleep.For(ctx, max(pause, minTokenRetry)) {
			return
		}
	}
}

// renew delivers the current token if the task has an older one, and then applies the identity's change mode. Its
// results are those of Tokens.get.
func (h *identityHook) renew(ctx context.Context, run driver.Handle, w *cluster.WorkloadIdentity) (*token, error) {
	t, err := h.token(ctx, w)
	if t == nil || h.state.Delivered[w.Name] == fingerprint(t.JWT) {
		return t, err
	}
	if err := h.deliver(w, t); err != nil {
		return t, err
	}
	reason := fmt.Sprintf("Identity[%s]: new Identity token acquired", w.Name)
	h.applyChange(ctx, run, change{Reason: reason, Mode: w.ChangeMode, Signal: w.ChangeSignal})
	h.save(h.state)
	return t, err
}

// A renewalProblem is a series of failed renewals.
type renewalProblem struct {
	since    time.Time
	reported string
}

// describe returns the state of the old token, which is nil if it is invalid. It returns "" if there is nothing new to
// report.
func (p *renewalProblem) describe(old *token) string {
	text := "the token has expired or its key was removed"
	if old != nil {
		text = "cannot renew the token"
	}
	if text == p.reported || time.Since(p.since) < tokenPatience {
		return ""
	}
	p.reported = text
	return text
}
