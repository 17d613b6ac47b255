//go:build !laptop

package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/cuda"
	"github.com/rxvision/rxvision/cmd/internal/doctor"
	"github.com/rxvision/rxvision/cmd/internal/firstboot"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/internal/cli/local"
)

const (
	joinTokenEnv  = "RXVISION_JOIN_TOKEN"
	joinTokenLife = time.Hour
	advertiseHelp = "IP address under which other hosts reach this one (default: that of the route to them)"
)

// setupFlags holds the flags of the commands that set up a host.
type setupFlags struct {
	root, tokenFile string
	wait            time.Duration
}

// command completes a command that sets up a host. It limits the time of run, and does not load a daemon's settings.
func (s *setupFlags) command(
	cmd *cobra.Command, run func(ctx context.Context, cfg firstboot.Config, args []string) error,
) *cobra.Command {
	cmd.Flags().StringVar(&s.root, "root", "/", "directory that contains etc/rxvision and var/lib/rxvision")
	cmd.Flags().DurationVar(&s.wait, "wait", 30*time.Minute, "time limit, including prompts and downloads")
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		cfg := firstboot.Config{
			CheckSetting: checkBootSetting, Logger: slog.New(stepPrinter{cmd.ErrOrStderr()}), Patience: 2 * time.Minute,
		}
		if cfg.Root, err = filepath.Abs(s.root); err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), s.wait)
		defer cancel()
		return run(ctx, cfg, args)
	}
	return cmd
}

func (s *setupFlags) addTokenFile(cmd *cobra.Command) {
	cmd.Flags().StringVar(&s.tokenFile, "token-file", "",
		"file with the join token (default: $"+joinTokenEnv+", then a prompt)")
}

func (s *setupFlags) token(cmd *cobra.Command) (firstboot.Token, error) {
	text, err := readSecret(cmd, "join token", s.tokenFile, joinTokenEnv)
	if err != nil {
		return firstboot.Token{}, err
	}
	return firstboot.ParseToken(text)
}

// agentToken is like token, but a host that has joined before needs none. It gets no prompt for a new address.
func (s *setupFlags) agentToken(cmd *cobra.Command, cfg firstboot.Config, address string) (firstboot.Token, error) {
	old, oldAddress := cfg.AgentToken()
	if oldAddress == "" || s.tokenFile+os.Getenv(joinTokenEnv) != "" {
		return s.token(cmd)
	}
	if address != oldAddress && connect.IsInteractive(cmd) {
		return old, nil
	}
	text, _ := readSecret(cmd, "join token (optional)", "", joinTokenEnv) // there may be none
	if text == "" {
		return old, cmd.Context().Err()
	}
	return firstboot.ParseToken(text)
}

// stepPrinter prints the steps of first-boot for a person.
type stepPrinter struct{ out io.Writer }

func (stepPrinter) Enabled(context.Context, slog.Level) bool { return true }
func (p stepPrinter) WithAttrs([]slog.Attr) slog.Handler     { return p }
func (p stepPrinter) WithGroup(string) slog.Handler          { return p }

func (p stepPrinter) Handle(_ context.Context, r slog.Record) error {
	values := map[string]string{}
	for a := range r.Attrs {
		values[a.Key] = a.Value.String()
	}
	switch {
	case values["step"] != "" && r.Level < slog.LevelWarn:
		fmt.Fprintln(p.out, "done:", values["step"])
	case values["step"] != "" && values["waited"] != "0s":
		fmt.Fprintf(p.out, "still trying to %s: %s\n", values["step"], values["reason"])
	}
	return nil
}

func newServerInit() *cobra.Command {
	var (
		s setupFlags
		o firstboot.ServerOptions
	)
	cmd := &cobra.Command{
		Use:   "init",
		Short: "Create a region on this host, with TLS, ACLs and a gateway",
		Long: `Creates the keys, certificates, settings and first token of a new region, and starts a server and a
gateway. It logs you in, and prints the command that adds other hosts. The certificates renew themselves.

Run it as root, after installing the package. Running it again is safe: it finishes an interrupted
run, applies its flags, and moves the server if this host has a new address. The other servers
then get this one's settings, including those in local.hcl.

--backup also writes the recovery file for "rxvision server restore". Keep that file elsewhere.`,
		Example: "  rxvision server init\n  rxvision server init --backup 's3://backup?region=eu-west-1'",
		Args:    cobra.NoArgs,
	}
	f := cmd.Flags()
	f.StringVar(&o.Address, "advertise", "", advertiseHelp)
	f.StringVar(&o.Region, "region", "", "name of the region (default: global)")
	f.StringSliceVar(&o.Names, "names", nil, "further DNS names or IP addresses for the certificates; repeatable")
	f.StringVar(&o.Blobs, "blobs", "",
		"store of models that several servers can share: an s3://, gs:// or azblob:// URL, "+
			"or file:///DIR?shared=true (default: a directory of this server)")
	f.StringVar(&o.Backup, "backup", "",
		"bucket or folder for a continuous backup: an s3://, gs://, azblob:// or file:// URL (default: none)")
	f.StringVar(&o.Snapshot, "snapshot", "",
		`archive from "rxvision snapshot save", for a host that has only a copy of the region's secrets (default: none)`)
	f.BoolVar(&o.BlobsCopied, "blobs-copied", false, "confirm that the files of the previous store are in --blobs")
	return s.command(cmd, func(ctx context.Context, cfg firstboot.Config, _ []string) error {
		r, err := firstboot.Init(ctx, cfg, o)
		if err != nil {
			return err
		}
		return printRegion(ctx, cmd.OutOrStdout(), cfg, r)
	})
}

// awaitService waits until a role's service is ready.
func awaitService(ctx context.Context, role, advice string, ready func(context.Context) error) error {
	if err := awaitReady(ctx, ready); err != nil {
		return fmt.Errorf("the %s is not ready (%w): see `journalctl -u rxvision-%[1]s`%[3]s", role, err, advice)
	}
	return nil
}

// awaitReady waits until ready returns nil. After a minute, it returns the last error.
func awaitReady(ctx context.Context, ready func(context.Context) error) error {
	limited, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	var last error
	for limited.Err() == nil {
		err := ready(limited)
		if err == nil {
			return nil
		}
		if limited.Err() == nil {
			last = err
		}
		_ = local.Pause(limited) // the loop ends with the context
	}
	return cmp.Or(ctx.Err(), last, limited.Err())
}

func awaitGateway(ctx context.Context, l login.Login) error {
	httpClient := &http.Client{Transport: &http.Transport{TLSClientConfig: l.TLS(), DisableKeepAlives: true}}
	return awaitService(ctx, "gateway", "", func(ctx context.Context) error {
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, l.Gateway+"/v2/health/ready", nil)
		if err != nil {
			return err
		}
		response, err := httpClient.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode != http.StatusOK {
			return errors.New(response.Status)
		}
		return nil
	})
}

// awaitBackup waits until the backup works, if there is one.
func awaitBackup(ctx context.Context, cfg firstboot.Config, r firstboot.Result) error {
	if r.Backup == "" {
		return nil
	}
	if err := awaitReady(ctx, cfg.CheckBackup); err != nil {
		return fmt.Errorf("this server runs, but the backup needs attention: %w", err)
	}
	return nil
}

// printRegion logs the user in, unless they are logged in elsewhere, and prints the next steps.
func printRegion(ctx context.Context, out io.Writer, cfg firstboot.Config, r firstboot.Result) error {
	l := r.Login
	if err := awaitGateway(ctx, l); err != nil {
		return err
	}
	fmt.Fprintf(out, `
The region is up.
  console and API   %s/ui/
  inference API     %s, and gRPC on port 8081
  backup            %s
`, l.Address, l.Gateway, cmp.Or(r.Backup, "none"))

	if r.Backup == "" {
		fmt.Fprint(out, `
Everything would be lost with this host's disk. To keep a backup in a bucket or in file:///DIR, run:
  rxvision server init --backup URL
`)
	}
	if r.RecoveryFile != "" {
		fmt.Fprintf(out, `
Move the recovery file %s off this host, and keep it secret.
If the servers are lost, copy it to an empty host, and run:
  rxvision server restore %s
`, r.RecoveryFile, filepath.Base(r.RecoveryFile))
	}
	if r.RecoveryFile != "" && l.Token == "" {
		fmt.Fprintln(out, "warning: that file has no token, so you will need your own after a restore. "+
			"To include one, run `rxvision login` here, and repeat this command.")
	}
	if r.Moved {
		fmt.Fprintf(out, `
The server has a new address. Nodes follow by themselves if they know another server, or joined with
a DNS name that now leads here. On each other node, run this as root; it needs no token:
  rxvision agent join %s
`, r.Join)
	}
	if err := printAccess(ctx, out, cfg, r); err != nil {
		return err
	}
	return awaitBackup(ctx, cfg, r)
}

// printAccess saves the login, and prints the commands for other hosts.
func printAccess(ctx context.Context, out io.Writer, cfg firstboot.Config, r firstboot.Result) error {
	l := r.Login
	saved, _ := login.Load() // a damaged login is replaced
	sameRegion := saved.Address == l.Address || saved.CA == l.CA
	if sameRegion && checkToken(ctx, l) != nil {
		l.Token = saved.Token
	}
	if l.Token == "" || checkToken(ctx, l) != nil {
		fmt.Fprintln(out, "\nTo add a node, log in and run: rxvision agent token")
		return nil
	}
	if saved.Address == "" || sameRegion {
		if _, err := l.Save(); err != nil {
			return err
		}
		fmt.Fprintln(out, "\nThis user is logged in.")
	}
	api, err := l.Client()
	if err != nil {
		return err
	}
	token, err := firstboot.NewAgentToken(ctx, api, &apitype.IntroRequest{TTL: joinTokenLife.String(), Uses: new(0)})
	if err != nil {
		return err
	}
	fmt.Fprintf(out, `
To add a node, run this as root on it, or on this host:
  rxvision agent join %s
It asks for this token, which is valid for an hour; "rxvision agent token" makes another:
  %s

To add a server, run this here:
  rxvision server token

To add a team and a colleague, run:
  rxvision team add TEAM --gpus 4
  rxvision user add NAME --team TEAM

To work from another machine, run this there, and enter an ACL token. The first one is in
%[4]s/operator.json; move that file off this host.
  rxvision login %[1]s --ca-pin %[3]s
`, r.Join, token.Encode(), token.Pin, cfg.SecretsDir())
	return nil
}

// joinAddress returns the short form of a server's address.
func joinAddress(api *client.Client) string { return strings.TrimPrefix(api.Addr(), "https://") }

func printToken(cmd *cobra.Command, c *connect.Flags, api *client.Client, t firstboot.Token, life time.Duration) error {
	fmt.Fprintf(cmd.ErrOrStderr(), "Within %s, run this on the new host:\n  rxvision %s join %s\nand enter:\n",
		life, t.Role, joinAddress(api))
	return c.Print(cmd, struct{ Token string }{t.Encode()}, "%s", t.Encode())
}

func newAgentToken() *cobra.Command {
	var (
		c       connect.Flags
		life    time.Duration
		request = apitype.IntroRequest{Uses: new(0)}
	)
	cmd := &cobra.Command{
		Use:   "token",
		Short: `Create a token for "rxvision agent join"`,
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			api, err := c.Client()
			if err != nil {
				return err
			}
			request.TTL = life.String()
			token, err := firstboot.NewAgentToken(cmd.Context(), api, &request)
			if err != nil {
				return err
			}
			return printToken(cmd, &c, api, token, life)
		},
	}
	c.Add(cmd)
	cmd.Flags().DurationVar(&life, "ttl", joinTokenLife, "lifetime of the token")
	cmd.Flags().IntVar(request.Uses, "uses", 0, "number of nodes that may join with it (default: any number)")
	cmd.Flags().StringVar(&request.NodePool, "node-pool", "", "node pool that they may join (default: default)")
	cmd.Flags().BoolVar(&request.Replace, "replace", false, "also admit a known node that has lost its certificate")
	return cmd
}

func newServerToken() *cobra.Command {
	var (
		c    connect.Flags
		s    setupFlags
		life time.Duration
	)
	cmd := &cobra.Command{
		Use:   "token",
		Short: `Create a single-use token for "rxvision server join"`,
		Long: `Creates a token with which one server can fetch the region's keys. Treat it like those keys.
Run this as root on a server's host, logged in with a management token.`,
		Args: cobra.NoArgs,
	}
	c.Add(cmd)
	cmd.Flags().DurationVar(&life, "ttl", joinTokenLife, "lifetime of the token")
	return s.command(cmd, func(ctx context.Context, cfg firstboot.Config, _ []string) error {
		api, err := c.Client()
		if err != nil {
			return err
		}
		token, err := firstboot.NewServerToken(ctx, cfg, api, life)
		if err != nil {
			return err
		}
		return printToken(cmd, &c, api, token, life)
	})
}

func newServerJoin() *cobra.Command {
	var (
		s setupFlags
		o firstboot.ServerOptions
	)
	cmd := &cobra.Command{
		Use:   "join ADDRESS",
		Short: "Add a server and a gateway on this host to a region",
		Long: `Fetches the region's keys with a token from "rxvision server token", and starts a server and a gateway.
Add two servers: a region of three survives the loss of one, but a region of two stops with either.
The region needs a shared store of models; see --blobs of "rxvision server init".

Run it as root, after installing the package. Running it again is safe, and needs no token.`,
		Example: "  rxvision server join 10.0.0.1",
		Args:    cobra.ExactArgs(1),
	}
	cmd.Flags().StringVar(&o.Address, "advertise", "", advertiseHelp)
	s.addTokenFile(cmd)
	return s.command(cmd, func(ctx context.Context, cfg firstboot.Config, args []string) error {
		address, err := login.URL(args[0])
		if err != nil {
			return err
		}
		var r firstboot.Result
		if cfg.IsMember() {
			if err = cfg.CheckRegionAt(ctx, address); err == nil {
				r, err = firstboot.Init(ctx, cfg, o)
			}
		} else {
			var token firstboot.Token
			if token, err = s.token(cmd); err == nil {
				r, err = firstboot.JoinServer(ctx, cfg, address, token, o)
			}
		}
		if err != nil {
			return err
		}
		return printJoinedServer(ctx, cmd.OutOrStdout(), cfg, r)
	})
}

func printJoinedServer(ctx context.Context, out io.Writer, cfg firstboot.Config, r firstboot.Result) error {
	l := r.Login
	if err := awaitGateway(ctx, l); err != nil {
		return err
	}
	api, err := l.Client()
	if err != nil {
		return err
	}
	region, err := api.Region(ctx)
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "\nThe region has %d servers. This host serves the API at %s, and inference at %s.\n"+
		"Agents and gateways learn of it within half a minute.\n",
		len(region.Servers), l.Address, l.Gateway)
	if len(region.Servers)%2 == 0 {
		fmt.Fprintln(out, "Add one more: an even number of servers tolerates no more failures than one fewer.")
	}
	return awaitBackup(ctx, cfg, r)
}

func newAgentJoin() *cobra.Command {
	var (
		s          setupFlags
		o          firstboot.AgentOptions
		cudaChoice string
	)
	cmd := &cobra.Command{
		Use:   "join ADDRESS",
		Short: "Add this host to a region as a node",
		Long: `Joins the region of the server at ADDRESS, with a token from "rxvision server init" or
"rxvision agent token". The token also tells this host which CA to trust. The command offers the CUDA
runtime if the host has NVIDIA's driver, starts the agent, and checks the host as "rxvision doctor" does.

Run it as root, after installing the package. Running it again is safe. A node needs no token to
follow its server to a new address.`,
		Example: "  rxvision agent join 10.0.0.1\n  rxvision agent join 10.0.0.1 --token-file token --cuda yes",
		Args:    cobra.ExactArgs(1),
	}
	f := cmd.Flags()
	f.StringVar(&o.Address, "advertise", "", advertiseHelp)
	f.StringVar(&o.Name, "name", "", "node name (default: the hostname)")
	f.StringVar(&o.NodePool, "node-pool", "", "node pool, which the token must allow (default: default)")
	f.StringVar(&cudaChoice, "cuda", "ask", "whether to install the CUDA runtime: yes, no or ask")
	s.addTokenFile(cmd)
	return s.command(cmd, func(ctx context.Context, cfg firstboot.Config, args []string) error {
		if !slices.Contains([]string{"yes", "no", "ask"}, cudaChoice) {
			return fmt.Errorf("--cuda %q: use yes, no or ask", cudaChoice)
		}
		address, err := login.URL(args[0])
		if err != nil {
			return err
		}
		// Another agent on that port would pass for this one.
		if checkPortFree("", local.DefaultAgentAddr) != nil && !cfg.Runs(ctx, firstboot.RoleAgent) {
			return fmt.Errorf("the agent needs %s, which is in use: stop `rxvision dev`, or what else listens there",
				local.DefaultAgentAddr)
		}
		token, err := s.agentToken(cmd, cfg, address)
		if err != nil {
			return err
		}
		if err := offerCUDA(ctx, cmd, cudaChoice); err != nil {
			return err
		}
		if err := firstboot.JoinAgent(ctx, cfg, address, token, o); err != nil {
			return err
		}
		return checkJoinedAgent(ctx, cmd, cfg)
	})
}

// confirm asks a question on the terminal, and reports whether the answer is yes.
func confirm(ctx context.Context, cmd *cobra.Command, question string) (bool, error) {
	fmt.Fprint(cmd.ErrOrStderr(), question, " [y/N] ")
	answer, err := connect.Prompt(ctx, func() ([]byte, error) { return bufio.NewReader(os.Stdin).ReadBytes('\n') })
	return err == nil && strings.HasPrefix(strings.ToLower(string(answer)), "y"), err
}

// offerCUDA installs the CUDA runtime if the user wants it.
func offerCUDA(ctx context.Context, cmd *cobra.Command, choice string) error {
	_, noDriver := os.Stat("/proc/driver/nvidia")
	if choice == "no" || (choice == "ask" && noDriver != nil) {
		return nil
	}
	in, err := cudaInstaller(cmd, "cuda", runtime.GOARCH, "")
	if err != nil || cuda.Current(local.CUDADir(), in.Wheels) {
		return err
	}
	if choice == "ask" {
		if !connect.IsInteractive(cmd) {
			fmt.Fprintln(cmd.ErrOrStderr(), "this host has NVIDIA's driver: add --cuda yes to run ONNX models on its GPUs")
			return nil
		}
		yes, err := confirm(ctx, cmd, "Install the CUDA runtime, under NVIDIA's licenses? It downloads 1.5 GiB.")
		if !yes {
			return err
		}
	}
	return in.Install(ctx, local.CUDADir())
}

// checkJoinedAgent checks the host, and waits until its agent has reached a server.
func checkJoinedAgent(ctx context.Context, cmd *cobra.Command, cfg firstboot.Config) error {
	const advice = "; if the token has expired, repeat this command with one from `rxvision agent token`"
	joinErr := awaitService(ctx, "agent", advice, func(ctx context.Context) error {
		health, err := local.Get(ctx, "http://"+local.DefaultAgentAddr+"/health")
		if err == nil && !strings.Contains(string(health), `"message":"ok"`) {
			return errors.New("no server has accepted it")
		}
		return err
	})
	report := &doctor.Report{Out: cmd.OutOrStdout()}
	err := checkRole(cmd, report, "agent", []string{"--config", filepath.Join(cfg.Root, "etc/rxvision/agent")})
	switch err := errors.Join(joinErr, err); {
	case err != nil:
		return err
	case report.Failed:
		return errors.New("this node has joined, but a check has failed: apply its fix, and restart rxvision-agent")
	}
	fmt.Fprintln(cmd.OutOrStdout(), "\nThis node has joined. To serve a model, run: rxvision model deploy NAME MODEL.onnx")
	return nil
}
