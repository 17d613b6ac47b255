package cluster

import (
	"fmt"
	"regexp"
	"strings"
)

// Limits on API keys.
const (
	MaxKeys      = 200 // per creator
	MaxKeyModels = 64
	MaxKeyRate   = 60_000_000 // requests per minute
)

// An APIKey marks an ACL token that somebody has made for an application. The token has one policy, which the state
// machine writes and deletes with it. It may call a model only while its creator may, and is deleted with its creator.
type APIKey struct {
	Creator   string   // accessor ID of a token that is not a key
	Models    []string // exact names
	PerMinute int64    `json:",omitempty"` // requests at each gateway; 0: unlimited
}

var holderName = regexp.MustCompile(`^[\pL\pN][\pL\pN_.@+-]*$`)

// ValidHolderName returns an error unless name can be given to a person or a key.
func ValidHolderName(name string) error {
	if len(name) > 64 || !holderName.MatchString(name) {
		return Errorf(CodeInvalid,
			"invalid name %.70q: use up to 64 letters, digits and _.@+-, starting with a letter or digit", name)
	}
	return nil
}

// KeyPolicy returns the name of the policy of the key with the given accessor ID.
func KeyPolicy(accessorID string) string { return "key-" + accessorID }

// KeyRules returns the text of a policy that allows calling the given models.
func KeyRules(models []string) string {
	var rules strings.Builder
	for _, model := range models {
		fmt.Fprintf(&rules, "model %q { capabilities = [\"infer\"] }\n", model)
	}
	return rules.String()
}

// Validate returns an error for an invalid model name or a value outside the limits.
func (k *APIKey) Validate() error {
	if len(k.Models) == 0 || len(k.Models) > MaxKeyModels {
		return Errorf(CodeInvalid, "a key needs 1 to %d models, not %d", MaxKeyModels, len(k.Models))
	}
	if k.PerMinute < 0 || k.PerMinute > MaxKeyRate {
		return Errorf(CodeInvalid, "a key's rate must be 0 to %d requests per minute, not %d", MaxKeyRate, k.PerMinute)
	}
	for _, model := range k.Models {
		if err := ValidModelName(model); err != nil {
			return err
		}
	}
	return nil
}
