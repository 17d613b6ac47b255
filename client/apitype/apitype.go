// Package apitype defines the types shared by the HTTP API's server and its Go client. They cover the bodies of
// rxvision-specific routes and the encoding of error codes. The compatibility promise of package client applies.
package apitype

import (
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

// AliasRequest moves an alias. Either Version or Rollback must be set.
type AliasRequest struct {
	Version  uint64
	Rollback bool    `json:",omitempty"` // return to the version before the current one was promoted
	Force    bool    `json:",omitempty"` // accept a version that would break the alias's clients
	Expect   *uint64 `json:",omitempty"` // fail unless the alias points at this version now
}

// AliasResponse is a model after a request to move one of its aliases.
type AliasResponse struct {
	cluster.Model
	Move    uint64 // the Index of the alias's latest move in the model's history; 0 if there is none
	Changed bool   // the request made that move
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
