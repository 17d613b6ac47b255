package mlflow

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestPromotingCodeNeedsTheRightToRunIt(t *testing.T) {
	for _, c := range []struct {
		flavor, capability string
		allowed            bool
	}{
		{"onnx", "read-job", true},
		{"sklearn", "read-job", false},
		{"sklearn", "submit-job", true},
	} {
		t.Run(c.flavor+" "+c.capability, func(t *testing.T) {
			manifest := object{"flavors": object{c.flavor: object{"data": "model.onnx"}}}
			encoded := httptest.NewRecorder()
			rxtest.Must(t, respond(encoded, manifest))
			b := newBridge(t, func(_, route string, _ object) any {
				if strings.HasSuffix(route, "/MLmodel") {
					return manifest
				}
				return object{
					"model_version": version{Version: "1"}, "artifact_uri": "mlflow-artifacts:/workspaces/default/1",
					"files": []remoteFile{{Path: "MLmodel", Size: int64(encoded.Body.Len())}},
				}
			})
			apply(t, b, &state.PutModelLink{Link: &cluster.ModelLink{Model: "m", Namespace: "default", Name: "m"}})
			policy, err := acl.Parse(`namespace "default" { capabilities = ["` + c.capability + `"] }
				model "m" { capabilities = ["alias"] }`)
			rxtest.Must(t, err)

			r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/api/2.0/mlflow/registered-models/alias",
				strings.NewReader(`{"name": "m", "alias": "champion", "version": "1"}`))
			caller := Caller{ACL: acl.Compile(policy)}
			err = b.Serve(httptest.NewRecorder(), Request{Request: r, Caller: caller, Namespace: "default"})
			if (err == nil) != c.allowed || (err != nil && !strings.Contains(err.Error(), "is code")) {
				t.Errorf("got %v, want allowed = %t", err, c.allowed)
			}
		})
	}
}
