// Package monitoring holds alert rules, runbooks, dashboards and the log collector's configuration. Its tests check
// them.
package monitoring

import "embed"

// Alerts holds the rules and Alertmanager's routes, under their paths in this directory.
//
//go:embed rules/*.yml alertmanager.yml
var Alerts embed.FS
