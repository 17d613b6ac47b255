package cluster

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// Limits on names in Consul.
const (
	MaxConsulNames     = 10_000 // claimed by one namespace
	MaxConsulNameBytes = 512
)

// A ConsulName records which namespace first used a service name in Consul. Consul has one catalog for all namespaces.
type ConsulName struct {
	Name      string // see ConsulNameKey
	Namespace string
	JobID     string
	AllocID   string // "" if the name was known when the job was registered
}

// ConsulNameKey returns the form of a name that has an owner. Consul ignores case, and the identity of a service
// includes the name of its sidecar.
func ConsulNameKey(name string) string {
	name = strings.ToLower(name)
	for {
		service, sidecar := strings.CutSuffix(name, "-sidecar-proxy")
		if !sidecar || service == "" {
			return name
		}
		name = service
	}
}

// ValidConsulName reports whether a namespace can claim a name. To Consul, * stands for all services.
func ValidConsulName(name string) bool {
	unsafe := func(r rune) bool { return r <= ' ' || r > '~' || strings.ContainsRune(`*"\`, r) }
	return name != "" && len(name) <= MaxConsulNameBytes && !strings.ContainsFunc(name, unsafe)
}

// ReservedConsulName reports whether a name belongs to the platform, or to a system that it runs beside.
func ReservedConsulName(name string) bool { return reservedStem(ConsulNameKey(name)) != "" }

// reservedStem returns the text with which a pattern must start to match a reserved name, or "" for other names.
func reservedStem(key string) string {
	switch {
	case strings.HasPrefix(key, "rxvision"):
		return "rxvision"
	case key == "consul", key == "vault", key == "nomad", key == "nomad-client":
		return strings.TrimSuffix(key, "-client")
	case key == "*": // in a gateway, all services
		return "[*]"
	}
	return ""
}

// AssignedConsulName reports whether an operator has assigned a name to the namespace. A broad pattern such as "r*"
// does not assign a reserved name.
func (n *Namespace) AssignedConsulName(name string) bool {
	key := ConsulNameKey(name)
	stem := reservedStem(key)
	globs := splitList(strings.ToLower(n.Meta[MetaConsulServices]))
	return matchesAny(slices.DeleteFunc(globs, func(glob string) bool { return !strings.HasPrefix(glob, stem) }), key)
}

var consulPattern = regexp.MustCompile(`^[\w./*?\[\]^-]+$`)

// checkConsulPatterns reports the patterns that could match no service.
func (n *Namespace) checkConsulPatterns(report func(format string, args ...any)) {
	for _, glob := range splitList(n.Meta[MetaConsulServices]) {
		switch key := ConsulNameKey(glob); {
		case !consulPattern.MatchString(glob):
			report("meta.%s: %q is not a service name or a pattern: separate names with commas", MetaConsulServices, glob)
		case key != strings.ToLower(glob):
			report("meta.%s: %q is a sidecar, which belongs with its service: list %q", MetaConsulServices, glob, key)
		}
	}
}

// LinkedServices returns the names of the services that an ingress or terminating gateway lists. Consul directs the
// clients of those services to the gateway.
func (s *Service) LinkedServices() (names []string) {
	if s.Connect == nil || s.Connect.Gateway == nil {
		return nil
	}
	type list struct{ Services []struct{ Name string } }
	var ingress struct{ Listeners []list }
	var terminating list
	_ = json.Unmarshal(s.Connect.Gateway.Ingress, &ingress) // each fails only for the other types of gateways
	_ = json.Unmarshal(s.Connect.Gateway.Terminating, &terminating)
	for _, l := range append(ingress.Listeners, terminating) {
		for _, linked := range l.Services {
			names = append(names, linked.Name)
		}
	}
	return names
}

// A ConsulNameUse is a name in Consul, and the field of the job that has it.
type ConsulNameUse struct {
	Field, Name string
	Linked      bool // a gateway lists the name, but does not register it
}

// ConsulNames returns the names in Consul that are known before the job is placed.
func (j *Job) ConsulNames() (uses []ConsulNameUse) {
	for _, g := range j.TaskGroups {
		for _, s := range g.AllServices() {
			if s.Provider != ServiceProviderConsul {
				continue
			}
			block := fmt.Sprintf("group.%s.service", g.Name)
			if s.TaskName != "" {
				block = fmt.Sprintf("group.%s.task.%s.service", g.Name, s.TaskName)
			}
			name := s.Name
			if !j.Spawns() { // each child has a name of its own
				name = ExpandServiceName(name, j.Name, g.Name, s.TaskName)
			}
			if !strings.Contains(name, "${") {
				uses = append(uses, ConsulNameUse{Field: block + ".name", Name: name})
			}
			for _, linked := range s.LinkedServices() {
				field := block + ".connect.gateway.terminating.service.name"
				if s.Connect.Role() == GatewayIngress {
					field = block + ".connect.gateway.ingress.listener.service.name"
				}
				uses = append(uses, ConsulNameUse{Field: field, Name: linked, Linked: true})
			}
		}
	}
	return uses
}
