package jobcmd

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/sshproxy"
)

// sshFlags holds the flags that ssh-setup passes on to ssh-proxy.
type sshFlags struct {
	connect.Flags
	namespace, config string
}

func (s *sshFlags) add(cmd *cobra.Command) {
	s.Add(cmd)
	connect.AddNamespace(cmd, &s.namespace)
	cmd.Flags().StringVar(&s.config, "ssh-config", "", "OpenSSH's configuration file (default: ~/.ssh/config)")
}

func (s *sshFlags) configFile() (sshproxy.Config, error) {
	if s.config != "" {
		path, err := filepath.Abs(s.config)
		return sshproxy.Config(path), err
	}
	home, err := os.UserHomeDir()
	return sshproxy.Config(filepath.Join(home, ".ssh", "config")), err
}

// proxyCommand returns the command line of ssh-proxy. Its paths are absolute, because editors have their own PATH.
func (s *sshFlags) proxyCommand(config sshproxy.Config) ([]string, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	words := []string{self, "job", "ssh-proxy", "--ssh-config=" + string(config)}
	if s.Address != "" {
		words = append(words, "--address="+s.Address)
	}
	if s.namespace != "" {
		words = append(words, "--namespace="+s.namespace)
	}
	if s.CA == "" {
		return words, nil
	}
	ca, err := filepath.Abs(s.CA)
	return append(words, "--ca-cert="+ca), err
}

func newJobSSHSetup() *cobra.Command {
	var (
		s      sshFlags
		remove bool
	)
	cmd := &cobra.Command{
		Use:   "ssh-setup",
		Short: "Let ssh, scp, rsync and editors reach runs by their names",
		Long: `Adds one line to OpenSSH's configuration. After that, "ssh RUN.rx" enters any run that is running.
RUN+ITEM.rx and RUN+RANK.rx select a part.

Connections go through the API, and need the same rights as "rxvision job shell". They use the login that is
current then, unless you give --address or --namespace here. No token is written.`,
		Example: "  rxvision job ssh-setup\n  ssh train.rx nvidia-smi\n  scp train.rx:runs/best.pt .",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			config, err := s.configFile()
			if err != nil {
				return err
			}
			result := struct{ Config sshproxy.Config }{config}
			if remove {
				if err := config.Remove(); err != nil {
					return err
				}
				return s.Print(cmd, result, "removed the runs from %s", config)
			}

			proxy, err := s.proxyCommand(config)
			if err != nil {
				return err
			}
			if err := config.Install(proxy); err != nil {
				return err
			}
			return s.Print(cmd, result, "added the runs to %s; enter one with: ssh RUN.rx", config)
		},
	}
	s.add(cmd)
	cmd.Flags().BoolVar(&remove, "remove", false, "undo the setup")
	return cmd
}

func newJobSSHProxy() *cobra.Command {
	var s sshFlags
	cmd := &cobra.Command{
		Use: "ssh-proxy HOST", Short: "Connect ssh to a run, as its ProxyCommand", Hidden: true, Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			config, err := s.configFile()
			if err != nil {
				return err
			}
			return s.serve(cmd, config, args[0])
		},
	}
	s.add(cmd)
	return cmd
}

// runOfHost returns the run that a host's name stands for. A slash would make scp take the name for a file.
func runOfHost(host string) string {
	return strings.ReplaceAll(strings.TrimSuffix(host, sshproxy.Suffix), "+", "/")
}

func (s *sshFlags) serve(cmd *cobra.Command, config sshproxy.Config, host string) error {
	ctx := cmd.Context()
	api, err := s.ClientIn(s.namespace)
	if err != nil {
		return err
	}
	server := sshproxy.Server{API: api, Log: cmd.ErrOrStderr()}
	if server.HostKey, err = config.HostKey(); err != nil {
		return err
	}

	job, part, err := findRun(ctx, api, runOfHost(host))
	if err != nil {
		return err
	}
	var target taskSelector
	if err := target.choosePart(job, part, "+"); err != nil {
		return err
	}
	server.AllocID, server.Task, err = target.find(ctx, api, *job.ID)
	if errors.Is(err, errNotRunning) {
		return fmt.Errorf("%s is not running: `rxvision job shell %[1]s` waits for it, or starts a run from its files",
			runOfHost(host))
	} else if err != nil {
		return err
	}
	return server.Serve(ctx, cmd.InOrStdin(), cmd.OutOrStdout())
}
