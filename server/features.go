package server

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// featureConfig returns the settings with which a server reads the Feast registries.
func (c *Config) featureConfig() feast.Config {
	return feast.Config{Files: c.FeatureStores, DefinitionsOnly: true}
}

// openFeatures implements api.FeatureRegistry. Jobs with features are rare and often follow `feast apply` at once, so
// each one loads the registries anew.
func (p *process) openFeatures(ctx context.Context) (
	describe func(*cluster.TaskFeatures, func(project, view string) error) error, release func(), err error,
) {
	cfg := p.conf.featureConfig()
	cfg.Logger = p.log.With("part", "features")
	projects, err := feast.Open(cfg)
	if err != nil {
		cfg.Logger.Error("cannot read the settings of a Feast project", "error", err)
		return nil, nil, cluster.Errorf(cluster.CodeUnavailable, "the server cannot read its --feature-store: see its log")
	}
	return func(f *cluster.TaskFeatures, mayRead func(project, view string) error) error {
		return describeService(ctx, projects, f, mayRead)
	}, projects.Close, nil
}

func describeService(
	ctx context.Context, projects *feast.Projects, f *cluster.TaskFeatures, mayRead func(project, view string) error,
) error {
	// Those who may read no view of a project learn nothing about it, not even whether it exists.
	project, err := projects.Project(f.Project)
	if err != nil {
		return cmp.Or(mayRead(f.Project, "*"), error(cluster.Errorf(cluster.CodeInvalid,
			"unknown Feast project %q: no --feature-store of the servers has it", f.Project)))
	}
	plan, err := project.Service(f.Service)
	if oip.StatusOf(err) == http.StatusServiceUnavailable { // Open waits only briefly
		project.Reload(ctx)
		plan, err = project.Service(f.Service)
	}
	isReadable := func(view string) bool { return mayRead(project.Name, view) == nil }
	if denied := mayRead(project.Name, "*"); denied != nil && !slices.ContainsFunc(project.Views(), isReadable) {
		return denied
	}
	if oip.StatusOf(err) == http.StatusServiceUnavailable {
		return cluster.Errorf(cluster.CodeUnavailable, "the server cannot load the registry of Feast project %q: "+
			"run `feast apply` if it is new, or see the server's log", project.Name)
	}
	if about, ok := errors.AsType[*feast.ViewError](err); ok {
		if denied := mayRead(project.Name, about.View); denied != nil {
			return denied
		}
	}
	if err != nil {
		return cluster.Errorf(cluster.CodeInvalid, "%v", err)
	}
	for _, view := range plan.Views {
		if denied := mayRead(project.Name, view); denied != nil {
			return denied
		}
	}

	f.Project = project.Name
	f.Views = plan.Views
	for _, in := range plan.Inputs {
		key := featureField(in.Name, in.Type)
		if key.Datatype == "" || key.List {
			return cluster.Errorf(cluster.CodeInvalid, "service %q needs the request data %q of type %s, "+
				"but a model's callers can send only numbers, booleans and strings", f.Service, in.Name, in.Type)
		}
		f.Keys = append(f.Keys, key)
	}
	for _, from := range plan.Features {
		feature := featureField(from.Alias+":"+from.Name, from.Type)
		feature.View = from.View
		feature.Length = int64(from.Length)
		f.Features = append(f.Features, feature)
	}
	return nil
}

// featureDatatypes maps Feast's types to those of tensors. A timestamp is in seconds.
var featureDatatypes = map[feast.Type]oip.Datatype{
	feast.Bool: oip.BOOL, feast.Int32: oip.INT32, feast.Int64: oip.INT64, feast.Timestamp: oip.INT64,
	feast.Float32: oip.FP32, feast.Float64: oip.FP64, feast.Bytes: oip.BYTES, feast.String: oip.BYTES,
	feast.JSON: oip.BYTES, feast.UUID: oip.BYTES, feast.TimeUUID: oip.BYTES, feast.Decimal: oip.BYTES,
}

func featureField(name string, t feast.Type) cluster.FeatureField {
	elem, isList := t.Elem()
	return cluster.FeatureField{Name: name, Type: t.String(), Datatype: string(featureDatatypes[elem]), List: isList}
}
