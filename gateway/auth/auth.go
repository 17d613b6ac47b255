// Package auth decides who may use a model at a gateway.
//
// [TokenCache] checks ACL tokens against the servers and keeps working while they are down.
// [JWTs] verifies tokens signed by an identity provider. Both implement [Authorizer].
package auth

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"
	"unique"

	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Authorizer decides who may use models.
type Authorizer interface {
	// Authorize checks that secret grants any of the capabilities for a model, and returns the caller's identity. Both
	// secret and identity are empty for anonymous callers. The error has status 401 or 403 if access is denied, and 503
	// if the check is temporarily impossible.
	//
	// For acl.FeatureRead, model is the name from acl.FeatureView, or "" for any feature view.
	Authorize(ctx context.Context, secret, model string, anyOf ...acl.Capability) (Caller, error)
}

// AnyModel asks an Authorizer whether the caller has acl.ModelInfer for at least one model.
const AnyModel = ""

// ErrUnknownToken is the error for a token that does not exist or has expired.
var ErrUnknownToken = oip.Errorf(http.StatusForbidden, "ACL token not found")

// Caller identifies the sender of a request. The zero value is an anonymous caller.
type Caller struct {
	Accessor string // of an ACL token, or the issuer and subject of a JWT
	Person   string `json:",omitempty"` // the token's holder, or the key's creator

	// The other fields are set only for an API key.
	Key       string `json:",omitempty"` // its name
	PerMinute int64  `json:",omitempty"` // its limit on requests; 0 means unlimited
	LimitedAs string `json:",omitempty"` // the accessor whose client limits it shares, if any
}

// Holder is the identity and permissions behind a token.
type Holder struct {
	Caller
	ACL     *acl.ACL
	Expires time.Time // zero means no expiry

	rules []unique.Handle[string] // the policies that ACL was compiled from
}

// allow checks that h has any of the capabilities for a model, and returns the caller's identity. A nil h
// denotes an unknown token.
func (h *Holder) allow(model string, anyOf []acl.Capability) (Caller, error) {
	switch {
	case h == nil || !h.Expires.IsZero() && !time.Now().Before(h.Expires):
		return Caller{}, ErrUnknownToken
	case model == AnyModel && slices.Equal(anyOf, []acl.Capability{acl.ModelInfer}):
		if !h.ACL.AllowSome(acl.ModelInfer) {
			return Caller{}, oip.Errorf(http.StatusForbidden, "Permission denied: the token may call no model")
		}
	case slices.Contains(anyOf, acl.FeatureRead) && model == "":
		if !h.ACL.AllowSome(acl.FeatureRead) {
			return Caller{}, oip.Errorf(http.StatusForbidden, "Permission denied: the token needs a feature_view rule")
		}
	case slices.Contains(anyOf, acl.FeatureRead):
		if !h.ACL.Allow(acl.FeatureRead, "", model) {
			return Caller{}, oip.Errorf(http.StatusForbidden,
				"Permission denied: for feature view %q the token needs %s",
				errtext.Clip(model), acl.FeatureRead)
		}
	case !slices.ContainsFunc(anyOf, func(want acl.Capability) bool { return h.ACL.Allow(want, "", model) }):
		needed := strings.ReplaceAll(strings.Trim(fmt.Sprint(anyOf), "[]"), " ", " or ")
		return Caller{}, oip.Errorf(http.StatusForbidden, "Permission denied: for model %q the token needs %s",
			errtext.Clip(model), needed)
	}
	return h.Caller, nil
}
