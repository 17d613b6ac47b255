package cluster

import (
	"fmt"
	"strings"
)

// TrialProperty holds the outcome of the requests that the check at a push has sent through a version's tasks. A colon
// and a reason may follow it. Workers write it; see package modelconfig, which also explains the outcomes.
const TrialProperty = "rxvision_trial"

// Outcomes of a trial.
const (
	TrialPassed       = "passed"
	TrialFailed       = "failed"
	TrialInconclusive = "inconclusive"
	TrialSkipped      = "skipped"
)

// Release 0.3.0 had no trial. If a made-up input failed, the version's warnings start with this text.
const (
	warningsProperty = "rxvision_warnings"
	untestedWarning  = "the model is untested, because it fails on a made-up input"
)

// TrialOutcome returns the outcome of the version's trial, or "" if it has had none, and the reason for it.
func (v *ModelVersion) TrialOutcome() (outcome, reason string) {
	outcome, reason, _ = strings.Cut(v.Properties[TrialProperty], ": ")
	if outcome == "" && strings.HasPrefix(v.Properties[warningsProperty], untestedWarning) {
		return TrialInconclusive, "`rxvision model show` has the error"
	}
	return outcome, reason
}

// TrialWarning returns what users should know before the version serves, or "" if it has passed its trial.
func (v *ModelVersion) TrialWarning() string {
	name := fmt.Sprintf("version %d of model %q", v.Version, v.Model)
	switch outcome, reason := v.TrialOutcome(); {
	case outcome == TrialPassed:
		return ""
	case outcome == TrialFailed:
		return fmt.Sprintf("%s has failed its trial, so it takes no traffic: %s; correct the export or its flags, and "+
			"push it again", name, reason)
	case outcome == TrialInconclusive:
		return fmt.Sprintf("%s was not tried with a valid input: it is untested, because it fails on a made-up one; "+
			"add a sample in test_data_set_0, or model_warmup in config.pbtxt (%s)", name, reason)
	case outcome != "":
		return name + " was not tried, because " + reason
	case v.Program() != nil && v.Program().Trial != nil:
		return "" // each replica must answer it
	case v.Program() != nil:
		return name + " takes traffic as soon as its server is healthy, because it has no request to try: push it with " +
			"--trial"
	case v.Platform == PlatformFiles:
		return name + " was not tried, because a job's own server runs it"
	}
	return name + " was not tried, because an earlier release checked it"
}

// textTaskProperties lists the properties that mark a version's tasks for texts.
var textTaskProperties = []string{"rxvision_text_classes", "rxvision_text_embedding", "rxvision_text_rerank"}

// LostAnswers describes the requests that an older version may have answered, and that this one does not.
func (v *ModelVersion) LostAnswers(old *ModelVersion) (lost []string) {
	was, _ := old.TrialOutcome()
	switch now, reason := v.TrialOutcome(); {
	case now == TrialInconclusive && was != TrialInconclusive:
		lost = append(lost, fmt.Sprintf("it fails on a made-up input, and has no sample in test_data_set_0 (%s)", reason))
	case now == TrialSkipped && was == TrialPassed:
		lost = append(lost, "it has not answered its trial, because "+reason)
	}
	for _, key := range textTaskProperties {
		if old.Properties[key] != "" && v.Properties[key] == "" {
			return append(lost, "it no longer answers the same requests with texts")
		}
	}
	return lost
}
