package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
)

// LoopbackOnly checks addresses that are used without TLS, and reports each one that is not a loopback address. The map
// is keyed by flag name.
func LoopbackOnly(addrs map[string]string) error {
	var errs []error
	for _, flag := range slices.Sorted(maps.Keys(addrs)) {
		if _, _, err := net.SplitHostPort(addrs[flag]); err != nil {
			errs = append(errs, fmt.Errorf("--%s %q: want HOST:PORT", flag, addrs[flag]))
			continue
		}
		if !IsLoopback(addrs[flag]) {
			errs = append(errs,
				fmt.Errorf("--%s %q: plaintext is only allowed on loopback addresses such as 127.0.0.1; "+
					"configure TLS to use other addresses", flag, addrs[flag]))
		}
	}
	return errors.Join(errs...)
}

// IsLoopback reports whether address is a HOST:PORT on the loopback interface.
func IsLoopback(address string) bool {
	host, _, err := net.SplitHostPort(address)
	return err == nil && (host == "localhost" || net.ParseIP(host).IsLoopback())
}

// OwnAddress returns the IP address from which this host reaches the first of some HOST:PORT addresses that is on
// another host, or else the default route. It returns "" if there is no such route.
func OwnAddress(ctx context.Context, peers []string) string {
	// Connecting a UDP socket selects a route and sends nothing. Only a default route leads to the added addresses,
	// which are reserved for documentation.
	for _, target := range append(slices.Clone(peers), "192.0.2.1:9", "[2001:db8::1]:9") {
		conn, err := new(net.Dialer).DialContext(ctx, "udp", target)
		if err != nil {
			continue
		}
		ip := conn.LocalAddr().(*net.UDPAddr).IP
		_ = conn.Close() // nothing was sent
		if !ip.IsLoopback() {
			return ip.String()
		}
	}
	return ""
}

// IsOwnAddress reports whether this host can listen on an IP address.
func IsOwnAddress(ip string) bool {
	if net.ParseIP(ip) == nil {
		return false
	}
	probe, err := net.Listen("tcp", net.JoinHostPort(ip, "0"))
	return err == nil && probe.Close() == nil
}

// IsPort reports whether s is a port number.
func IsPort(s string) bool {
	_, err := strconv.ParseUint(s, 10, 16)
	return err == nil
}

// BoundAddress returns address, with the listener's port in place of port 0.
func BoundAddress(address string, l net.Listener) string {
	if host, ok := strings.CutSuffix(address, ":0"); ok {
		return host + ":" + PortOf(l)
	}
	return address
}

// PortOf returns the port of a TCP listener.
func PortOf(l net.Listener) string { return fmt.Sprint(l.Addr().(*net.TCPAddr).Port) }

// URLScheme returns "https" or "http".
func URLScheme(tls bool) string {
	if tls {
		return "https"
	}
	return "http"
}
