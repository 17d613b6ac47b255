//go:build !laptop

package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cmd/internal/doctor"
	"github.com/rxvision/rxvision/cmd/internal/firstboot"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
)

func newDoctor() *cobra.Command {
	var gpus bool
	var host firstboot.Config
	cmd := &cobra.Command{
		Use:   "doctor [ROLE [-- FLAGS]]",
		Short: "Check this host, and print the command that fixes each problem",
		Long: `Checks the settings, ports, disk, certificates and clock of an agent, a server or a gateway. For an
agent, it also checks the GPU driver, the execution providers, isolation, cgroups and container engines.
Run it as root, like the agent. It exits with 1 if a check fails; warnings do not count.

Without a ROLE, it checks the package's enabled services with their settings in /etc/rxvision, or
else an agent with the default settings. Otherwise, give it the flags that the role runs with.

With --gpu, it also serves a small model on each GPU that has no processes, in a worker's sandbox. It
compares the answers with the CPU's, checks a share of the GPU's memory against NVML, and prints the
rates and a report for a bug tracker. On a host without NVIDIA's GPUs, it tests WebGPU.`,
		Example: "  rxvision doctor --gpu\n  rxvision doctor agent -- --config /etc/rxvision/agent",
		RunE: func(cmd *cobra.Command, args []string) error {
			roles := [][]string{args}
			if len(args) == 0 {
				roles = enabledRoles(host.Root)
			}
			report := &doctor.Report{Out: cmd.OutOrStdout(), TestGPUs: gpus}
			if gpus && !slices.ContainsFunc(roles, func(role []string) bool { return role[0] == "agent" }) {
				return errors.New("--gpu tests an agent's host: run `rxvision doctor --gpu agent`")
			}
			for _, role := range roles {
				if err := checkRole(cmd, report, role[0], role[1:]); err != nil {
					return err
				}
			}
			report.RecoveryFiles(host.RecoveryFiles())
			if report.Failed {
				return cli.ExitCode(1)
			}
			return nil
		},
	}
	cmd.Flags().BoolVar(&gpus, "gpu", false, "also serve a model on each free GPU; takes about a minute")
	cmd.Flags().StringVar(&host.Root, "root", "/", "directory that contains etc/rxvision")
	return cmd
}

// enabledRoles returns the command lines of the package's enabled services, or that of a default agent.
func enabledRoles(root string) (roles [][]string) {
	for _, role := range []string{"server", "agent", "gateway"} {
		link := filepath.Join(root, "etc/systemd/system/multi-user.target.wants/rxvision-"+role+".service")
		if _, err := os.Lstat(link); err == nil {
			roles = append(roles, []string{role, "--config", filepath.Join(root, "etc/rxvision", role)})
		}
	}
	if roles == nil {
		return [][]string{{"agent"}}
	}
	return roles
}

// checkRole reads a role's settings as the role would, and runs its checks.
func checkRole(cmd *cobra.Command, report *doctor.Report, name string, args []string) error {
	if !slices.Contains([]string{"agent", "server", "gateway"}, name) {
		return fmt.Errorf("unknown role %q: use agent, server or gateway", name)
	}
	role, _, err := newRoot().Find([]string{name})
	if err != nil {
		return err
	}
	role.SetContext(cmd.Context())
	if err := role.ParseFlags(args); err != nil {
		return fmt.Errorf("flags of the %s: %w", name, err)
	}
	settings := doctor.Role{Name: name, Invalid: role.PersistentPreRunE(role, nil), Flag: func(flag string) string {
		if f := role.Flags().Lookup(flag); f != nil {
			return f.Value.String()
		}
		return ""
	}}
	fmt.Fprintln(cmd.OutOrStdout(), strings.Join(append([]string{"rxvision", name}, args...), " "))
	report.Process(cmd.Context(), settings)
	if name != "agent" {
		return nil
	}

	flag := settings.Flag
	engines := engineFlags{docker: flag("docker-host"), podman: flag("podman-host"), imageBytes: 1}
	o := driver.Options{
		CgroupParent: flag("cgroup"), Unisolated: flag("allow-unisolated") == "true",
		ORTLibrary: local.ORTLibrary(flag("ort-library")),
	}
	o.Engines, _ = engines.options() // the settings' check has reported any error
	if o.HostPaths, err = role.Flags().GetStringArray("host-path"); err != nil {
		return err
	}
	return report.Node(cmd.Context(), settings, o)
}
