package capacity

import (
	"context"
	"fmt"
	"net/http"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/scheduler/place"
)

// Namespace holds the variables with the controller's lock, state and status. It is a namespace of its own, because
// whoever can write those variables can steer the controller.
const Namespace = place.AutoscalerNamespace

// ACLPolicyName is the name of the ACL policy that the controller's token needs.
const ACLPolicyName = "rxvision-autoscaler"

// ACLPolicy lets the controller read the demand, remove nodes and use its variables.
const ACLPolicy = `node { policy = "write" }
operator { policy = "read" }

namespace "` + Namespace + `" {
  variables {
    path "*" { capabilities = ["read", "write"] }
  }
}
`

// SetUp creates the controller's namespace and ACL policy. It is idempotent. The client needs a management token.
func SetUp(ctx context.Context, api *client.Client) error {
	const description = "Used by rxvision node autoscale"
	policy := map[string]string{"Name": ACLPolicyName, "Description": description, "Rules": ACLPolicy}
	if err := api.Call(ctx, http.MethodPut, []string{"acl", "policy", ACLPolicyName}, nil, policy, nil); err != nil {
		return fmt.Errorf("create ACL policy %s: %w", ACLPolicyName, err)
	}
	namespace := map[string]string{"Name": Namespace, "Description": description}
	if err := api.Call(ctx, http.MethodPut, []string{"namespace", Namespace}, nil, namespace, nil); err != nil {
		return fmt.Errorf("create namespace %s: %w", Namespace, err)
	}
	return nil
}

// CreateToken creates a token with the policy from SetUp, and returns its secret. The client needs a management token.
func CreateToken(ctx context.Context, api *client.Client) (secret string, err error) {
	request := map[string]any{"Name": ACLPolicyName, "Type": "client", "Policies": []string{ACLPolicyName}}
	var token struct{ SecretID string }
	err = api.Call(ctx, http.MethodPut, []string{"acl", "token"}, nil, request, &token)
	return token.SecretID, err
}
