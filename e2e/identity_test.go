package e2e

import (
	"encoding/base64"
	"encoding/json"
	"strings"
	"testing"
)

// jwtClaims returns the claims of a token without verifying it.
func jwtClaims(t *testing.T, token string) (claims map[string]any) {
	t.Helper()
	parts := strings.Split(token, ".")
	if len(parts) != 3 {
		t.Fatalf("%q is not a JWT", token)
	}
	payload, err := base64.RawURLEncoding.DecodeString(parts[1])
	if err != nil || json.Unmarshal(payload, &claims) != nil {
		t.Fatalf("%q has an invalid payload", token)
	}
	return claims
}
