package api_test

import (
	"log/slog"
	"testing"

	"github.com/rxvision/rxvision/identity"
)

func newKeyring(t *testing.T, store identity.Store, kek []byte) *identity.Keyring {
	t.Helper()
	keks, err := identity.ParseKEKs(kek)
	if err != nil {
		t.Fatal(err)
	}
	return identity.New(identity.Config{Store: store, Region: region, KEKs: keks, Logger: slog.New(slog.DiscardHandler)})
}
