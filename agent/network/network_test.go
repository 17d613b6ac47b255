package network

import (
	"context"
	"log/slog"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestReportedAddressesCanAllBeUsed(t *testing.T) {
	for subnet, want := range map[string]int{"10.0.0.0/29": 5, "fd00::/64": 1021, "fd00::/124": 13} {
		b := newBridge(Options{Config: Config{Subnets: []netip.Prefix{netip.MustParsePrefix(subnet)}}}, nil, nil)
		b.lease = new(b.candidate(0))
		for l, err := b.nextLink(); err == nil; l, err = b.nextLink() {
			b.members[l.name()] = member{link: l}
		}
		if reported := b.lease.lastSlot() - 1; reported != want || len(b.members) != want {
			t.Errorf("%s: %d addresses are reported and %d are usable, want %d", subnet, reported, len(b.members), want)
		}
	}
}

func TestLoopbackResolverAnswersInASandbox(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	const address = "127.53.53.53:53"
	server, err := net.ListenPacket("udp", address)
	rxtest.Must(t, err)
	defer server.Close()

	options := Options{Dir: t.TempDir(), Log: slog.New(slog.DiscardHandler)}
	first, err := Open(options)
	rxtest.Must(t, err)
	req := Request{AllocID: "a", Mode: cluster.NetworkNone, Resolver: netip.MustParseAddrPort(address).Addr()}
	path, _, err := first.Setup(context.Background(), req)
	rxtest.Must(t, err)
	first.Close()

	restarted, err := Open(options)
	rxtest.Must(t, err)
	defer restarted.Remove("a")
	restarted.Prune(func(string) bool { return true })

	var client net.Conn
	rxtest.Must(t, inside(path, func() (err error) {
		client, err = net.Dial("udp", address)
		return err
	}))
	defer client.Close()
	rxtest.Must(t, client.SetDeadline(time.Now().Add(time.Minute)))
	go func() {
		query := make([]byte, 100)
		if n, from, err := server.ReadFrom(query); err == nil {
			_, _ = server.WriteTo(append(query[:n], " answered"...), from) // the client notices a failure
		}
	}()

	_, err = client.Write([]byte("query"))
	rxtest.Must(t, err)
	answer := make([]byte, 100)
	n, err := client.Read(answer)
	rxtest.Must(t, err)
	if got := string(answer[:n]); got != "query answered" {
		t.Errorf("got %q, want the server's answer", got)
	}
}
