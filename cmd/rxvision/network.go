//go:build !laptop

package main

import (
	"errors"

	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/agent/network"
)

// networkFlags holds the settings for the network modes bridge and cni/NAME. The agent and dev commands share them.
type networkFlags struct {
	network.Config
	subnets []string
}

func (n *networkFlags) add(f *pflag.FlagSet) {
	f.StringVar(&n.Bridge, "bridge-name", "",
		"name of the gateway interface for bridge mode, and prefix of its links (default: the first free rxvN)")
	f.StringSliceVar(&n.subnets, "bridge-subnet", nil,
		"IPv4 subnet, and optionally an IPv6 one, for bridge mode; repeatable (default: a free /22 in 172.25.0.0/16)")
	f.StringSliceVar(&n.Metadata, "allow-metadata", nil,
		"namespaces whose containers and bridge networks may reach link-local addresses and the cloud's metadata service, "+
			"or * (default: none)")
	f.StringSliceVar(&n.BridgePorts, "allow-bridge-ports", nil,
		"namespaces that may reach the unpublished ports of other namespaces' groups in bridge mode, or * (default: none)")
	f.StringVar(&n.CNIConfigDir, "cni-config-dir", "/opt/cni/config",
		"directory of the network configurations for the modes cni/NAME")
	f.StringSliceVar(&n.CNIPath, "cni-path", []string{"/opt/cni/bin", "/usr/lib/cni"},
		"directory of CNI plugins; repeatable")
}

func (n *networkFlags) config() (network.Config, error) {
	c := n.Config
	if err := parseNetworks(&c.Subnets, "bridge-subnet", n.subnets); err != nil {
		return c, errors.Join(err, n.Validate())
	}
	return c, c.Validate()
}
