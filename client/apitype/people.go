package apitype

import (
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// Roles of a person in a team.
const (
	RoleViewer = "viewer" // reads jobs, logs, files and models
	RoleMember = "member" // also runs and enters jobs, manages secrets, and deploys and calls models
)

// TeamRequest is the body of PUT /v1/teams/NAME.
type TeamRequest struct {
	GPUs *int64 // whole GPUs that the team is guaranteed; nil keeps its quota, or sets none
	TeamLimits
	// Unset names the limits to remove: gpus, max-gpus, cpu, memory, default-time, max-time or max-idle.
	Unset []string `json:",omitempty"`

	// In the remaining fields, nil keeps the setting. A new team is closed, and has no grants.
	ClosedNetwork *bool   `json:",omitempty"` // true also adds the other defaults that an older team lacks
	HostNetwork   *bool   `json:",omitempty"` // jobs may name host mode, and any static port
	StaticPorts   *string `json:",omitempty"` // that jobs may name, such as "443,8000-8100"
	Webhook       *string `json:",omitempty"` // URL that gets messages about the team's runs and models; "" removes it
}

// MaxWebhookBytes limits the URL of a webhook.
const MaxWebhookBytes = 4096

// TeamLimits holds a team's optional limits. Nil means no limit in a Team, and no change in a TeamRequest.
type TeamLimits struct {
	MaxGPUs     *int64         `json:",omitempty"` // including borrowed ones
	CPU         *int64         `json:",omitempty"` // in MHz
	MemoryMiB   *int64         `json:",omitempty"`
	DefaultTime *time.Duration `json:",omitempty"` // of a run that names no time limit
	MaxTime     *time.Duration `json:",omitempty"`
	MaxIdle     *time.Duration `json:",omitempty"` // for which a run may hold GPUs without using them
}

// A Team is a namespace that has a policy for each role.
type Team struct {
	Name string
	GPUs *int64 // nil: unlimited
	TeamLimits

	ClosedNetwork bool     // its jobs get private networks, which other teams cannot reach
	HostNetwork   bool     // its jobs may use the node's network
	StaticPorts   string   `json:",omitempty"` // that its jobs may use even without HostNetwork
	HasWebhook    bool     `json:",omitempty"`
	Warnings      []string `json:",omitempty"` // what the operator still has to do
}

// A Person holds a token for a team, a management token, or a token from a login.
type Person struct {
	Name       string
	Roles      map[string]string // by team
	Management bool
	AuthMethod string // of the person's login, if any
	Keys       int
}

// PersonRequest is the body of PUT /v1/people/NAME.
type PersonRequest struct {
	Team     string
	Role     string // "" keeps the person's role, or selects RoleMember
	NewToken bool   // replace the person's token, and keep their keys
}

// PersonAdded is the response to a PersonRequest.
type PersonAdded struct {
	Role   string
	Secret string // of a new token, which cannot be read again; "" if the person keeps theirs
}

// PersonRemoved is the response of DELETE /v1/people/NAME.
type PersonRemoved struct {
	RevokedKeys, HandedKeys []string
	Jobs                    []cluster.JobKey // those that the person has submitted and that have not ended
	AuthMethod              string           // set if the person can log in again
}

// KeyRequest is the body of PUT /v1/keys.
type KeyRequest struct {
	Name   string
	Models []string
	// Lifetime is at least a minute. Zero selects DefaultKeyLifetime, or less if the caller's token expires earlier.
	Lifetime  time.Duration
	PerMinute int64 // requests at each gateway; 0: unlimited
}

// DefaultKeyLifetime is the lifetime of a key whose request names none.
const DefaultKeyLifetime = 90 * 24 * time.Hour

// A Key is a token that may only call models.
type Key struct {
	AccessorID, Name, Owner string
	Models                  []string
	Denied                  []string // those of Models that the key or its owner may no longer call
	PerMinute               int64
	Expires                 cluster.Time
	Requests                int64  // answered in the current month
	Secret                  string `json:",omitempty"` // only when the key is created
}
