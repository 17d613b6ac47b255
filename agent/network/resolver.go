package network

import (
	"context"
	"net"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	// DNSPort is the port of every server in resolv.conf.
	DNSPort = 53

	maxDNSMessage = 4096 // bytes over UDP (RFC 6891)
	dnsTimeout    = 5 * time.Second
)

// forwardDNS serves a resolver of the node at the same loopback address in a sandbox, until ctx is canceled. Address
// translation would not do, because such resolvers answer only on the loopback interface.
func (s *sandbox) forwardDNS(ctx context.Context, wg *sync.WaitGroup) error {
	address := netip.AddrPortFrom(s.Resolver, DNSPort).String()
	var packets net.PacketConn
	var streams net.Listener
	err := inside(s.path(), func() (err error) {
		if packets, err = net.ListenPacket("udp", address); err != nil {
			return err
		}
		if streams, err = net.Listen("tcp", address); err != nil {
			packets.Close()
		}
		return err
	})
	if err != nil {
		return err
	}

	// A resolver takes few connections, and the node needs some of them.
	const maxStreams = 4
	relayAll(ctx, wg, streams, maxStreams, func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	})
	wg.Go(func() { relayQueries(ctx, packets, address) })
	return nil
}

// relayQueries passes datagrams to a server, unparsed, and returns one answer for each. It closes clients when ctx is
// canceled.
func relayQueries(ctx context.Context, clients net.PacketConn, server string) {
	const maxQueries = 16 // at a time; further ones wait in the socket
	var queries errgroup.Group
	queries.SetLimit(maxQueries)
	defer queries.Wait() //nolint:errcheck // a client repeats a query that gets no answer
	context.AfterFunc(ctx, func() { clients.Close() })

	for {
		buffer := make([]byte, maxDNSMessage)
		n, client, err := clients.ReadFrom(buffer)
		if err != nil {
			return
		}
		queries.Go(func() error {
			answer, err := exchange(ctx, server, buffer[:n])
			if err == nil {
				_, err = clients.WriteTo(answer, client)
			}
			return err
		})
	}
}

// exchange sends a query, and reads the answer into the query's buffer.
func exchange(ctx context.Context, server string, query []byte) (answer []byte, err error) {
	conn, err := net.Dial("udp", server)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, dnsTimeout)
	defer cancel()
	context.AfterFunc(ctx, func() { conn.Close() })

	if _, err := conn.Write(query); err != nil {
		return nil, err
	}
	n, err := conn.Read(query[:cap(query)])
	return query[:n], err
}
