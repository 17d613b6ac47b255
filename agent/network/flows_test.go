package network

import (
	"net"
	"net/netip"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestFlowsCountForTheirSource(t *testing.T) {
	rxtest.Require(t, rxtest.Root, rxtest.Programs("nft"))
	path := filepath.Join(t.TempDir(), namespaceFile)
	rxtest.Must(t, createNamespace(path))
	defer removeNamespace(path)

	red := netip.MustParseAddr("127.0.0.2")
	rules := table{"refuse": {"drop"}}
	rules.refuseNewFlows([]endpoint{{"lo", "red"}, {"other", "blue"}}, []string{"blue"})
	rxtest.Must(t, load(t.Context(), path, rules.script("inet test")))

	var held map[string]int
	rxtest.Must(t, inside(path, func() error {
		conn, err := net.ListenUDP("udp", &net.UDPAddr{IP: red.AsSlice()})
		if err != nil {
			return err
		}
		defer conn.Close()
		for port := 1; port <= 3; port++ {
			if _, err := conn.WriteTo(nil, &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: port}); err != nil {
				return err
			}
		}
		held, err = countFlows(map[netip.Addr]string{red: "red", netip.MustParseAddr("127.0.0.1"): "blue"})
		return err
	}))
	if len(held) != 1 || held["red"] != 3 {
		t.Errorf("got the flows %v, want only 3 of red", held)
	}
}

func TestOnlyThrottledLinksAreRefused(t *testing.T) {
	rules := table{}
	rules.refuseNewFlows([]endpoint{{"a", "red"}, {"b", "blue"}, {"c", "red"}}, []string{"gone", "red"})
	const want = `iifname { "a", "c" } ct state new goto refuse`
	if got := rules.script("inet test"); !strings.Contains(got, want) {
		t.Errorf("got %s, want the rule %s", got, want)
	}
}
