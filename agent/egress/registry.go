package egress

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const resolveTimeout = 10 * time.Second

// ordinaryName matches host names that no resolver reads as an address, as some do with 127.1 or 0x7f000001.
var ordinaryName = regexp.MustCompile(`(?i)(^|\.)[a-z][a-z0-9-]*$`)

// ResolveRegistry returns the addresses at which a container engine would contact an image registry, given as HOST or
// HOST:PORT. It returns none for a name that does not resolve here, which the engine may reach through a proxy or
// mirror.
func ResolveRegistry(ctx context.Context, registry string) (targets []netip.AddrPort, err error) {
	u := url.URL{Host: registry}
	ports := []uint16{443, 80}
	if u.Port() != "" {
		port, err := strconv.ParseUint(u.Port(), 10, 16)
		if err != nil {
			return nil, fmt.Errorf("the address %s has an invalid port", registry)
		}
		ports = []uint16{uint16(port)}
	}

	host := u.Hostname()
	if strings.HasSuffix("."+strings.ToLower(host), ".localhost") { // not every resolver knows these names
		host = "127.0.0.1"
	}
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	ips, err := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	if err != nil && !ordinaryName.MatchString(host) {
		return nil, fmt.Errorf("the address %s has neither a valid name nor an IP address", registry)
	}
	for _, ip := range ips {
		for _, port := range ports {
			targets = append(targets, netip.AddrPortFrom(normalizeAddr(ip), port))
		}
	}
	return targets, nil
}

// MayFetch applies the rules of a Proxy to downloads that another program makes.
func (r Rules) MayFetch(targets []netip.AddrPort) error {
	for _, to := range targets {
		if err := r.mayFetchFrom(to); err != nil {
			return err
		}
	}
	return nil
}
