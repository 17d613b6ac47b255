package network

import (
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/cluster"
)

// checkUnbound returns an error if a program on the node listens on one of the host ports. A mapping takes precedence
// over a socket, so a job could otherwise intercept the clients of the node's SSH server, or of Vault.
func checkUnbound(ports []cluster.PortMapping) error {
	var errs []error
	for _, p := range ports {
		address := net.JoinHostPort(p.HostIP, strconv.Itoa(p.Value))
		if inUse(net.Listen("tcp", address)) || inUse(net.ListenPacket("udp", address)) {
			errs = append(errs, fmt.Errorf("port %q: a program on the node already listens on %s: use another port",
				p.Label, address))
		}
	}
	return errors.Join(errs...)
}

// inUse closes a new socket, or reports whether another socket kept it from being created.
func inUse(socket io.Closer, err error) bool {
	if err == nil {
		socket.Close()
	}
	return errors.Is(err, unix.EADDRINUSE)
}
