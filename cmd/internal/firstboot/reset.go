package firstboot

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/pki"
)

// ResetToken replaces the region's first token, and returns a login with the new one. It proves that it runs on a
// server's host by leaving the hash of the new secret in the data directory. If it fails, it can be repeated.
func ResetToken(ctx context.Context, cfg Config) (login.Login, error) {
	h := cfg.newHost()
	unlock, err := h.lock(ctx)
	if err != nil {
		return login.Login{}, err
	}
	defer unlock()
	if err := h.openServer(); err != nil {
		return login.Login{}, err
	}
	l, err := h.OperatorLogin(ctx)
	if err != nil {
		return l, err
	}
	l.Token = uuid.NewString()
	api, err := l.Client()
	if err != nil {
		return l, err
	}

	proof := filepath.Join(h.serverDir(), local.BootstrapResetFile)
	if err := writeFile(proof, acl.HashSecret(l.Token), modePublic); err != nil {
		return l, err
	}
	defer os.Remove(proof)
	request := map[string]string{"BootstrapSecret": l.Token}
	if err := api.Call(ctx, http.MethodPut, []string{"acl", "bootstrap"}, nil, request, nil); err != nil {
		return l, fmt.Errorf("replace the first token: %w", err)
	}
	return l, h.updateOperatorFile(l.Token)
}

// updateOperatorFile stores a new first token, unless the operator has moved the file off this host.
func (h *host) updateOperatorFile(token string) error {
	path := h.etc(secretDir, operatorFile)
	if !exists(path) {
		return nil
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	var keys operatorKeys
	if json.Unmarshal(text, &keys) != nil { // the error could quote a secret
		return fmt.Errorf("%s is damaged: move it away, and repeat this command", path)
	}
	keys.Token = token
	text, _ = json.Marshal(keys) // strings cannot fail
	return pki.Replace(path, text, pki.ModeKey)
}
