package hook

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/internal/pki"
)

const (
	// consulIdentity names the identity that is exchanged for a Consul token.
	consulIdentity = "consul_default"
	// consulLogoutTimeout limits how long revoking the token delays the report of an exit.
	consulLogoutTimeout = 3 * time.Second
)

// consulTokenHook obtains a Consul ACL token for each run of a task that has the identity consul_default, and revokes
// it afterwards. Its persisted state is a private copy of the token, which is empty between two runs and absent if
// Consul has no ACLs.
type consulTokenHook struct{ base }

func newConsulToken(b base) Hook { return &consulTokenHook{base: b} }

func consulTokenPath(t Task) string { return filepath.Join(t.PrivateDir(), "consul_token") }

// currentConsulToken returns the token of the task's current run, or "" if Consul has no ACLs.
func currentConsulToken(t Task) (string, error) {
	token, err := os.ReadFile(consulTokenPath(t))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return "", nil
	case err == nil && len(token) == 0:
		return "", errors.New("the task has not logged in to Consul yet")
	}
	return string(token), err
}

func (h *consulTokenHook) enabled() bool {
	return h.node.ConsulLogin != nil && h.task.Spec().Task.LookupIdentity(consulIdentity) != nil
}

func (h *consulTokenHook) BeforeStart(ctx context.Context, c *driver.Config) error {
	if !h.enabled() {
		return nil
	}
	h.AfterExit() // the previous agent may have died before it started the task
	token, err := h.node.ConsulLogin(ctx, c.Alloc.ID, c.Task.Name, consulIdentity)
	if err != nil {
		return retryable(driver.EventSetupFailure, "setup_error", err)
	}
	if token == "" {
		h.removePrivate(filepath.Base(consulTokenPath(h.task)))
		return nil
	}
	err = os.MkdirAll(h.task.PrivateDir(), 0o700)
	if err == nil {
		err = pki.Replace(consulTokenPath(h.task), []byte(token), pki.ModeKey)
	}
	if err == nil {
		err = writeFile(c.Dir, "secrets/consul_token", []byte(token), privateMode(c.Sandbox), c.Owner)
	}
	if err != nil {
		return fmt.Errorf("identity %q: store the Consul token: %w", consulIdentity, err)
	}
	c.Env.AddSecrets(map[string]string{"CONSUL_TOKEN": token, "CONSUL_HTTP_TOKEN": token})
	return nil
}

func (h *consulTokenHook) AfterExit() {
	if !h.enabled() {
		return
	}
	token, err := os.ReadFile(consulTokenPath(h.task))
	if err != nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), consulLogoutTimeout)
	defer cancel()
	h.node.ConsulLogout(ctx, string(token))
	_ = os.Truncate(consulTokenPath(h.task), 0) // at worst, it is removed with the allocation
}
