// Package apitype defines the types shared by the HTTP API's server and its Go client. They cover the bodies of
// rxvision-specific routes and the encoding of error codes. The compatibility promise of package client applies.
package apitype

import (
	"strconv"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// MaxBody is the size limit of a JSON request body, in bytes. It leaves room for a job together with its source.
const MaxBody = 4 << 20

// ModelInfo is a model with its versions, newest first.
type ModelInfo struct {
	cluster.Model
	Versions []*cluster.ModelVersion
}

// ModelNamespaces controls which jobs may serve a model: those in the owning namespace or in an allowed namespace.
type ModelNamespaces struct {
	Namespace string   // the new owner; "" keeps the current one
	Allowed   []string // replaces the current list; "*" allows every namespace
}

// Find returns the version that has a number or an alias, or the newest one for "".
func (m *ModelInfo) Find(which string) (*cluster.ModelVersion, error) {
	for _, v := range m.Versions {
		isNewest := which == "" && v.Version == m.LatestVersion
		if isNewest || strconv.FormatUint(v.Version, 10) == which || m.Aliases[which] == v.Version {
			return v, nil
		}
	}
	return nil, cluster.Errorf(cluster.CodeNotFound,
		"model %s has no version or alias %q: see `rxvision model list`", m.Name, which)
}

// AliasRequest moves an alias. Either Version or Rollback must be set.
type AliasRequest struct {
	Version  uint64
	Rollback bool    `json:",omitempty"` // return to the version before the current one was promoted
	Force    bool    `json:",omitempty"` // accept a version that would break the alias's clients
	Expect   *uint64 `json:",omitempty"` // fail unless the alias points at this version now
	// Retry starts a required evaluation again if its last run has failed. Omit it when you repeat a request that had
	// the status 425, or a failure will never be reported.
	Retry bool `json:",omitempty"`
}

// EvaluationRequest asks for a job that scores or optimizes a model version.
type EvaluationRequest struct {
	cluster.EvaluationSpec
	Print    bool                  `json:",omitempty"` // return the job, and do not run it
	Optimize *cluster.Optimization `json:",omitempty"` // implies Print: the caller runs the job, and pushes its result
}

// EvaluationJob is the response to an EvaluationRequest.
type EvaluationJob struct {
	Namespace, JobID string
	HCL              string `json:",omitempty"` // if the job has not been registered
}

// EvaluationDetails holds what an evaluation has found beyond its metrics. An object that was missed or invented, and
// the answer for an input that failed, have the class "".
type EvaluationDetails struct {
	Classes   []ClassMetrics
	Confusion []Confusion
	Mistakes  []Mistake       // sorted by key; the first 10,000
	Complete  bool            // there are no further mistakes
	Curve     *ThresholdCurve `json:",omitempty"` // only for objects
}

// A ThresholdCurve holds a model's precision and recall for each of some ascending thresholds.
type ThresholdCurve struct {
	Thresholds, Precision, Recall []float64
	Used                          float64 // the threshold of the result's metrics
	Best                          float64 // the one with the highest F1 score
}

// ClassMetrics holds the metrics for one class of the data.
type ClassMetrics struct {
	Name    string
	Count   int
	Metrics map[string]float64
}

// Confusion counts the inputs or objects of one class that got one answer.
type Confusion struct {
	Truth, Answer string
	Count         int
}

// A Mistake is an input with a wrong answer.
type Mistake struct {
	Key, Truth, Answer string
	Text               string `json:",omitempty"` // the start of a text
	Photo              []byte `json:",omitempty"` // a small JPEG file, for the first 1,000
}

// RequirementRequest makes an alias require the data and the settings of an evaluation that has succeeded.
type RequirementRequest struct {
	Version      uint64
	JobID        string   // of the evaluation
	Metric       string   `json:",omitempty"` // default: the main one
	Min, MaxDrop *float64 `json:",omitempty"` // from 0 to 1; without both, MaxDrop is DefaultMaxDrop

	// Tolerance limits the loss in a detector's precision, recall and count error. By default, it is the larger of
	// DefaultTolerance and MaxDrop.
	Tolerance        *float64 `json:",omitempty"`
	AllowLostClasses bool     `json:",omitempty"`
}

// Defaults of a RequirementRequest.
const (
	DefaultMaxDrop   = 0.02
	DefaultTolerance = 0.05
)

// A RequirementResponse holds the requirement that was set.
type RequirementResponse struct {
	cluster.AliasRequirement
	Warnings []string `json:",omitempty"`
}

// AliasResponse is a model after a request to move one of its aliases.
type AliasResponse struct {
	cluster.Model
	Move     uint64   // the Index of the alias's latest move in the model's history; 0 if there is none
	Changed  bool     // the request made that move
	Warnings []string `json:",omitempty"`
}

// WhatIf predicts how a job would be scheduled.
type WhatIf struct {
	*cluster.Explanation
	Warnings string `json:",omitempty"`
}

// Device is the operator's view of a device on a node.
type Device struct {
	ID, Group         string // Group has the form VENDOR/TYPE/NAME
	Healthy           bool   // whether allocations may be placed on it
	HealthDescription string
	UnhealthySince    cluster.Time
	TakenBy           string               `json:",omitempty"` // its users outside rxvision
	Order             *cluster.DeviceOrder // the operator's override, or nil
	// Allocations lists the IDs of the allocations on the device. An allocation that the caller may not see appears as
	// "".
	Allocations []string
}

// DeviceOrder is a request to change the operator override for a device. Order is cluster.DeviceCordon,
// cluster.DeviceTrust, or "" to clear the override.
type DeviceOrder struct {
	Device, Order, Reason string
	Move                  bool
}

// NodeInterruption is a request to drain a node that is about to disappear.
type NodeInterruption struct {
	Deadline time.Duration // time until the node disappears, in nanoseconds
	Reason   string
}

// Hold describes a pause in replacing allocations, triggered when many nodes stop responding at the same time.
type Hold struct {
	Held  bool
	Since cluster.Time // start of the hold
	// Nodes is the number of nodes that were unresponsive when the hold started. The Of field is the number of nodes
	// that were ready before the outage.
	Nodes, Of   int
	Silent      int // number of nodes that are currently disconnected
	Reason      string
	ModifyIndex uint64
}

// BlobOwner describes whether the state owns the store of models and checkpoints.
type BlobOwner struct {
	Problem string // why the servers delete no files, and what to do; "" if the state owns the store
}

// DefaultIntroTTL is the default lifetime of an introduction token.
const DefaultIntroTTL = time.Hour

// AnyNodePool as IntroRequest.NodePool lets a node choose its pool.
const AnyNodePool = "*"

// IntroRequest is a request to create an introduction token.
type IntroRequest struct {
	Role     string // "node" (default) or "gateway"
	NodeName string // restricts the token to one node; "" allows any
	NodePool string `json:",omitempty"` // the only pool that the node may join; default "default"
	TTL      string // a duration such as 90m; default 1h, at most 30 days
	Uses     *int   // default 1; 0 means unlimited
	Replace  bool   // allows an enrolled node or gateway to re-enroll with a new key
}

// IntroToken is the API representation of an introduction token.
type IntroToken struct {
	ID                       string
	Secret                   string `json:",omitempty"` // returned only on creation
	Warning                  string `json:",omitempty"` // likewise
	Role, NodeName           string
	NodePool                 string `json:",omitempty"` // the only pool that the node may join
	Replace                  bool
	Uses, Used               int
	CreateTime, ExpiresTime  int64 // unix nanoseconds
	CreateIndex, ModifyIndex uint64
}

// SplitModel parses NAME, NAME@ALIAS or NAME:VERSION.
func SplitModel(ref string) (model, version string) {
	if i := strings.IndexAny(ref, "@:"); i >= 0 {
		return cluster.RegistryName(ref[:i]), ref[i+1:]
	}
	return cluster.RegistryName(ref), ""
}
