package mlflow

import (
	"net/http"
	"path"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
)

// A Caller is the authenticated sender of a request.
type Caller struct {
	ACL   *acl.ACL
	Alloc *cluster.Allocation // nil unless the caller is a task
}

// may reports whether the caller has a capability for MLflow in a namespace. A task has them all in its own.
func (c Caller) may(capability acl.Capability, namespace string) bool {
	return c.Alloc != nil && c.Alloc.Namespace == namespace || c.ACL.Allow(capability, namespace, "")
}

// Belongs reports whether the caller may use a namespace's workspace, and thus its share of the server.
func (c Caller) Belongs(namespace string) bool {
	return c.may(acl.ReadJob, namespace) || c.may(acl.ReadFS, namespace) || c.may(acl.SubmitJob, namespace)
}

// A right is what a route requires.
type right int

const (
	rightNone     right = iota // the route is not offered
	rightSession               // the UI's own files, and what it needs before a workspace is chosen
	rightRead                  // read-job
	rightDownload              // read-fs, as for a task's files
	rightWrite                 // submit-job
	rightAlias                 // model:alias
	rightRemove                // submit-job and model:alias, because the call removes or replaces aliases
)

// The routes that the proxy offers. MLflow has more, which make it call other hosts, run code or sign URLs, or which
// reach beyond one workspace. An API route is named by its path after /api/VERSION/mlflow/. Writes are in writes.go.
var (
	apiPath = regexp.MustCompile(`^/(?:ajax-)?api/[234]\.0/(?:mlflow/|(mlflow-artifacts/))(.+)$`)

	sessionRoutes  = regexp.MustCompile(`^(/|/health|/version|/static-files/.+|server-info|workspaces)$`)
	downloadRoutes = regexp.MustCompile(`^(/?get-artifact|/?model-versions/get-artifact|get-trace-artifact|` +
		`logged-models/[^/]+/artifacts/files|` + artifactsRoute + `/.+)$`)
	// queryRoutes only read, although they take a POST. GraphQL's two mutations are searches.
	queryRoutes = regexp.MustCompile(`^(/graphql|experiments/search-datasets|registered-models/get-latest-versions|` +
		`(experiments|runs|logged-models|traces|datasets)/search|` +
		`traces/(batchGetInfos|metrics|calculate-filter-correlation))$`)
	trackingRoutes = regexp.MustCompile(`^(artifacts/list|` +
		`(experiments|runs|metrics|logged-models|traces|datasets|` + artifactsRoute + `)(/.+)?)$`)
	registryRoutes = regexp.MustCompile(`^(registered-models|model-versions)/[a-z-]+$`)
)

const artifactsRoute = "mlflow-artifacts/artifacts"

// routeOf returns the name of the route that a decoded path leads to. It returns "" if MLflow might read the path
// differently.
func routeOf(p string) string {
	if p != path.Clean(p) || !strings.HasPrefix(p, "/") || strings.ContainsFunc(p, unicode.IsControl) {
		return ""
	}
	if m := apiPath.FindStringSubmatch(p); m != nil {
		return m[1] + m[2]
	}
	return p
}

func rightOf(method, route string) right {
	reads := method == http.MethodGet || method == http.MethodHead
	switch {
	case route == "runs/create-promptlab-run":
		return rightNone
	case reads && sessionRoutes.MatchString(route):
		return rightSession
	case reads && downloadRoutes.MatchString(route):
		return rightDownload
	case (reads || method == http.MethodPost) && queryRoutes.MatchString(route),
		reads && (trackingRoutes.MatchString(route) || registryRoutes.MatchString(route)):
		return rightRead
	}
	return writeOf(method, route).need
}

// Routine reports whether a request is too frequent and harmless to audit: a file of the UI, or logged metrics.
func Routine(r *http.Request) bool {
	route := routeOf(r.URL.Path)
	return route == "runs/log-metric" || route == "runs/log-batch" || strings.HasPrefix(route, "/static-files/")
}

// Changes reports whether a request may change something.
func Changes(r *http.Request) bool { return rightOf(r.Method, routeOf(r.URL.Path)) >= rightWrite }

func denied(format string, args ...any) error {
	return cluster.Errorf(cluster.CodeForbidden, "Permission denied: "+format, args...)
}

// Namespace returns the namespace that a request is for: a task's own, or else that of the requested workspace. The
// default is the user name of basic authentication if that is a namespace, or else "default".
func Namespace(snap *state.Snapshot, r *http.Request, c Caller) string {
	if c.Alloc != nil {
		return c.Alloc.Namespace
	}
	name := strings.TrimSpace(r.Header.Get(workspaceHeader))
	if user, _, _ := r.BasicAuth(); name == "" && snap.Namespace(nil, user) != nil {
		return user
	}
	if name == "" {
		return cluster.DefaultNamespace
	}
	if snap.Namespace(nil, name) == nil {
		for _, n := range snap.Namespaces(nil, "") {
			if Workspace(n.Name) == name {
				return n.Name
			}
		}
	}
	return name
}

// checkNamespace checks the part of a right that concerns the namespace.
func (c Caller) checkNamespace(need right, namespace string) error {
	capability := acl.SubmitJob
	switch need {
	case rightSession, rightAlias:
		return nil
	case rightRead:
		capability = acl.ReadJob
	case rightDownload:
		capability = acl.ReadFS
	}
	if !c.may(capability, namespace) {
		return denied("this call to MLflow needs %s in namespace %.128q", capability, namespace)
	}
	return nil
}

// checkAliases returns an error unless the caller may move the aliases of a registered model. That takes model:alias
// for each model that is linked to it. If there is none, it takes that right for a model of the same name.
func (c Caller) checkAliases(snap *state.Snapshot, namespace, name string) error {
	var models []string
	for _, l := range linksTo(snap, namespace, name) {
		models = append(models, l.Model)
	}
	if models == nil {
		if err := c.checkNamespace(rightWrite, namespace); err != nil {
			return err
		}
		models = []string{name}
	}
	if slices.ContainsFunc(models, func(model string) bool { return !c.ACL.Allow(acl.ModelAlias, "", model) }) {
		return denied("changing the aliases of %.128q needs %s for that model, or for the model linked to it",
			name, acl.ModelAlias)
	}
	return nil
}

// linksTo returns the links to a registered model. MySQL ignores case and trailing spaces in its name.
func linksTo(snap *state.Snapshot, namespace, name string) []*cluster.ModelLink {
	return slices.DeleteFunc(snap.ModelLinks(), func(l *cluster.ModelLink) bool {
		return l.Namespace != namespace || !strings.EqualFold(strings.TrimSpace(l.Name), strings.TrimSpace(name))
	})
}

var artifactRoot = regexp.MustCompile(`^([\w-]+)(?:/([^/]*)|$)`)

// checkArtifactPath returns an error unless a path in the artifact store certainly lies in the namespace's workspace.
// The default workspace also has the top of the store, which contains all the others.
func checkArtifactPath(p, namespace string) error {
	m := artifactRoot.FindStringSubmatch(p)
	outside := m == nil || strings.EqualFold(m[1], "workspaces") && m[2] != Workspace(namespace)
	if outside || slices.Contains(strings.Split(p, "/"), "..") {
		return denied("the artifact path %.200q is not in workspace %q", p, Workspace(namespace))
	}
	return nil
}

// checkSource returns an error unless the source of a new version lies in the namespace's workspace.
func checkSource(source, namespace string) error {
	file, inStore := strings.CutPrefix(source, "mlflow-artifacts:/")
	escaped := inStore && strings.Contains(file, "%") // MLflow would decode it
	if escaped || !storedSource.MatchString(source) {
		return denied("the source %.200q is outside the workspace: log the model to MLflow, and register that", source)
	}
	if inStore {
		return checkArtifactPath(file, namespace)
	}
	return nil
}

// storedSource matches the sources of versions that MLflow resolves within the workspace, and those of prompts. With
// any other, MLflow would serve the files at that address with its own credentials.
var storedSource = regexp.MustCompile(`^((models|runs|mlflow-artifacts):/[^/].*|dummy-source|prompt-template)$`)
