// Package jobgen writes the job files behind short commands such as `rxvision model deploy`. Its functions are pure.
package jobgen

import (
	"cmp"
	_ "embed"
	"errors"
	"fmt"
	"math"
	"net/url"
	"strconv"
	"strings"
	"text/template"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/modelconfig"
)

// MetaDeploy is the key in a job's meta block that holds its Deployment, in the form of a URL query.
const MetaDeploy = "rxvision_model_deploy"

// DefaultAlias is the alias that a deployed job follows by default.
const DefaultAlias = "production"

// Limits of the settings.
const (
	maxGPUs      = 64
	maxReplicas  = 10_000
	minMemoryMiB = 64
	maxMemoryMiB = 1 << 24
)

// A Deployment holds the settings of a job that serves a model.
type Deployment struct {
	Model, Namespace string
	Alias            string
	MilliGPUs        int // thousandths of one GPU, or a multiple of 1000
	Min, Max         int // replicas
	MemoryMiB        int
	FixedMemory      bool // the user chose MemoryMiB
	Bridge           bool // see NeedsBridge
}

// NeedsBridge reports whether a namespace refuses groups on the node's network, as a closed one does.
// It returns false for nil.
func NeedsBridge(n *cluster.Namespace) bool {
	if !n.HasNetworkSettings() {
		return false
	}
	// An empty group uses the node's network, and has no other setting that could be refused.
	return len(n.GroupProblems(&cluster.Job{}, &cluster.TaskGroup{})) > len(n.JobProblems(&cluster.Job{}))
}

// NewDeployment returns the default settings.
func NewDeployment(namespace, model string) Deployment {
	return Deployment{Model: model, Namespace: namespace, Alias: DefaultAlias, Min: 1, Max: 1}
}

// Set applies the values of alias, gpu, replicas and memory that are not empty. It reports all invalid ones.
func (d *Deployment) Set(values url.Values) error {
	var errs []error
	for _, s := range []struct {
		name string
		set  func(string) error
	}{{"alias", d.setAlias}, {"gpu", d.setGPU}, {"replicas", d.setReplicas}, {"memory", d.setMemory}} {
		if text := values.Get(s.name); text != "" {
			if err := s.set(text); err != nil {
				errs = append(errs, fmt.Errorf("%s %.40q: %w", s.name, text, err))
			}
		}
	}
	return errors.Join(errs...)
}

func (d *Deployment) setAlias(text string) error {
	d.Alias = text
	return cluster.ValidAlias(text)
}

func (d *Deployment) setGPU(text string) (err error) {
	d.MilliGPUs, err = parseGPUs(text)
	return err
}

// parseGPUs returns thousandths of a GPU.
func parseGPUs(text string) (int, error) {
	n, err := strconv.ParseFloat(text, 64)
	isShare := n >= 0.001 && n < 1
	isWhole := n >= 0 && n <= maxGPUs && n == math.Trunc(n)
	if err != nil || (!isShare && !isWhole) {
		return 0, errors.New("use a share of one GPU such as 0.5, a whole number of GPUs, or 0")
	}
	return int(math.Round(n * 1000)), nil
}

func (d *Deployment) setReplicas(text string) error {
	low, high, isRange := strings.Cut(text, ":")
	if !isRange {
		high = low
	}
	var lowErr, highErr error
	d.Min, lowErr = strconv.Atoi(low)
	d.Max, highErr = strconv.Atoi(high)
	inOrder := 0 <= d.Min && max(1, d.Min) <= d.Max && d.Max <= maxReplicas
	if errors.Join(lowErr, highErr) != nil || !inOrder {
		return fmt.Errorf("use a number from 1 to %d, or a range such as 0:10", maxReplicas)
	}
	return nil
}

func (d *Deployment) setMemory(text string) (err error) {
	d.FixedMemory = text != "auto"
	if !d.FixedMemory {
		return nil
	}
	d.MemoryMiB, err = strconv.Atoi(text)
	if err != nil || d.MemoryMiB < minMemoryMiB || d.MemoryMiB > maxMemoryMiB {
		return fmt.Errorf(`use a number of MiB, at least %d, or "auto"`, minMemoryMiB)
	}
	return nil
}

// Settings returns the values that Set reads.
func (d *Deployment) Settings() url.Values {
	memory := "auto"
	if d.FixedMemory {
		memory = strconv.Itoa(d.MemoryMiB)
	}
	return url.Values{
		"alias": {d.Alias}, "gpu": {fmt.Sprint(float64(d.MilliGPUs) / 1000)},
		"replicas": {fmt.Sprintf("%d:%d", d.Min, d.Max)}, "memory": {memory},
	}
}

// String summarizes the settings.
func (d *Deployment) String() string {
	replicas := errtext.Count(d.Max, "replica")
	if d.Min != d.Max {
		replicas = fmt.Sprintf("%d to %d replicas", d.Min, d.Max)
	}
	gpus := fmt.Sprintf("%g GPUs", float64(d.MilliGPUs)/1000)
	if d.MilliGPUs == 1000 {
		gpus = "1 GPU"
	}
	return fmt.Sprintf("%s, each with %d MiB and %s", replicas, d.MemoryMiB, gpus)
}

// ResetMemory lets MakeRoom lower the memory.
func (d *Deployment) ResetMemory() {
	if !d.FixedMemory {
		d.MemoryMiB = 0
	}
}

// MakeRoom raises the memory to what a version needs, unless the user has chosen it.
func (d *Deployment) MakeRoom(v *cluster.ModelVersion) {
	const (
		stepMiB     = 256
		decodingMiB = 128  // for the processes that decode photos
		cudaMiB     = 2048 // for CUDA's libraries, which the check does not load
	)
	if d.FixedMemory {
		return
	}
	measured, _ := strconv.Atoi(v.Properties[modelconfig.MemoryProperty]) // older versions have none
	peak := cmp.Or(max(0, measured), stepMiB/2+2*int(v.Bytes()>>20))

	need := 2*min(peak, maxMemoryMiB) + decodingMiB // a worker lets request bodies take half of its memory
	if d.MilliGPUs > 0 {
		need += cudaMiB
	}
	d.MemoryMiB = max(d.MemoryMiB, (need+stepMiB-1)/stepMiB*stepMiB)
}

//go:embed deploy.nomad.hcl.tmpl
var deployText string

// HCL returns the job file, with the allowed number of replicas that is nearest to count, and at least one.
// If managed is set, the job records its settings.
//
// Servers recognize a job that nobody has edited by writing it again. A change to the template therefore makes them
// leave all earlier jobs alone.
func (d *Deployment) HCL(count int, managed bool) string {
	meta := ""
	if managed {
		meta = fmt.Sprintf("%s = %q", MetaDeploy, d.Settings().Encode())
	}
	var text strings.Builder
	t := template.Must(template.New("").Parse(deployText))
	_ = t.Execute(&text, struct { // the template and its data are fixed
		*Deployment
		Meta        string
		Count, GPUs int
	}{d, meta, min(max(1, d.Min, count), d.Max), d.MilliGPUs / 1000})
	return text.String()
}
