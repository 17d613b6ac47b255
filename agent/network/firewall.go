package network

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/rxvision/rxvision/agent/egress"
	"github.com/rxvision/rxvision/cluster"
)

// maxNamesShown limits the namespaces that cluster.AttrNetworkPolicy lists.
const maxNamesShown = 20

// command runs a system program with the given input. It does without proc's supervisor and files, because each start
// of a team's task waits for it, and the firewall must also work on a full disk.
func command(ctx context.Context, input, name string, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	for _, candidate := range []string{name, "/usr/sbin/" + name, "/sbin/" + name} {
		path, err := exec.LookPath(candidate)
		if err != nil {
			continue
		}
		cmd := exec.CommandContext(ctx, path, args...)
		cmd.Env = []string{"PATH=" + os.Getenv("PATH")}
		cmd.Stdin = strings.NewReader(input)
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // out of the reach of Ctrl-C
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w: %.300s", name, err, strings.Join(strings.Fields(string(out)), " "))
		}
		return nil
	}
	return fmt.Errorf("%s: %w", name, os.ErrNotExist)
}

// load runs an nft script as one transaction, in the network namespace at the given path unless that is "".
func load(ctx context.Context, namespace, script string) error {
	run := func() error { return command(ctx, script, "nft", "--file", "-") }
	if namespace == "" {
		return run()
	}
	return inside(namespace, run)
}

// probeFirewall returns an error if the host cannot load the kind of rules that bridge mode needs.
var probeFirewall = sync.OnceValue(func() error {
	err := command(context.Background(), "", "nft", "--check", "table inet rxvision-probe { chain c { "+
		"type filter hook prerouting priority 0; fib saddr . iif oif missing reject; }; }")
	if errors.Is(err, os.ErrNotExist) {
		return errors.New("the nft program is missing: install nftables and restart the agent")
	}
	if err != nil {
		return fmt.Errorf("nftables does not work, or Linux is older than 5.11: %w", err)
	}
	return nil
})

func (l lease) table() string { return "inet rxvision-" + l.Name }

// dropTable returns the commands that remove the table, whether or not it exists.
func (l lease) dropTable() string {
	return fmt.Sprintf("add table %s; delete table %[1]s\n", l.table())
}

// writeRules replaces the agent's table in one transaction. The caller must hold mu.
func (b *bridge) writeRules(ctx context.Context) error {
	policy := b.policy.Load()
	members := slices.SortedFunc(maps.Values(b.members), func(a, b member) int { return a.Slot - b.Slot })
	if err := load(ctx, "", ruleset(*b.lease, members, b.throttled, policy, b.senders, b.opts)); err != nil {
		if ctx.Err() == nil {
			b.report("failed: see the agent's log")
		}
		return fmt.Errorf("load the firewall rules: %w", err)
	}
	b.outdated = false
	b.report(describe(policy))
	return nil
}

// describe returns the value of cluster.AttrNetworkPolicy for a policy that is in force.
func describe(policy *cluster.NetworkPolicy) string {
	var names []string
	for _, c := range policy.Closed[:min(len(policy.Closed), maxNamesShown)] {
		names = append(names, c.Name)
	}
	if more := len(policy.Closed) - len(names); more > 0 {
		names = append(names, fmt.Sprintf("and %d more", more))
	}
	if names == nil {
		return "enforced: all namespaces are open"
	}
	return "enforced: closed namespaces " + strings.Join(names, ", ")
}

// iptables runs an operation, such as -A, on the two rules that let the links pass the FORWARD chain. It runs only for
// rules whose presence equals the present argument.
func (l lease) iptables(ctx context.Context, program, operation string, present bool) error {
	var errs []error
	for _, direction := range []string{"-i", "-o"} {
		run := func(operation string) error {
			return command(ctx, "", program, "-w", operation, "FORWARD", direction, l.prefix()+"+", "-j", "ACCEPT")
		}
		if err := run("-C"); !errors.Is(err, os.ErrNotExist) && (err == nil) == present {
			errs = append(errs, run(operation))
		}
	}
	return errors.Join(errs...)
}

// allowForwarding exempts the links from the policy of iptables' FORWARD chain, which Docker sets to DROP. No rule in
// our own table can do that. The caller must hold mu.
func (b *bridge) allowForwarding(ctx context.Context) {
	for _, program := range []string{"iptables", "ip6tables"}[:len(b.lease.Subnets)] {
		if err := b.lease.iptables(ctx, program, "-A", false); err != nil && ctx.Err() == nil {
			b.opts.Log.Warn("cannot allow forwarding in iptables; allocations may be unreachable", "error", err)
		}
	}
}

func removeRules(ctx context.Context, l lease) error {
	return errors.Join(load(ctx, "", l.dropTable()),
		l.iptables(ctx, "iptables", "-D", true), l.iptables(ctx, "ip6tables", "-D", true))
}

// family returns the keyword of an address's IP version.
func family(ip netip.Addr) string {
	if ip.Is4() {
		return "ip"
	}
	return "ip6"
}

// A table collects the rules of each chain. Only numbers, parsed addresses and the names of our own interfaces go into
// rules. Nothing that a tenant wrote does.
type table map[string][]string

func (t table) add(chain, format string, args ...any) {
	t[chain] = append(t[chain], fmt.Sprintf(format, args...))
}

// ruleset returns the nft script that replaces the agent's table.
func ruleset(
	l lease, members []member, throttled []string, policy *cluster.NetworkPolicy, s *senders, o Options,
) string {
	t := table{"ports": nil}
	links := fmt.Sprintf("%q", l.prefix()+"*")
	var endpoints []endpoint
	for _, m := range members {
		endpoints = append(endpoints, endpoint{m.name(), m.Namespace})
	}
	t.addFilters(links, endpoints, policy, o.Config)
	t.refuseNewFlows(endpoints, throttled)
	if !slices.Contains(o.BridgePorts, cluster.AllNamespaces) {
		t.addPortFilter(links, members, endpoints, s, o)
	}
	t.add("guard", "fib saddr . iif oif missing drop") // a forged source address
	t.add("egress", "ct status dnat accept")
	t.acceptWithinNamespaces("egress", endpoints, s.containers())
	t.add("egress", "oifname %q goto refuse", EngineLinkPrefix+"*")

	t.add("inbound", "type nat hook prerouting priority dstnat; jump ports")
	t.add("output", "type nat hook output priority -100; jump ports")
	// These chains come late, so that another program's mapping of one address takes precedence.
	t.add("inbound_wide", "type nat hook prerouting priority dstnat + 10; fib daddr type local jump wide")
	t.add("output_wide", "type nat hook output priority -90; fib daddr type local jump wide")
	t.add("wide", "ip6 daddr ::1 return") // Linux cannot route its replies
	t.add("assigned", "type filter hook forward priority filter - 2; ct direction reply accept")
	t.add("outbound", "type nat hook postrouting priority srcnat")
	for _, subnet := range l.Subnets {
		ip := family(subnet.Addr())
		t.add("outbound", "%s saddr %s oifname != %s masquerade", ip, subnet, links)
		// An allocation that connects to its own host port must not see its own address as the source.
		t.add("outbound", "%s saddr %s oifname %s ct status dnat snat %[1]s to %[4]s", ip, subnet, links, gateway(subnet))
	}
	t.add("outbound", "ip saddr 127.0.0.0/8 oifname %s snat ip to %s", links, gateway(l.Subnets[0]))
	for _, m := range members {
		t.addPorts(m, o.widePorts(m.Request, policy))
		if closes(policy, m.Namespace) {
			t.keepToAssignedAddresses(m)
		}
	}
	return l.dropTable() + t.script(l.table())
}

// An endpoint is an interface whose packets come from one tenant.
type endpoint struct{ link, namespace string }

// addFilters adds the chains that apply to the endpoints of bridge mode and of container engines alike. The expression
// links matches the names of all endpoints.
func (t table) addFilters(links string, endpoints []endpoint, policy *cluster.NetworkPolicy, c Config) {
	t.add("guard", "type filter hook prerouting priority raw; iifname != %s accept", links)
	t.add("guard", "ip daddr 127.0.0.0/8 drop")
	t.add("guard", "icmpv6 type { nd-router-advert, nd-redirect } drop")

	// Destination NAT follows the "remote" chain, which therefore sees host ports, and precedes the forward hook.
	t.add("remote", "type filter hook prerouting priority mangle; iifname != %s accept", links)
	// The "local" chain precedes Docker's, which would drop packets without an answer.
	t.add("local", "type filter hook forward priority filter - 1; oifname != %s accept", links)
	t.add("egress", "type filter hook forward priority filter; iifname != %s accept", links)
	t.add("node", "type filter hook input priority filter; iifname != %s accept", links)
	for _, chain := range []string{"remote", "local", "egress", "node"} {
		t.add(chain, "ct state related accept")
		t.add(chain, "ct direction reply accept")
	}
	t.add("local", "iifname != %s ct status dnat accept", links)
	t.add("refuse", "meta l4proto tcp reject with tcp reset")
	t.add("refuse", "reject with icmpx type admin-prohibited")
	t.addPolicy(endpoints, policy)

	for _, chain := range []string{"egress", "node"} { // the node itself may run a proxy for the metadata service
		t.add(chain, "ip daddr 169.254.0.0/16 jump linklocal")
		for _, ip := range egress.MetadataServices {
			t.add(chain, "%s daddr %s jump linklocal", family(ip), ip)
		}
	}
	t.add("linklocal", "meta l4proto { tcp, udp } th dport 53 return") // clouds serve DNS from these addresses
	for _, e := range endpoints {
		if lists(c.Metadata, e.namespace) {
			t.add("linklocal", "iifname %q return", e.link)
		}
	}
	t.add("linklocal", "goto refuse")
}

// script returns the nft script that creates the table under the given family and name.
func (t table) script(name string) string {
	var script strings.Builder
	fmt.Fprintf(&script, "table %s {\n", name)
	for _, chain := range slices.Sorted(maps.Keys(t)) {
		fmt.Fprintf(&script, "\tchain %s {\n\t\t%s\n\t}\n", chain, strings.Join(t[chain], "\n\t\t"))
	}
	return script.String() + "}\n"
}

// addPorts maps a member's host ports, for TCP and UDP. It maps the wide ones on all addresses of their IP version.
func (t table) addPorts(m member, wide []int) {
	for _, p := range m.Ports {
		host, _ := netip.ParseAddr(p.HostIP) // attach has checked it
		chain := "ports"
		match := family(host) + " daddr " + host.WithZone("").String()
		if host.IsLoopback() {
			chain = "output" // the rule must not apply to packets from other hosts
		} else if host.IsUnspecified() {
			match = "fib daddr type local"
		}
		to := netip.AddrPortFrom(m.addressLike(host), uint16(p.Inside()))
		t.add(chain, "%s meta l4proto { tcp, udp } th dport %d dnat %s to %s", match, p.Value, family(host), to)
		if host.IsLoopback() && m.Gang != nil && p.Label == cluster.GangPort {
			// The members cannot reach a loopback address. They share the host, so they send to their gateways.
			for _, links := range []string{m.prefix(), "rxv"} {
				t.add("ports", `iifname "%s*" fib daddr type local udp dport %d dnat ip to %s`, links, p.Value, to)
			}
		}
		if slices.Contains(wide, p.Value) && host.IsGlobalUnicast() {
			t.add("wide", "meta l4proto { tcp, udp } th dport %d dnat %s to %s", p.Value, family(host), to)
		}
	}
}

// keepToAssignedAddresses ends the connections that reached a member through the node's other addresses before its
// namespace was closed.
func (t table) keepToAssignedAddresses(m member) {
	assigned := map[string][]string{}
	for _, p := range m.Ports {
		host, _ := netip.ParseAddr(p.HostIP) // attach has checked it
		if host.IsUnspecified() {
			return
		}
		assigned[family(host)] = append(assigned[family(host)], host.WithZone("").String())
	}
	for ip, addresses := range assigned {
		t.add("assigned", "oifname %q ct status dnat ct original %s daddr != %s goto refuse", m.name(), ip, set(addresses))
	}
}

// addPolicy adds a chain for each closed namespace, and sends the packets for that namespace's links and host ports to
// it. The chain refuses all packets but those from the links that the namespace admits.
func (t table) addPolicy(endpoints []endpoint, policy *cluster.NetworkPolicy) {
	verdicts := map[[2]string]map[string]string{} // by chain and selector, then by value
	route := func(chain, selector, value, target string) {
		key := [2]string{chain, selector}
		if verdicts[key] == nil {
			verdicts[key] = map[string]string{}
		}
		if other := verdicts[key][value]; other != "" && other != target {
			target = "refuse" // two closed namespaces share the address
		}
		verdicts[key][value] = target
	}
	for i, c := range policy.Closed {
		name := fmt.Sprint("closed", i)
		target := "refuse"
		for _, e := range endpoints {
			if c.Admits(e.namespace) {
				target = name
				t.add(name, "iifname %q return", e.link)
			}
			if e.namespace == c.Name {
				route("local", "oifname", fmt.Sprintf("%q", e.link), name)
			}
		}
		if target == name {
			t.add(name, "goto refuse")
		}
		for _, p := range c.Ports {
			switch ip, err := netip.ParseAddr(p.IP); {
			case err != nil, ip.IsLoopback(), p.Port < 0, p.Port > 0xffff: // not reachable from a link
			case p.Port == 0 && p.Last == 0: // from a server of 0.4.0
				t.add("ranges", "%s daddr %s jump %s", family(ip), ip.WithZone(""), target)
			case p.Port == 0:
				first, last := p.Range()
				t.add("ranges", "meta l4proto { tcp, udp } %s daddr %s th dport >= %d th dport <= %d jump %s",
					family(ip), ip.WithZone(""), uint16(first), uint16(last), target)
			default:
				selector := "meta l4proto { tcp, udp } " + family(ip) + " daddr . th dport"
				route("remote", selector, fmt.Sprint(ip.WithZone(""), " . ", p.Port), target)
			}
		}
	}
	for key, values := range verdicts {
		verb := " : jump "
		if key[0] == "remote" {
			verb = " : goto " // past the ranges
		}
		var elements []string
		for _, value := range slices.Sorted(maps.Keys(values)) {
			elements = append(elements, value+verb+values[value])
		}
		t.add(key[0], "%s vmap { %s }", key[1], strings.Join(elements, ", "))
	}
	if t["ranges"] != nil {
		t.add("remote", "jump ranges")
	}
}
