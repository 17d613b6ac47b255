package state

import (
	"slices"
	"strings"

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
//
// No entry is written under rules before OldestRules any more, but the guards for them must stay. The log of a region
// that has only ever run 0.2.0 holds such entries too: until its first server had registered, that release wrote each
// command under the oldest rules that could apply it.
const (
	firstRules  = 1
	secondRules = 2

	// thirdRules is the version released with 0.2.0. It keeps tenants apart by default.
	thirdRules = 3

	// fourthRules is the version released with 0.3.0.
	fourthRules = 4

	// fifthRules is the version of 0.4.0. It binds decisions to the records that were checked.
	fifthRules = 5

	// sixthRules is the version of 0.5.0. It limits what one team can take from the others.
	sixthRules = 6

	// CurrentRules is the newest version of the rules that this program knows.
	CurrentRules = sixthRules

	// OldestRules is the version of the oldest release that can share a region with this program, or be upgraded to it.
	OldestRules = thirdRules
)

// minRules returns the oldest version of the rules that can apply c.
func minRules(c Command) uint64 {
	switch c.(type) {
	case *RegisterServer, *RemoveServer:
		return 0 // it must always be possible to upgrade or remove an outdated server
	}
	if needsSixthRules(c) {
		return sixthRules
	}
	if needsFifthRules(c) {
		return fifthRules
	}
	if needsFourthRules(c) {
		return fourthRules
	}
	return OldestRules
}

// needsSixthRules reports whether a server with only fifthRules does not know c, or would ignore a part of it.
func needsSixthRules(c Command) bool {
	switch c := c.(type) {
	case *UpsertNamespaces:
		return slices.ContainsFunc(c.Namespaces, func(n *cluster.Namespace) bool {
			if n == nil {
				return false
			}
			limitsRuns := n.DefaultRunTime() > 0 || n.MaxRunTime() > 0
			capsGPUs := n.Meta[cluster.MetaMaxGPUs] != ""
			return limitsRuns || capsGPUs || n.Meta[cluster.MetaMaxStopTime] != "" || n.PrivateByDefault()
		})
	case *AdjustJob:
		return true
	case *RegisterJob:
		isNew := func(g *cluster.TaskGroup) bool { return g != nil && (g.Stopped || g.TimesAllTasks) }
		return c.Job != nil && (c.Job.PriorityGranted || slices.ContainsFunc(c.Job.TaskGroups, isNew))
	case *SetClusterMeta:
		return c.FairShare
	case *UpsertACLTokens:
		return len(c.Unchanged)+len(c.Delete) > 0
	}
	return false
}

// sinceFifth returns the value of a field that older servers drop when they decode a command, or else its zero value.
func sinceFifth[T any](t *tx, value T) (stored T) {
	if t.stamp.Rules >= fifthRules {
		return value
	}
	return stored
}

// needsFifthRules reports whether a server with only fourthRules does not know c, or would ignore a part of it.
func needsFifthRules(c Command) bool {
	switch c := c.(type) {
	case *RegisterJob:
		return jobNeedsFifthRules(c.Job)
	case *StartModelEvaluation:
		return jobNeedsFifthRules(c.Job) || specNeedsFifthRules(&c.Spec)
	case *SetAliasRequirement:
		r := c.Requirement
		return r != nil && (r.Tolerance != nil || r.KeepClasses || specNeedsFifthRules(&r.Spec))
	case *CreateModelVersion:
		return c.Version.Program() != nil
	case *UpsertACLTokens:
		return slices.ContainsFunc(c.Tokens, func(t *cluster.ACLToken) bool { return t != nil && t.Key != nil })
	case *RecordCosts:
		return slices.ContainsFunc(c.Charges, func(x cluster.Charge) bool { return x.Account.Person+x.Account.Key != "" })
	case *FinishJobOutput:
		return true
	}
	return false
}

func specNeedsFifthRules(s *cluster.EvaluationSpec) bool {
	newSettings := s.Settings.Resources != "" || s.Settings.Threshold != "" || s.Settings.Scoring != 0
	return newSettings || s.Queue || s.Workers != 0 || s.NewClasses
}

func jobNeedsFifthRules(j *cluster.Job) bool {
	if j == nil {
		return false
	}
	hasProgram := func(t *cluster.Task) bool {
		return t.RunsProgram() || (t != nil && t.Server != nil && t.Server.Program != nil)
	}
	isNew := func(g *cluster.TaskGroup) bool {
		runsProgram := g != nil && slices.ContainsFunc(g.Tasks, hasProgram)
		return g.TunesRestore() || g.SelectsData() || g.PlacesFolders() || g.TunesPython() || runsProgram
	}
	return j.Request != "" || j.Output != nil || slices.ContainsFunc(j.TaskGroups, isNew)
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
