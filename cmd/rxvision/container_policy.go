//go:build !laptop

package main

import (
	"strings"

	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/agent"
	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/grant"
)

// containerPolicyFlags returns the flags that control what containers may use. The agent and dev commands share them.
func containerPolicyFlags(c *agent.Config) *pflag.FlagSet {
	f := pflag.NewFlagSet("", pflag.ContinueOnError)
	p := &c.Containers
	addGrant(f, &p.Allow, "container-allow",
		"unsafe features that containers may use: "+strings.Join(driver.ContainerPermissions, ", "))
	addGrant(f, &p.Capabilities, "container-allow-cap",
		`Linux capabilities that containers may add to the default set, or "all"`)
	addGrant(f, &p.Devices, "container-allow-device", "host devices that containers may use, such as /dev/fuse")
	addGrant(f, &p.Runtimes, "container-allow-runtime", "OCI runtimes that containers may use besides runc and nvidia")
	addGrant(f, &p.Networks, "container-allow-network",
		`networks of the engine that containers may join, such as "host", or "bridge" for its shared default network`)
	f.StringSliceVar(&c.CDIDirs, "cdi-dir", driver.DefaultCDIDirs,
		"directories with Container Device Interface (CDI) specifications, which containers need to use GPUs")
	return f
}

// addGrant adds a flag that lifts a restriction for the namespaces that its values name.
func addGrant(f *pflag.FlagSet, list *grant.List, name, usage string) {
	f.StringSliceVar((*[]string)(list), name, nil,
		usage+"; NAMESPACE=VALUE or *=VALUE grants a value outside the default namespace (default: none)")
	flag := f.Lookup(name)
	flag.Value = grantValue{flag.Value, flag.Value.(pflag.SliceValue)}
	flag.DefValue = ""
}

// grantValue is a list flag that rejects ambiguous arguments.
type grantValue struct {
	pflag.Value
	pflag.SliceValue
}

func (v grantValue) Set(argument string) error {
	if err := grant.CheckCommas(argument); err != nil {
		return err
	}
	return v.Value.Set(argument)
}

func (v grantValue) String() string { return strings.Join(v.GetSlice(), ",") }

// grantToAll extends the values that name no namespace to all namespaces.
func grantToAll(p *driver.ContainerPolicy) {
	for _, list := range []grant.List{p.Allow, p.Capabilities, p.Devices, p.Runtimes, p.Networks} {
		for i, entry := range list {
			if !strings.Contains(entry, "=") {
				list[i] = grant.Entry(grant.Any, entry)
			}
		}
	}
}

// listArgs converts the flags that were set in f back to command-line arguments.
func listArgs(f *pflag.FlagSet) (args []string) {
	f.VisitAll(func(flag *pflag.Flag) {
		if list, ok := flag.Value.(pflag.SliceValue); ok && flag.Changed {
			args = append(args, "--"+flag.Name, strings.Join(list.GetSlice(), ","))
		} else if flag.Changed {
			args = append(args, "--"+flag.Name+"="+flag.Value.String())
		}
	})
	return args
}
