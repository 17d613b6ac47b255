package acl

import (
	"regexp"
	"slices"
)

// Capability is a permission that an API call requires. Namespace capabilities use Nomad's names, such as submit-job
// (https://developer.hashicorp.com/nomad/docs/other-specifications/acl-policy#capabilities). Other kinds are written
// as KIND:CAPABILITY.
type Capability string

// Capabilities required by API calls.
const (
	// Management is granted only to management tokens.
	Management Capability = "management"
	// AnyInNamespace is implied by any capability in the namespace.
	AnyInNamespace Capability = "namespace:any"

	ListJobs              Capability = "list-jobs"
	ReadJob               Capability = "read-job"
	SubmitJob             Capability = "submit-job"
	DispatchJob           Capability = "dispatch-job"
	ScaleJob              Capability = "scale-job"
	ParseJob              Capability = "parse-job"
	ReadLogs              Capability = "read-logs"
	ReadFS                Capability = "read-fs"
	AllocExec             Capability = "alloc-exec"
	AllocNodeExec         Capability = "alloc-node-exec"
	AllocLifecycle        Capability = "alloc-lifecycle"
	ReadScalingPolicy     Capability = "read-scaling-policy"
	ListScalingPolicies   Capability = "list-scaling-policies"
	ReadJobScaling        Capability = "read-job-scaling"
	CSIListVolume         Capability = "csi-list-volume"
	CSIWriteVolume        Capability = "csi-write-volume"
	CSIReadVolume         Capability = "csi-read-volume"
	CSIMountVolume        Capability = "csi-mount-volume"
	CSIRegisterPlugin     Capability = "csi-register-plugin"
	SubmitRecommendations Capability = "submit-recommendation"

	HostVolumeRead     Capability = "host-volume-read"
	HostVolumeCreate   Capability = "host-volume-create"
	HostVolumeRegister Capability = "host-volume-register"
	HostVolumeDelete   Capability = "host-volume-delete"
	HostVolumeWrite    Capability = "host-volume-write"
	MountReadOnly      Capability = "host_volume:mount-readonly"
	MountReadWrite     Capability = "host_volume:mount-readwrite"

	VariablesList    Capability = "variables:list"
	VariablesRead    Capability = "variables:read"
	VariablesWrite   Capability = "variables:write"
	VariablesDestroy Capability = "variables:destroy"

	NodePoolRead   Capability = "node_pool:read"
	NodePoolWrite  Capability = "node_pool:write"
	NodePoolDelete Capability = "node_pool:delete"

	ModelRead  Capability = "model:read"  // read metadata and download files
	ModelServe Capability = "model:serve" // run replicas that receive the model's requests
	ModelInfer Capability = "model:infer" // send inference requests
	ModelPush  Capability = "model:push"  // add versions
	ModelAlias Capability = "model:alias" // move and remove aliases
	// ModelRequire sets what an alias requires of its versions. No policy shorthand grants it.
	ModelRequire Capability = "model:require"

	FeatureRead Capability = "feature_view:read" // read the online values of a feature view; see FeatureView

	NodeRead      Capability = "node:read"
	NodeWrite     Capability = "node:write"
	AgentRead     Capability = "agent:read"
	AgentWrite    Capability = "agent:write"
	OperatorRead  Capability = "operator:read"
	OperatorWrite Capability = "operator:write"
	QuotaRead     Capability = "quota:read"
	QuotaWrite    Capability = "quota:write"
	PluginList    Capability = "plugin:list"
	PluginRead    Capability = "plugin:read"
)

// FeatureView returns the name of a Feast feature view in policies.
func FeatureView(project, view string) string { return project + "/" + view }

// Known reports whether c is a valid capability.
func Known(c Capability) bool { _, ok := requirements[c]; return ok || c == Management }

// set is a bit set of capabilities of one kind.
type set uint64

// denied is the bit for "deny" in every kind.
const denied set = 1

// kind describes a type of policy block and the rules it accepts.
type kind struct {
	block string
	name  *regexp.Regexp // pattern for the label; nil if the block has no label
	caps  []string
	// policies maps each policy shorthand to its capabilities.
	policies map[string][]string
	// implied maps a capability to the additional capabilities it grants.
	implied map[string][]string
	// coarse is set if the block accepts a policy but no capability list.
	coarse bool
}

const deny = "deny"

var (
	readJobs = []string{
		"list-jobs", "parse-job", "read-job", "csi-list-volume", "csi-read-volume", "read-job-scaling",
		"list-scaling-policies", "read-scaling-policy", "host-volume-read",
	}
	scaleJobs = []string{
		"list-scaling-policies", "read-scaling-policy", "read-job-scaling", "scale-job", "read-job",
		"submit-recommendation",
	}
	writeJobs = append(slices.Clone(readJobs),
		"scale-job", "submit-job", "dispatch-job", "read-logs", "read-fs", "alloc-exec", "alloc-lifecycle",
		"csi-mount-volume", "csi-write-volume", "submit-recommendation", "host-volume-create")
)

var levels = map[string][]string{"read": {"read"}, "write": {"read", "write"}, deny: {deny}}

func level(block string) *kind {
	return &kind{block: block, caps: []string{"read", "write"}, policies: levels, coarse: true}
}

var (
	namespaceKind = &kind{
		block: "namespace", name: regexp.MustCompile(`^[a-zA-Z0-9*-]{1,128}$`),
		caps: append(slices.Clone(writeJobs), "alloc-node-exec", "sentinel-override", "csi-register-plugin",
			"host-volume-register", "host-volume-write", "host-volume-delete"),
		policies: map[string][]string{"read": readJobs, "write": writeJobs, "scale": scaleJobs, deny: {deny}},
		implied: map[string][]string{
			"host-volume-create":   {"host-volume-read"},
			"host-volume-register": {"host-volume-create", "host-volume-read"},
			"host-volume-write":    {"host-volume-register", "host-volume-create", "host-volume-delete", "host-volume-read"},
		},
	}
	variablesKind = &kind{
		block: "path", name: regexp.MustCompile(`^[^\x00]{1,512}$`), caps: []string{"read", "list", "write", "destroy"},
		implied: map[string][]string{"read": {"list"}},
	}
	nodePoolKind = &kind{
		block: "node_pool", name: regexp.MustCompile(`^[a-zA-Z0-9_*-]{1,128}$`), caps: []string{"delete", "read", "write"},
		policies: map[string][]string{"read": {"read"}, "write": {"delete", "read", "write"}, deny: {deny}},
	}
	hostVolumeKind = &kind{
		block: "host_volume", name: regexp.MustCompile(`^[a-zA-Z0-9_.*-]{1,128}$`),
		caps: []string{"mount-readonly", "mount-readwrite"},
		policies: map[string][]string{
			"read": {"mount-readonly"}, "write": {"mount-readonly", "mount-readwrite"}, deny: {deny},
		},
	}
	modelKind = &kind{
		block: "model", name: regexp.MustCompile(`^[a-zA-Z0-9_.*-]{1,128}$`),
		caps:     []string{"read", "infer", "push", "alias", "serve", "require"},
		policies: map[string][]string{"read": {"read"}, "write": {"read", "infer", "push", "alias", "serve"}, deny: {deny}},
	}
	featureViewKind = &kind{
		block: "feature_view", name: regexp.MustCompile(`^(\*|[a-zA-Z0-9_*-]{1,128}/[a-zA-Z0-9_.*-]{1,255})$`),
		caps: []string{"read"}, policies: map[string][]string{"read": {"read"}, deny: {deny}},
	}
	nodeKind     = level("node")
	agentKind    = level("agent")
	operatorKind = level("operator")
	quotaKind    = level("quota")

	pluginKind = &kind{
		block: "plugin", caps: []string{"list", "read"}, coarse: true,
		policies: map[string][]string{"list": {"list"}, "read": {"list", "read"}, "write": {"list", "read"}, deny: {deny}},
	}

	// blocks lists the kinds allowed at the top level of a policy.
	blocks = []*kind{
		namespaceKind, nodePoolKind, hostVolumeKind, modelKind, nodeKind, agentKind, operatorKind, quotaKind, pluginKind,
		featureViewKind,
	}
)

// bit returns the bit for the named capability, or 0 if the name is unknown.
func (k *kind) bit(name string) set {
	if name == deny {
		return denied
	}
	i := slices.Index(k.caps, name)
	if i < 0 {
		return 0
	}
	return denied << (i + 1)
}

// requirement is the compiled form of a Capability. It is met if a rule of the given kind grants at least one of the
// capabilities in the bits field.
type requirement struct {
	kind *kind
	bits set
}

var requirements = func() map[Capability]requirement {
	out := map[Capability]requirement{AnyInNamespace: {namespaceKind, ^denied}}
	for _, name := range namespaceKind.caps {
		out[Capability(name)] = requirement{namespaceKind, namespaceKind.bit(name)}
	}
	for prefix, k := range map[string]*kind{
		"variables": variablesKind, "node_pool": nodePoolKind, "host_volume": hostVolumeKind,
		"model": modelKind, "feature_view": featureViewKind, "node": nodeKind,
		"agent": agentKind, "operator": operatorKind, "quota": quotaKind, "plugin": pluginKind,
	} {
		for _, name := range k.caps {
			out[Capability(prefix+":"+name)] = requirement{k, k.bit(name)}
		}
	}
	return out
}()
