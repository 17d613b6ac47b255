// Package monitoring has no code. Its folder holds alert rules, runbooks, dashboards and the log collector's
// configuration, and its tests check them.
package monitoring
