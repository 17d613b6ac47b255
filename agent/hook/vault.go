package hook

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/source"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/vault"
)

const vaultTokenFile = "secrets/vault_token"

// vaultHook logs the task in to Vault, keeps its token valid and revokes the token when the task has finished. The
// token outlives restarts of the task and of the agent.
type vaultHook struct {
	base
	block  *cluster.Vault // nil if the task does not use Vault
	client *vault.Client
	events notifier // used by the keeper, or by BeforeStart while no keeper runs

	stopKeeper func()        // nil if no keeper runs
	replaced   chan struct{} // signals a new token; capacity 1

	mu    sync.Mutex
	state vaultState
}

type vaultState struct {
	Token    vault.Token
	Previous vault.Token // the token before the last login, which the task may still be using
	// Delivered is the token that the running task knows about.
	Delivered string
	Owner     driver.Owner
	FileMode  fs.FileMode
}

func newVault(b base) Hook {
	h := &vaultHook{
		base: b, block: b.task.Spec().Task.Vault, replaced: make(chan struct{}, 1),
		events: notifier{task: b.task, kind: driver.EventVault, block: "vault"},
	}
	if h.block != nil {
		h.client = b.node.Sources.Vault
		h.loadPrivate(&h.state)
	}
	return h
}

func (h *vaultHook) token() vault.Token {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.state.Token
}

// update changes the state and stores it.
func (h *vaultHook) update(change func(*vaultState)) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	change(&h.state)
	return h.savePrivate(h.state)
}

func (h *vaultHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	if h.block == nil {
		return nil
	}
	if h.client == nil {
		return errors.New("vault: this node has no Vault address: start its agent with --vault-addr")
	}
	h.stop()
	if err := h.awaitToken(ctx); err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", fmt.Errorf("vault: %w", err))
	}
	token := h.token()
	err := h.update(func(s *vaultState) {
		s.Delivered = token.Value
		s.Owner = c.Owner
		s.FileMode = privateMode(c.Sandbox)
	})
	if err == nil {
		err = h.writeToken(token)
	}
	if err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", fmt.Errorf("vault: %w", err))
	}
	if h.block.Env {
		c.Env.AddSecrets(map[string]string{"VAULT_TOKEN": token.Value})
	}
	if h.block.Env && token.Namespace != "" {
		c.Env.Add(map[string]string{"VAULT_NAMESPACE": token.Namespace})
	}
	h.start()
	return nil
}

// awaitToken waits until the task has a token that has not expired. It fails if Vault rejects the login.
func (h *vaultHook) awaitToken(ctx context.Context) error {
	if t := h.token(); t.Value != "" && !t.Lease.Expired() {
		return nil
	}
	for pauses := source.Backoff(); ; {
		err := h.login(ctx)
		switch {
		case err == nil:
			h.events.last = ""
			return nil
		case ctx.Err() != nil, errors.As(err, new(loginRejected)):
			return err
		}
		h.events.problem("%v. The task waits, and the agent keeps trying", err)
		if !sleep.For(ctx, pauses.Next()) {
			return ctx.Err()
		}
	}
}

// loginRejected is a failed login that needs a change in Vault or in the job.
type loginRejected struct{ error }

// login replaces the task's token.
func (h *vaultHook) login(ctx context.Context) error {
	spec := h.task.Spec()
	if spec.loginsEnded() {
		return loginRejected{errLoginsEnded}
	}
	target := h.client.LoginTarget(h.block.Role)
	jwt, err := h.node.IdentityToken(ctx, spec.Alloc.ID, spec.Task.Name, "vault_"+h.block.Cluster)
	if err != nil {
		return fmt.Errorf("cannot get the workload identity for the login: %w", err)
	}
	token, err := h.client.Login(ctx, h.block.Namespace, h.block.Role, jwt)
	if vault.Rejected(err) {
		return loginRejected{fmt.Errorf("cannot log in at %s: %w. Check the auth method's jwks_url and the role's "+
			"bound_audiences and bound_claims", target, err)}
	}
	if err != nil {
		return fmt.Errorf("cannot log in at %s: %w", target, err)
	}
	for _, policy := range h.block.Policies {
		if !slices.Contains(token.Policies, policy) {
			_ = h.client.Revoke(token) // the client retries, and no task has seen the token
			return loginRejected{fmt.Errorf("the login at %s does not grant policy %q: add it to the role's "+
				"token_policies, or remove it from the vault block", target, policy)}
		}
	}
	err = h.update(func(s *vaultState) {
		s.Previous = s.Token
		s.Token = token
	})
	if err != nil { // a running task needs the token even if the disk is full
		h.log.Warn("the task's Vault token will be replaced if the agent restarts", "error", err)
	}
	return nil
}

func (h *vaultHook) writeToken(t vault.Token) error {
	if h.block.DisableFile {
		return nil
	}
	h.mu.Lock()
	state := h.state
	h.mu.Unlock()
	return writeFile(h.task.Dir(), vaultTokenFile, []byte(t.Value), state.FileMode, state.Owner)
}

// start passes the token to the task's sources and starts the keeper, unless it is running.
func (h *vaultHook) start() {
	if h.stopKeeper != nil {
		return
	}
	h.shareToken()
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	if !h.block.AllowTokenExpiration {
		wg.Go(func() { h.keep(ctx) })
	}
	h.stopKeeper = func() {
		cancel()
		wg.Wait()
	}
}

func (h *vaultHook) stop() {
	if h.stopKeeper != nil {
		h.stopKeeper()
		h.stopKeeper = nil
	}
}

func (h *vaultHook) shareToken() {
	if err := h.sources.SetVaultToken(h.token()); err != nil {
		h.log.Warn("the task's leased secrets will be replaced", "error", err)
	}
}

// keep renews the token, and replaces it when that is no longer possible, until ctx is canceled.
func (h *vaultHook) keep(ctx context.Context) {
	pauses := source.Backoff()
	failing := false
	for {
		var due <-chan time.Time
		if at := h.token().Lease.Due; failing {
			due = time.After(pauses.Next())
		} else if !at.IsZero() {
			due = time.After(max(time.Until(at), source.MinBackoff))
		}
		select {
		case <-due:
		case <-h.sources.Denied():
		case <-ctx.Done():
			return
		}
		err := h.advance(ctx)
		switch failing = err != nil; {
		case ctx.Err() != nil:
			return
		case failing:
			h.events.problem("%v. The task keeps running, and the agent keeps trying", err)
		default:
			pauses.Reset()
			h.events.solved("the token is valid again")
		}
	}
}

// advance renews the token or logs in again.
func (h *vaultHook) advance(ctx context.Context) error {
	token := h.token()
	switch lease := token.Lease; {
	case lease.Renewable && !lease.Expired():
		renewed, err := h.client.Renew(ctx, token)
		if err == nil {
			return h.update(func(s *vaultState) { s.Token = renewed })
		}
		if !vault.Rejected(err) {
			return fmt.Errorf("cannot renew the token: %w", err)
		}
	case lease.Due.IsZero() || time.Now().Before(lease.Due):
		if valid, err := h.client.Valid(ctx, token); valid || err != nil {
			return err
		}
	}
	if err := h.login(ctx); err != nil {
		return err
	}
	h.shareToken()
	select {
	case h.replaced <- struct{}{}:
	default:
	}
	return nil
}

func (h *vaultHook) Open() {
	if h.client != nil && h.token().Value != "" {
		h.start()
	}
}

func (h *vaultHook) WhileRunning(ctx context.Context, run driver.Handle) {
	for h.client != nil {
		h.deliver(ctx, run)
		select {
		case <-h.replaced:
		case <-ctx.Done():
			return
		}
	}
}

// deliver passes a new token to the running task.
func (h *vaultHook) deliver(ctx context.Context, run driver.Handle) {
	h.mu.Lock()
	state := h.state
	h.mu.Unlock()
	if state.Token.Value == state.Delivered {
		return
	}
	if err := h.writeToken(state.Token); err != nil {
		h.task.Emit(driver.MessageEvent(driver.EventVault, fmt.Sprintf("vault: cannot write the new token: %v", err)))
	}
	h.applyChange(ctx, run, change{
		Reason: "Vault: new Vault token acquired", Mode: h.block.ChangeMode, Signal: h.block.ChangeSignal,
	})
	if h.block.ChangeMode == cluster.ChangeRestart { // BeforeStart records the delivery
		return
	}
	if err := h.update(func(s *vaultState) { s.Delivered = state.Token.Value }); err != nil {
		h.log.Warn("the task may be told about its Vault token twice", "error", err)
	}
}

func (h *vaultHook) Close(finished bool) {
	h.stop()
	if !finished || h.client == nil || h.state.Token.Value == "" {
		return
	}
	err := h.client.Revoke(h.state.Token)
	if h.state.Previous.Value != "" {
		err = cmp.Or(h.client.Revoke(h.state.Previous), err)
	}
	if err != nil {
		h.events.problem("cannot revoke the token: %v. The agent keeps trying until the token expires", err)
	}
	h.state = vaultState{}
	h.removePrivate(h.name)
}
