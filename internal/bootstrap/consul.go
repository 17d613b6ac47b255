package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/consul"
)

// ConsulScheme marks an entry of --server or --retry-join as the name of a Consul service.
const ConsulScheme = "consul://"

// serversFile holds the addresses that were last found in Consul. It is in the data directory.
const serversFile = "consul-servers.json"

// Tags of the platform's services.
const (
	TagHTTP = "http"
	TagRPC  = "rpc"
	TagRaft = "raft"
)

// serviceName matches the service names that work in DNS.
var serviceName = regexp.MustCompile(`^[a-zA-Z0-9]([a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?$`)

// datacenterName matches the names that Consul allows for a datacenter, and "" for the local one.
var datacenterName = regexp.MustCompile(`^[a-zA-Z0-9_-]{0,64}$`)

// Consul holds the settings with which a server, agent or gateway registers itself and finds the servers.
type Consul struct {
	consul.Config
	Register bool     // register the process
	Service  string   // name under which it is registered
	Tags     []string // in addition to the tags of its ports
	ForJobs  bool     // jobs use Consul even if the process does not
}

// Check validates the settings, and the Consul services among the values of the named flag. The role's usual
// service name is defaultService.
func (c Consul) Check(defaultService, flag string, servers []string) error {
	var errs []error
	_, services := splitServers(servers)
	for _, s := range services {
		if !serviceName.MatchString(s.Service) || !datacenterName.MatchString(s.Datacenter) {
			errs = append(errs, fmt.Errorf("--%s %q: want consul://SERVICE or consul://SERVICE?dc=DATACENTER, "+
				"with names of letters, digits and hyphens", flag, ConsulScheme+s.String()))
		}
	}
	if c.Register && !serviceName.MatchString(c.Service) {
		errs = append(errs, fmt.Errorf("--consul-service %q: want at most 63 letters, digits and hyphens", c.Service))
	}
	for _, tag := range c.Tags {
		if slices.Contains([]string{TagHTTP, TagRPC, TagRaft}, tag) {
			errs = append(errs, fmt.Errorf("--consul-tag %q: this tag identifies a port; choose another", tag))
		}
	}
	customized := c.Service != defaultService || len(c.Tags) > 0
	if customized && !c.Register {
		errs = append(errs, errors.New("--consul-service and --consul-tag require --consul-register"))
	}
	switch needed := c.Register || len(services) > 0; {
	case c.Address == "none" && needed:
		errs = append(errs, errors.New("--consul-register and consul:// need Consul: remove --consul-addr none"))
	case c.Address != "none" && (needed || c.ForJobs):
		errs = append(errs, c.Validate())
	}
	return errors.Join(errs...)
}

// splitServers separates fixed addresses from Consul services.
func splitServers(servers []string) (fixed []string, services []consul.Target) {
	for _, s := range servers {
		if name, ok := strings.CutPrefix(s, ConsulScheme); ok {
			service, datacenter, _ := strings.Cut(name, "?dc=")
			services = append(services, consul.Target{Service: service, Datacenter: datacenter})
		} else {
			fixed = append(fixed, s)
		}
	}
	return fixed, services
}

// Servers holds the servers that --server or --retry-join names.
type Servers struct {
	Fixed  []string
	finder *consul.Finder // nil if there is no Consul service
	watch  *memberWatch   // nil without Search.API
}

// Search describes which servers a process looks for.
type Search struct {
	Servers []string // Addresses and consul:// services
	Tag     string   // the port to look for
	Region  string
	DataDir string // keeps the last result, for a start without Consul
	TLS     bool   // without it, only loopback addresses are accepted

	API, CA string // URL of a server that lists the others, or ""; and the PEM file of its CA
}

// Find returns the servers. The caller must call Follow to keep them up to date.
func (c Consul) Find(ctx context.Context, s Search, log *slog.Logger) (list Servers, err error) {
	if s.API != "" {
		list.watch = newMemberWatch(s.API, s.CA, filepath.Join(s.DataDir, membersFile), log)
	}
	q := consul.Query{Tag: s.Tag, Region: s.Region, File: filepath.Join(s.DataDir, serversFile)}
	if list.Fixed, q.Services = splitServers(s.Servers); len(q.Services) == 0 {
		return list, nil
	}
	if !s.TLS {
		q.Check = func(address string) error {
			if !IsLoopback(address) {
				return fmt.Errorf("%s is not a loopback address: configure TLS to use it", address)
			}
			return nil
		}
	}
	list.finder, err = consul.NewFinder(ctx, c.Config, q, log.With("part", "consul"))
	return list, err
}

// Discover returns the function that lists the addresses from Consul, or nil if Consul is not used.
func (l Servers) Discover() func() []string {
	if l.finder == nil {
		return nil
	}
	return l.finder.Addresses
}

// Addresses returns the fixed addresses and those that were last found. The caller may modify the result.
func (l Servers) Addresses() []string {
	all := slices.Clone(l.Fixed)
	if l.finder != nil {
		all = append(all, l.finder.Addresses()...)
	}
	if l.watch != nil {
		all = append(all, l.watch.last.Load().Servers...)
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// Follow keeps the addresses up to date until ctx is canceled, and calls changed after each update from Consul.
func (l Servers) Follow(ctx context.Context, g *errgroup.Group, changed func()) {
	if l.watch != nil {
		g.Go(func() error {
			l.watch.run(ctx)
			return nil
		})
	}
	if l.finder != nil {
		g.Go(func() error {
			l.finder.Run(ctx, changed)
			return nil
		})
	}
}

// Announce keeps a process registered until ctx is canceled. The returned context is canceled after the services have
// been removed, so a process that serves with it leaves Consul before it starts to drain.
func (c Consul) Announce(
	ctx context.Context, g *errgroup.Group, process consul.Process, region, version string, log *slog.Logger,
) context.Context {
	if !c.Register {
		return ctx
	}
	meta := consul.PlatformMeta(region, version)
	maps.Copy(meta, process.Meta)
	process.Meta = meta
	process.Service = c.Service
	process.Tags = c.Tags
	serving, stop := context.WithCancel(context.WithoutCancel(ctx))
	g.Go(func() error {
		defer stop()
		a, err := consul.NewAnnouncer(c.Config, process, log.With("part", "consul"))
		if err == nil {
			a.Run(ctx)
		}
		return err
	})
	return serving
}
