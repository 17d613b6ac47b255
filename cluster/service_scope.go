package cluster

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"strconv"
	"strings"
)

// Limits on expansion. Without them, variables that refer to each other could exhaust a server's memory.
const (
	maxExpansionDepth = 3
	maxExpansionBytes = 64 << 10 // total bytes substituted by one ServiceScope
)

// A ServiceScope resolves the variables and addresses of one service of an allocation. Servers and agents both use it,
// so a service gets the same values in the built-in registry and in Consul. It is not safe for concurrent use.
type ServiceScope struct {
	Node    *Node
	Job     *Job
	Alloc   *Allocation
	Task    string            // "" for a group service
	Network *TaskNetwork      // may be nil
	Env     map[string]string // the task's actual environment, which only the agent knows; may be nil

	vars        map[string]string // built on first use
	substituted int               // bytes
}

// ExpandServiceName replaces the short variables that Nomad defines for service names, such as ${JOB}.
func ExpandServiceName(name, job, group, task string) string {
	return Expand(name, func(variable string) (string, bool) {
		value, found := serviceNameVariables(job, group, task)[variable]
		return value, found
	})
}

func serviceNameVariables(job, group, task string) map[string]string {
	return map[string]string{
		"JOB": job, "TASKGROUP": group, "GROUP": group, "TASK": cmp.Or(task, "group"),
		"BASE": strings.TrimSuffix(job+"-"+group+"-"+task, "-"),
	}
}

// variables returns all variables that can be derived from the node, job and allocation. Their values may refer to
// other variables.
func (s *ServiceScope) variables() map[string]string {
	if s.vars != nil {
		return s.vars
	}
	task := &Task{}
	if g := s.Job.Group(s.Alloc.TaskGroup); g != nil {
		task = cmp.Or(g.Task(s.Task), task)
	}
	s.vars = serviceNameVariables(s.Job.Name, s.Alloc.TaskGroup, s.Task)
	maps.Copy(s.vars, NodeVariables(s.Node, s.Job.Region))
	maps.Copy(s.vars, AllocVariables(s.Node, s.Job.Region, s.Job, s.Alloc, s.Task))
	maps.Insert(s.vars, MetaVariables(s.Job, s.Alloc.TaskGroup, task))
	maps.Copy(s.vars, task.Env)
	return s.vars
}

// Expand replaces the ${…} references in text. It leaves unknown references unchanged.
func (s *ServiceScope) Expand(text string) string { return s.expand(text, 0) }

func (s *ServiceScope) expand(text string, depth int) string {
	return Expand(text, func(name string) (string, bool) {
		if label, ok := strings.CutPrefix(name, "NOMAD_PORT_"); ok && s.Network != nil && s.Network.PortMap[label] != 0 {
			return strconv.Itoa(s.Network.PortMap[label]), true
		}
		value, final := s.Env[name]
		found := final
		if !final {
			value, found = s.variables()[name]
		}
		if !found || depth >= maxExpansionDepth || s.substituted+len(value) > maxExpansionBytes {
			return "", false
		}
		s.substituted += len(value)
		if final {
			return value, true
		}
		return s.expand(value, depth+1), true
	})
}

// ExpandAll returns a copy of list with each element expanded. The result is never nil.
func (s *ServiceScope) ExpandAll(list []string) []string {
	out := make([]string, len(list))
	for i, text := range list {
		out[i] = s.Expand(text)
	}
	return out
}

// Name returns the service's expanded name. Nomad's short variables, such as ${JOB}, take precedence over environment
// variables with the same name.
func (s *ServiceScope) Name(svc *Service) string {
	return s.Expand(ExpandServiceName(svc.Name, s.Job.Name, s.Alloc.TaskGroup, s.Task))
}

// Tags returns the service's expanded tags. A canary uses CanaryTags instead, if the service has any.
func (s *ServiceScope) Tags(svc *Service) []string {
	if s.Alloc.Canary() && len(svc.CanaryTags) > 0 {
		return s.ExpandAll(svc.CanaryTags)
	}
	return s.ExpandAll(svc.Tags)
}

var hostSyntax = regexp.MustCompile(`^(\w[\w.-]{0,252}|[[:xdigit:]]{0,4}:[[:xdigit:]]{0,4}:[[:xdigit:]:.]{0,40})$`)

// ValidHost reports whether text has the form of a host name or an IP address. Other tenants copy the addresses in
// Consul's catalog into their configuration files and URLs, so those must have no other characters.
func ValidHost(text string) bool { return hostSyntax.MatchString(text) }

// Endpoint returns the host and port number of a service or check. The port argument is a label, a number or "".
//
// The address mode selects the IP address of the node, the allocation or the task. A task without its own IP address
// uses the allocation's, or else the node's. A non-empty address argument overrides the mode.
//
// If the address or port cannot be resolved, Endpoint returns an error together with a valid host.
func (s *ServiceScope) Endpoint(mode, address, port string) (host string, number int, err error) {
	address = s.Expand(address)
	port = s.Expand(port)
	mapping, labeled := s.Alloc.LookupPort(s.Task, port)
	host = cmp.Or(address, mapping.HostIP, s.Node.Attributes["unique.network.ip-address"])
	number = mapping.Value
	if n := s.Network; n != nil && address == "" {
		if mode == AddressModeDriver || mode == AddressModeAuto && n.Advertise {
			host = n.IP
			number = cmp.Or(n.PortMap[port], mapping.Inside())
		}
	}
	own := s.allocAddress(mode)
	switch {
	case address != "":
	case own != "":
		host = own
		number = mapping.Inside()
	case IsAllocAddressMode(mode):
		return host, number, fmt.Errorf("address_mode is %q, but the allocation has no such address: "+
			"use a bridge or CNI network that assigns one", mode)
	}
	if labeled || port == "" {
		return host, number, nil
	}
	parsed, err := strconv.ParseUint(port, 10, 16)
	if err != nil {
		return host, 0, fmt.Errorf("the allocation has no port %q: add it to the group's network block", port)
	}
	return host, int(parsed), nil
}

// allocAddress returns the address in the allocation's own network that an address mode selects, or "".
func (s *ServiceScope) allocAddress(mode string) string {
	switch status := s.Alloc.NetworkStatus; {
	case status == nil:
		return ""
	case mode == AddressModeAllocIPv6:
		return status.AddressIPv6
	case mode == AddressModeAlloc, mode == AddressModeDriver && s.Network == nil:
		return status.Address
	}
	return ""
}
