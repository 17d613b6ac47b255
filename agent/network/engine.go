package network

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"sync"
)

// EngineLinkPrefix starts the name of each bridge that a container engine creates for one tenant. No link of bridge
// mode has an underscore in its name.
const EngineLinkPrefix = "rx_"

// An engineTable is the firewall of one container engine's networks.
type engineTable struct {
	netns     *os.File // the engine's network namespace
	endpoints []endpoint
}

// path returns a path of the engine's network namespace.
func (e engineTable) path() string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), e.netns.Fd()) }

// engineTables holds the firewalls by engine.
type engineTables struct {
	mu     sync.Mutex
	byName map[string]engineTable
}

// FirewallProblem returns the reason why GuardEngine cannot work on this host, or nil.
func (m *Manager) FirewallProblem() error { return m.noBridge }

// GuardEngine filters the bridges of a container engine from now on. The name identifies the engine's table on the
// host, and pid is a process in the engine's network namespace. links holds the tenant of each bridge, which need not
// exist yet. It replaces the links of earlier calls, and without links the table is removed.
func (m *Manager) GuardEngine(ctx context.Context, name string, pid int, links map[string]string) error {
	if m.noBridge != nil {
		return m.noBridge
	}
	netns, err := os.Open(fmt.Sprintf("/proc/%d/ns/net", pid))
	if err != nil {
		return fmt.Errorf("open the engine's network namespace: %w", err)
	}
	e := engineTable{netns: netns}
	for _, link := range slices.Sorted(maps.Keys(links)) {
		e.endpoints = append(e.endpoints, endpoint{link, links[link]})
	}

	if m.senders.setContainers(name, e.endpoints) {
		m.bridge.repair(ctx)
	}
	m.engines.mu.Lock()
	defer m.engines.mu.Unlock()
	if err := m.writeEngineRules(ctx, name, e); err != nil {
		return errors.Join(err, netns.Close())
	}
	if old, found := m.engines.byName[name]; found {
		old.netns.Close()
	}
	if len(links) == 0 {
		delete(m.engines.byName, name)
		return netns.Close()
	}
	m.engines.byName[name] = e
	return nil
}

// repair writes all firewall rules again, with the latest policy.
func (m *Manager) repair(ctx context.Context) {
	m.bridge.repair(ctx)
	if err := m.refreshEngines(ctx); err != nil && ctx.Err() == nil {
		m.opts.Log.Error("cannot update the firewall rules; retrying", "error", err)
	}
}

// refreshEngines writes the tables of all engines again.
func (m *Manager) refreshEngines(ctx context.Context) (err error) {
	m.engines.mu.Lock()
	defer m.engines.mu.Unlock()
	for name, e := range m.engines.byName {
		err = errors.Join(err, m.writeEngineRules(ctx, name, e))
	}
	return err
}

// writeEngineRules replaces an engine's table in one transaction. The caller must hold m.engines.mu.
func (m *Manager) writeEngineRules(ctx context.Context, name string, e engineTable) error {
	l := lease{Name: name}
	script := l.dropTable()
	if len(e.endpoints) > 0 {
		script += m.engineRules(e.endpoints).script(l.table())
	}
	if err := load(ctx, e.path(), script); err != nil {
		return fmt.Errorf("load the firewall rules of %s: %w", name, err)
	}
	return nil
}

// engineRules returns the rules that keep other tenants from the unpublished ports of containers, and that restrict
// what the containers themselves reach. The engine maps their ports.
func (m *Manager) engineRules(endpoints []endpoint) table {
	var names []string
	for _, e := range endpoints {
		names = append(names, fmt.Sprintf("%q", e.link))
	}
	links := set(names)
	t := table{}
	t.addFilters(links, endpoints, m.policy.Load(), m.opts.Config)

	// Podman routes between its networks. The bridges named here are the engines' default networks.
	for _, name := range names {
		t.add("local", "iifname %s oifname %[1]s accept", name)
	}
	t.add("local", "ct status dnat accept")
	t.add("local", `meta iifkind "bridge" goto refuse`)
	t.add("egress", "ct status dnat accept")
	t.add("egress", `oifname { "docker0", "podman0", "cni-podman0" } goto refuse`)

	t.addTaskFilter(links, endpoints, m.senders.owners(), nil, m.opts)
	t.add("foreign", "goto refuse")
	return t
}
