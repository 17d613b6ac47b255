package jobspec

import (
	"cmp"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
)

// Service limits.
const (
	MaxServices   = 128      // per group, including its tasks
	MaxChecks     = 32       // per service
	maxCheckBytes = 16 << 10 // combined size of a check's body and headers
)

var (
	serviceName = regexp.MustCompile(`^(?i:[a-z0-9]|[a-z0-9][a-z0-9-]{0,61}[a-z0-9])$`)
	absoluteURL = regexp.MustCompile(`^(?i:[a-z][a-z0-9+.-]*):`)
)

// services converts the service blocks of a group and its tasks.
func (c *checker) services(job *cluster.Job, g *cluster.TaskGroup, in *api.TaskGroup, path string) {
	converted := func(list []*api.Service, path, task string) (out []*cluster.Service) {
		list = nonNil(list)
		for i, s := range list {
			out = append(out, c.service(job, g, s, element(join(path, "service"), i, len(list)), task))
		}
		return out
	}
	g.Services = converted(in.Services, path, "")
	for i, t := range nonNil(in.Tasks) {
		g.Tasks[i].Services = converted(t.Services, join(path, join("task", t.Name)), t.Name)
	}
	c.checkTaskKinds(g, path)
	c.checkUpstreams(g, path)
	c.checkTransparentProxies(g, path)
	all := g.AllServices()
	if len(all) > MaxServices {
		c.errorf(path, "has %d services; at most %d are allowed", len(all), MaxServices)
	}
	seen := map[string]bool{}
	for _, s := range all {
		key := strings.Join([]string{s.TaskName, s.Name, s.PortLabel}, " ")
		if seen[key] {
			c.errorf(path, "has two services named %s on the same port", quote(s.Name))
		}
		seen[key] = true
	}
}

func (c *checker) service(job *cluster.Job, g *cluster.TaskGroup, in *api.Service, path, task string) *cluster.Service {
	s := &cluster.Service{
		Name: in.Name, TaskName: task, Provider: cmp.Or(in.Provider, cluster.ServiceProviderConsul),
		PortLabel: in.PortLabel, AddressMode: cmp.Or(in.AddressMode, cluster.AddressModeAuto), Address: in.Address,
		Tags: in.Tags, CanaryTags: in.CanaryTags,
	}
	c.oneOf(s.Provider, join(path, "provider"), cluster.ServiceProviderConsul, cluster.ServiceProviderNomad)
	if isOtherTask(in.TaskName, s) {
		c.errorf(join(path, "task"), "is %s, but the service belongs to task %s", quote(in.TaskName), quote(task))
	}
	if s.Name == "" {
		if s.Name = "${JOB}-${TASKGROUP}"; task != "" {
			s.Name = "${BASE}"
		}
	}
	if in.Connect != nil && task == "" {
		s.Name = meshServiceName(job, g.Name, g.Meta, in)
	}
	c.serviceName(cluster.ExpandServiceName(s.Name, job.Name, g.Name, task), join(path, "name"))
	c.addressMode(g, s, s.AddressMode, join(path, "address_mode"))
	if s.AddressMode == cluster.AddressModeDriver && task == "" {
		c.errorf(join(path, "address_mode"), `is "driver", which needs a task: move the service into the task block`)
	}
	if s.Address != "" && s.AddressMode != cluster.AddressModeAuto {
		c.errorf(join(path, "address"), `has no effect unless address_mode is "auto"`)
	}
	shared := s.Provider == cluster.ServiceProviderConsul // the built-in registry is separate for each namespace
	if shared && s.Address != "" && !hasReference(s.Address) && !cluster.ValidHost(s.Address) {
		c.errorf(join(path, "address"), `%s is not an IP address or a host name: other values need provider = "nomad"`,
			quote(s.Address))
	}
	c.servicePort(g, task, s.PortLabel, join(path, "port"))
	c.onUpdate(in.OnUpdate, join(path, "on_update"))
	c.consulFields(s, in, path)
	c.connect(g, s, in.Connect, join(path, "connect"))
	if len(in.Checks) > MaxChecks {
		c.errorf(path, "has %d checks; at most %d are allowed", len(in.Checks), MaxChecks)
		return s
	}
	seen := map[string]bool{}
	for i := range in.Checks {
		at := element(join(path, "check"), i, len(in.Checks))
		check := c.check(g, s, in, &in.Checks[i], at)
		if seen[check.Name] && task != "" { // Nomad allows this in a group
			c.errorf(join(at, "name"), "the service has two checks named %s; rename one of them", quote(check.Name))
		}
		seen[check.Name] = true
		s.Checks = append(s.Checks, check)
	}
	return s
}

// serviceName checks the parts of a name that are known before the allocation is placed.
func (c *checker) serviceName(name, path string) {
	sample := cluster.Expand(name, func(string) (string, bool) { return "x", true })
	if !serviceName.MatchString(sample) {
		c.errorf(path,
			"%s is not a valid service name: use 1 to 63 letters, digits and -, starting and ending with a letter or digit",
			quote(name))
	}
}

// consulFields converts the fields of a service that only Consul stores.
func (c *checker) consulFields(s *cluster.Service, in *api.Service, path string) {
	if s.Provider == cluster.ServiceProviderNomad {
		c.warnUnused(path, `with provider "nomad"`, map[string]bool{
			"meta": len(in.Meta) > 0, "canary_meta": len(in.CanaryMeta) > 0, "weights": in.Weights != nil,
			"tagged_addresses": len(in.TaggedAddresses) > 0, "enable_tag_override": in.EnableTagOverride,
			"identity": in.Identity != nil,
		})
		return
	}
	s.Identity = c.serviceIdentity(in.Identity, join(path, "identity"))
	s.Meta = in.Meta
	s.CanaryMeta = in.CanaryMeta
	s.TaggedAddresses = in.TaggedAddresses
	s.EnableTagOverride = in.EnableTagOverride
	if w := in.Weights; w != nil {
		s.Weights = &cluster.ServiceWeights{Passing: max(w.Passing, 1), Warning: max(w.Warning, 1)}
	}
}

// warnUnused warns about each field that is set although it does not apply. Nomad accepts and ignores such fields.
func (c *checker) warnUnused(path, where string, isSet map[string]bool) {
	for _, name := range sortedKeys(isSet) {
		if isSet[name] {
			c.warnf(join(path, name), "has no effect %s", where)
		}
	}
}

// isOtherTask reports whether s belongs to a task and name refers to a different one.
func isOtherTask(name string, s *cluster.Service) bool {
	return name != "" && s.TaskName != "" && name != s.TaskName
}

// addressMode checks the address mode of service s or of one of its checks.
func (c *checker) addressMode(g *cluster.TaskGroup, s *cluster.Service, mode, path string) {
	switch {
	case mode == "":
	case !cluster.IsAllocAddressMode(mode):
		c.oneOf(mode, path, cluster.AddressModeAuto, cluster.AddressModeHost, cluster.AddressModeDriver,
			cluster.AddressModeAlloc, cluster.AddressModeAllocIPv6)
	case s.TaskName != "":
		c.errorf(path, `%s is allowed only in a group's service: move the service, or use "driver"`, quote(mode))
	case !g.Network().Addressable():
		c.warnf(path, "is %s, but the group will have no address: use a bridge or CNI network", quote(mode))
	}
}

func (c *checker) check(
	g *cluster.TaskGroup, s *cluster.Service, service *api.Service, in *api.ServiceCheck, path string,
) *cluster.ServiceCheck {
	out := &cluster.ServiceCheck{
		Name: cmp.Or(in.Name, fmt.Sprintf("service: %q check", s.Name)), Type: strings.ToLower(in.Type),
		Interval: in.Interval, Timeout: in.Timeout,
		OnUpdate:               cmp.Or(in.OnUpdate, service.OnUpdate, cluster.OnUpdateRequireHealthy),
		SuccessBeforePassing:   max(in.SuccessBeforePassing, 0),
		FailuresBeforeWarning:  max(in.FailuresBeforeWarning, 0),
		FailuresBeforeCritical: max(in.FailuresBeforeCritical, 0),
		CheckRestart:           c.checkRestart(service.CheckRestart, in.CheckRestart, join(path, "check_restart")),
	}
	c.onUpdate(in.OnUpdate, join(path, "on_update"))
	c.checkType(out, in, path)
	if out.Type != cluster.CheckScript {
		out.PortLabel = in.PortLabel
		out.AddressMode = in.AddressMode
		c.servicePort(g, s.TaskName, in.PortLabel, join(path, "port"))
		if in.PortLabel == "" && s.PortLabel == "" {
			c.errorf(join(path, "port"), "is missing, and the service has none")
		}
		c.addressMode(g, s, in.AddressMode, join(path, "address_mode"))
		if in.AddressMode == cluster.AddressModeDriver && s.TaskName == "" && !g.Network().Addressable() {
			c.warnf(join(path, "address_mode"), "has no effect in a group's service: the check uses the node's address")
		}
	}
	c.deprecated(in.Advertise != "", join(path, "advertise"))
	if in.Expose {
		c.exposeCheck(g, s, out, join(path, "expose"))
	}
	if in.Interval < time.Second {
		c.errorf(join(path, "interval"), "is %v; it must be at least 1s", in.Interval)
	}
	if in.Timeout < time.Second {
		c.errorf(join(path, "timeout"), "is %v; it must be at least 1s", in.Timeout)
	}
	if in.InitialStatus != "" {
		c.oneOf(in.InitialStatus, join(path, "initial_status"), "passing", "warning", "critical")
	}
	if s.Provider == cluster.ServiceProviderNomad {
		c.warnUnused(path, `with provider "nomad"`,
			map[string]bool{"initial_status": in.InitialStatus != "", "notes": in.Notes != ""})
	} else {
		out.InitialStatus = in.InitialStatus
		out.Notes = in.Notes
	}
	if isOtherTask(in.TaskName, s) {
		c.warnf(join(path, "task"), "has no effect, because the service belongs to task %s", quote(s.TaskName))
	}
	out.TaskName = c.checkTask(g, out, cmp.Or(s.TaskName, in.TaskName, service.TaskName), join(path, "task"))
	if t := g.Task(out.TaskName); t != nil && t.Driver == DriverONNX && out.Type == cluster.CheckScript {
		c.errorf(join(path, "type"), "a script cannot run in an onnx task, where it could read the model and the "+
			"worker's key: use an http check of /v2/health/ready")
	}
	return out
}

// checkType converts the fields that depend on the check's type.
func (c *checker) checkType(out *cluster.ServiceCheck, in *api.ServiceCheck, path string) {
	switch out.Type {
	case cluster.CheckHTTP:
		c.httpCheck(out, in, path)
	case cluster.CheckGRPC:
		out.GRPCService = in.GRPCService
		out.GRPCUseTLS = in.GRPCUseTLS
	case cluster.CheckScript:
		out.Command = in.Command
		out.Args = in.Args
		if in.Command == "" {
			c.errorf(join(path, "command"), "is missing: name the program that the check runs inside the task")
		}
	case "":
		c.errorf(join(path, "type"), "is missing: use http, tcp, grpc or script")
	default:
		c.oneOf(out.Type, join(path, "type"), cluster.CheckHTTP, cluster.CheckTCP, cluster.CheckGRPC, cluster.CheckScript)
	}
	isHTTP := out.Type == cluster.CheckHTTP
	isGRPC := out.Type == cluster.CheckGRPC
	isScript := out.Type == cluster.CheckScript
	usesTLS := isHTTP || isGRPC // an HTTP check may be redirected to HTTPS
	if usesTLS {
		out.TLSServerName = in.TLSServerName
		out.TLSSkipVerify = in.TLSSkipVerify
	}
	c.warnUnused(path, "in a check of type "+out.Type, map[string]bool{
		"path":            !isHTTP && in.Path != "",
		"protocol":        !isHTTP && in.Protocol != "",
		"method":          !isHTTP && in.Method != "",
		"body":            !isHTTP && in.Body != "",
		"header":          !isHTTP && len(in.Header) > 0,
		"grpc_service":    !isGRPC && in.GRPCService != "",
		"grpc_use_tls":    !isGRPC && in.GRPCUseTLS,
		"tls_server_name": !usesTLS && in.TLSServerName != "",
		"tls_skip_verify": !usesTLS && in.TLSSkipVerify,
		"command":         !isScript && in.Command != "",
		"args":            !isScript && len(in.Args) > 0,
		"port":            isScript && in.PortLabel != "",
		"address_mode":    isScript && in.AddressMode != "",
	})
}

func (c *checker) httpCheck(out *cluster.ServiceCheck, in *api.ServiceCheck, path string) {
	out.Path = in.Path
	out.Protocol = cmp.Or(in.Protocol, "http")
	out.Method = cmp.Or(in.Method, http.MethodGet)
	out.Body = in.Body
	out.Header = in.Header
	switch {
	case in.Path == "":
		c.errorf(join(path, "path"), `is missing: use a path such as "/health"`)
	case absoluteURL.MatchString(in.Path):
		c.errorf(join(path, "path"), `%s is a URL: use a path such as "/health"`, quote(in.Path))
	}
	if !slices.Contains([]string{"http", "https"}, strings.ToLower(out.Protocol)) && !hasReference(out.Protocol) {
		c.warnf(join(path, "protocol"), "is %s, so the check can never pass: use http or https", quote(out.Protocol))
	}
	size := len(in.Body)
	for name, values := range in.Header {
		size += len(name) + len(strings.Join(values, ""))
	}
	if size > maxCheckBytes {
		c.errorf(path, "has %d bytes of body and headers; at most %d are allowed", size, maxCheckBytes)
	}
}

func hasReference(text string) bool { return strings.Contains(text, "${") }

// checkRestart converts a check's check_restart block. Unset fields are inherited from the service.
func (c *checker) checkRestart(service, check *api.CheckRestart, path string) *cluster.CheckRestart {
	r := &cluster.CheckRestart{Grace: time.Second}
	for _, from := range []*api.CheckRestart{service, check} {
		if from != nil {
			r.Grace = or(from.Grace, r.Grace)
			r.Limit = cmp.Or(from.Limit, r.Limit)
			r.IgnoreWarnings = r.IgnoreWarnings || from.IgnoreWarnings
		}
	}
	if r.Limit < 0 {
		c.errorf(join(path, "limit"), "must not be negative")
	}
	c.notNegative(r.Grace, join(path, "grace"))
	if r.Limit == 0 {
		return nil // a limit of 0 disables restarts, as in Nomad
	}
	return r
}

// checkTask returns the name of the task that a health check applies to. That task runs the check's script and is
// restarted by the check_restart block. The name argument is the task specified in the job, or "".
func (c *checker) checkTask(g *cluster.TaskGroup, check *cluster.ServiceCheck, name, path string) string {
	var names []string
	for _, t := range g.Tasks {
		names = append(names, t.Name)
	}
	isScript := check.Type == cluster.CheckScript
	switch {
	case name != "" && !slices.Contains(names, name):
		c.errorf(path, "the group has no task %s%s", quote(name), c.suggest(name, names))
	case !isScript && check.CheckRestart == nil:
		return ""
	case len(names) == 1:
		return names[0]
	case isScript && name == "":
		c.errorf(path, "is missing: name the task in which the script runs%s", known(names))
	}
	return name
}

// servicePort checks that label is a port number or names a port that the task can use.
func (c *checker) servicePort(g *cluster.TaskGroup, task, label, path string) {
	labels := g.PortLabels(g.Task(task))
	if label == "" || hasReference(label) || slices.Contains(labels, label) {
		return
	}
	report := c.errorf
	if task == "" {
		report = c.warnf // Nomad does not validate the ports of a group's services
	}
	switch n, err := strconv.Atoi(label); {
	case err != nil:
		report(path, "the group's network has no port %s%s", quote(label), c.suggest(label, labels))
	case n < 1 || n > 65535:
		report(path, "is %d; use a port label from the group's network or a number between 1 and 65535", n)
	}
}

func (c *checker) onUpdate(v, path string) {
	if v != "" {
		c.oneOf(v, path, cluster.OnUpdateRequireHealthy, cluster.OnUpdateIgnoreWarnings, cluster.OnUpdateIgnore)
	}
}
