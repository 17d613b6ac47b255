// Package jobs holds the job files of `rxvision dev --demo`, and those of the add-ons.
package jobs

import "embed"

//go:generate go run -C templates .

// Files holds the demo's jobs under their paths in this directory.
//
//go:embed examples/fashion.nomad.hcl examples/resume.nomad.hcl
var Files embed.FS

// Addons holds the jobs of the add-ons and their programs, likewise.
//
//go:embed addons/*.nomad.hcl addons/run_*.py addons/mlflow_shares.py addons/supervise.py
var Addons embed.FS
