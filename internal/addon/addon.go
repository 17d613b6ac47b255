// Package addon names the programs that a region can run for itself: MLflow, and Prometheus with Alertmanager. Their
// jobs are in jobs/addons, whose DESIGN.md explains how the servers reach them.
package addon

import "github.com/rxvision/rxvision/cluster"

// Namespace holds the jobs. Whoever may submit or enter jobs there can read the runs and metrics of all tenants.
const Namespace = cluster.SystemNamespace

// NewNamespace returns the first settings of Namespace.
func NewNamespace() *cluster.Namespace {
	return &cluster.Namespace{
		Name: Namespace, Description: "MLflow, monitoring and webhooks; only for operators",
		Meta: map[string]string{cluster.MetaMaxCheckpointGB: "8192"}, // each kept state counts in full
	}
}

// An Addon is a job with one task, which serves HTTP on the loopback interface of its own network.
type Addon struct {
	Name string // of the job, of its task, and of the command that starts it
	Port uint16
}

// The add-ons.
var (
	MLflow     = Addon{Name: "mlflow", Port: 5000}
	Monitoring = Addon{Name: "monitoring", Port: 9090} // the port of Prometheus
)

// Job returns the key of the add-on's job.
func (a Addon) Job() cluster.JobKey { return cluster.JobKey{Namespace: Namespace, ID: a.Name} }

// IsJob reports whether a job is that of an add-on.
func IsJob(job cluster.JobKey) bool { return job == MLflow.Job() || job == Monitoring.Job() }
