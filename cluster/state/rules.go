package state

import (
	"slices"
	"strings"
	"unicode"

	"github.com/rxvision/rxvision/cluster"
)

// The rules are the code that applies commands to the state, and they are versioned. Every log entry records the
// version that it was written under, and is always applied under that version. Otherwise a newer server would reach a
// different state from the same log.
//
// To change what a released command does, or to add a command or a field:
//
//  1. Add a constant here and raise CurrentRules, unless that has been done since the last release.
//  2. Guard the new behavior with t.stamp.Rules >= the new constant.
//  3. Return the new constant from minRules for commands that older servers would misread.
//
// Tag new fields with omitempty, so that records that do not use them keep their encoding.
const (
	// firstRules is the version released with 0.1.0.
	firstRules = 1

	// secondRules covers most of what was added since 0.1.0. The functions below list it.
	secondRules = 2

	// thirdRules keeps tenants apart by default. It rejects commands that secondRules accepts.
	thirdRules = 3

	// fourthRules covers what was added since 0.2.0.
	fourthRules = 4

	// CurrentRules is the newest version of the rules that this program knows.
	CurrentRules = fourthRules
)

// minRules returns the oldest version of the rules that can apply c.
func minRules(c Command) uint64 {
	switch c.(type) {
	case *RegisterServer, *RemoveServer:
		return 0 // it must always be possible to upgrade or remove an outdated server
	}
	if needsFourthRules(c) {
		return fourthRules
	}
	if job, ok := c.(*RegisterJob); ok && job.KeepModels || needsThirdRules(c) {
		return thirdRules
	}
	if needsSecondRules(c) {
		return secondRules
	}
	return firstRules
}

// needsFourthRules reports whether a server with only thirdRules does not know c, or would ignore a part of it.
func needsFourthRules(c Command) bool {
	switch c := c.(type) {
	case *RegisterJob:
		return c.Job != nil && jobNeedsFourthRules(c.Job)
	case *PutFolder, *StartModelEvaluation, *FinishModelEvaluation, *SetAliasRequirement:
		return true
	case *UpsertNamespaces:
		return slices.ContainsFunc(c.Namespaces, func(n *cluster.Namespace) bool { return n != nil && n.MaxGPUIdle() > 0 })
	case *ReportCheckpoint:
		return c.Report.Succeeded || c.Report.Add != nil && c.Report.Add.Tree != nil
	}
	return false
}

func jobNeedsFourthRules(j *cluster.Job) bool {
	return j.After != nil || j.GroupLimit() > 0 || slices.ContainsFunc(j.TaskGroups, func(g *cluster.TaskGroup) bool {
		if g == nil {
			return false
		}
		continues := g.Checkpoints != nil && g.Checkpoints.Continue
		startsWorkers := slices.ContainsFunc(g.Tasks, func(t *cluster.Task) bool { return t != nil && t.StartsWorkers() })
		return continues || startsWorkers || g.Workspace != nil || g.Watchdog != nil
	})
}

// needsThirdRules reports whether a server with only secondRules does not know c, or would ignore a part of it.
func needsThirdRules(c Command) bool {
	switch c := c.(type) {
	case *ClaimConsulName:
		return true
	case *RecordCosts:
		return slices.ContainsFunc(c.Charges, func(x cluster.Charge) bool {
			return x.Account.Client != "" || x.PromptTokens != 0 || x.CompletionTokens != 0
		})
	case *CreateModelVersion:
		v := c.Version
		return v != nil && (v.Platform == cluster.PlatformFiles || v.Manifest != nil && v.Manifest.Platform != "")
	case *RegisterJob:
		isNew := func(g *cluster.TaskGroup) bool {
			return g != nil && (g.Checkpoints != nil || g.ReadsFeatures() || g.RunsModelServer())
		}
		return c.Job != nil && slices.ContainsFunc(c.Job.TaskGroups, isNew)
	case *DeleteModel, *ExpireModelVersions, *ForgetArtifacts:
		return true
	case *SetAlias: // without the rules, there is no history for By and no check for Force
		return c.Rollback || c.Expect != nil
	case *ReportCheckpoint, *DeleteCheckpoints:
		return true
	case *UpsertNamespaces:
		return slices.ContainsFunc(c.Namespaces, (*cluster.Namespace).HasLimitsOrPatterns)
	case *UpsertACLTokens:
		return slices.ContainsFunc(c.Tokens, func(t *cluster.ACLToken) bool { return t != nil && t.AuthMethod != "" })
	case *UpdateNodeStatus:
		return slices.ContainsFunc(c.Updates, func(u NodeStatusUpdate) bool { return u.InGrace })
	case *PutModelLink, *PutMLflowRun:
		return true
	}
	return false
}

// needsSecondRules reports whether a server with only firstRules does not know c, or would ignore a part of it.
func needsSecondRules(c Command) bool {
	switch c := c.(type) {
	// These commands are new.
	case *UpsertHostVolume, *DeleteHostVolume, *DeleteVolumeClaim,
		*UpsertCSIVolume, *DeleteCSIVolume, *UpdateCSIAttachment,
		*AddRootKey, *UpdateRootKey, *DeleteRootKey, *RekeySecrets,
		*PutVariable, *DeleteVariable, *UpdateVariableLock, *RekeyVariables,
		*UpsertACLRole, *DeleteACLRole, *UpsertAuthMethod, *DeleteAuthMethod, *UpsertBindingRule, *DeleteBindingRule,
		*CreateOneTimeToken, *DeleteOneTimeTokens,
		*DeleteEvals, *StartEpoch, *RecordCosts:
		return true

	// These commands have new fields.
	case *RegisterJob:
		return c.PreserveResources || (c.Job != nil && jobNeedsSecondRules(c.Job))
	case *RegisterNode:
		n := c.Node
		return n != nil && (len(n.HostVolumes) > 0 || len(n.HostNetworks) > 0 || len(n.CSIInstances) > 0)
	case *UpsertNodePools:
		return slices.ContainsFunc(c.Pools, func(p *cluster.NodePool) bool {
			return p != nil && (p.NodeIdentityTTL != 0 || p.Oversubscribes(&cluster.SchedulerConfiguration{}))
		})
	case *SetSchedulerConfig:
		if c.Config == nil {
			return false
		}
		p := c.Config.PreemptionConfig
		return c.Config.MemoryOversubscriptionEnabled || p.SystemSchedulerEnabled || p.SysBatchSchedulerEnabled
	case *UpsertNamespaces:
		return slices.ContainsFunc(c.Namespaces, (*cluster.Namespace).HasNetworkSettings)
	case *UpsertACLPolicies:
		return slices.ContainsFunc(c.Policies, func(p *cluster.ACLPolicy) bool { return p != nil && p.JobACL != nil })
	case *UpsertACLTokens:
		hasRoles := func(t *cluster.ACLToken) bool { return t != nil && t.Roles != nil }
		return len(c.Secrets) > 0 || slices.ContainsFunc(c.Tokens, hasRoles)
	case *CreateIntroToken:
		return c.Token != nil && c.Token.NodePool != ""
	}
	return false
}

func jobNeedsSecondRules(j *cluster.Job) bool {
	return j.UI != nil ||
		strings.ContainsFunc(j.ID+j.Name, unicode.IsControl) ||
		slices.ContainsFunc(j.TaskGroups, groupNeedsSecondRules)
}

func groupNeedsSecondRules(g *cluster.TaskGroup) bool {
	if g == nil {
		return false
	}
	// An older server knows no feature level above cluster.MinFeatureLevel, so it could pick an unsuitable node.
	return len(g.RequiredFeatures()) > 0 ||
		slices.ContainsFunc(g.Tasks, taskNeedsSecondRules) ||
		slices.ContainsFunc(g.AllServices(), serviceNeedsSecondRules)
}

func taskNeedsSecondRules(t *cluster.Task) bool {
	// Container tasks report TaskState.Network, a field that older servers would drop.
	container := t.Driver == "docker" || t.Driver == "podman"
	ownNetwork := t.Resources != nil && len(t.Resources.Networks) > 0
	return container || ownNetwork || t.Kind != "" || len(t.Actions) > 0 || len(t.VolumeMounts) > 0
}

func serviceNeedsSecondRules(s *cluster.Service) bool {
	return len(s.Meta) > 0 || len(s.CanaryMeta) > 0 || len(s.TaggedAddresses) > 0 ||
		s.EnableTagOverride || s.Weights != nil ||
		slices.ContainsFunc(s.Checks, checkNeedsSecondRules)
}

func checkNeedsSecondRules(c *cluster.ServiceCheck) bool {
	script := c.Command != "" || len(c.Args) > 0
	grpc := c.GRPCService != "" || c.GRPCUseTLS
	return script || grpc || c.InitialStatus != "" || c.Notes != ""
}

// Rules returns the newest version of the rules that all servers know. During a rolling upgrade the region stays on
// the older version. Until a server has registered, the result is 0, or the version in use before a promotion.
func (s *Snapshot) Rules() uint64 {
	known := uint64(CurrentRules)
	registered := false
	for _, server := range s.Servers(nil) {
		if !server.Left {
			known = min(known, server.Rules)
			registered = true
		}
	}
	if registered {
		return known
	}
	if meta := s.ClusterMeta(nil); meta != nil {
		return meta.Rules
	}
	return 0
}

// Supports returns nil if all servers can apply c. Otherwise it returns an error that names the outdated servers.
func (s *Snapshot) Supports(c Command) error {
	need := minRules(c)
	var older []string
	each(s.txn, func(server *cluster.Server) bool {
		if !server.Left && server.Rules < need {
			older = append(older, server.Name)
		}
		return true
	}, TableServers, "id_prefix")
	if older == nil {
		return nil
	}
	return cluster.Errorf(cluster.CodeUnsupported,
		"not all servers in this region support this command yet: upgrade %s first", strings.Join(older, ", "))
}
