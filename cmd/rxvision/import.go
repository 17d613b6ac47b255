//go:build !laptop

package main

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/importer"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/direct"
)

const (
	// importRequestTimeout limits each request of an import.
	importRequestTimeout = time.Minute
	// maxImportToken limits the size of a token file, in bytes.
	maxImportToken = 16 << 10
)

func newImport() *cobra.Command {
	cmd := &cobra.Command{Use: "import", Short: "Take over the jobs of another scheduler"}
	cmd.AddCommand(newImportNomad())
	return cmd
}

// importFlags are the flags of `rxvision import nomad`.
type importFlags struct {
	target             connect.Flags
	from, tokenFile    string
	ca, cert, key      string
	serverName, record string
	apply, undo, purge bool
	importer           importer.Importer
}

func newImportNomad() *cobra.Command {
	var o importFlags
	cmd := &cobra.Command{
		Use:   "nomad --from ADDRESS",
		Short: "Move jobs from a Nomad cluster to rxvision, or back",
		Long: `Shows which jobs, variables, namespaces, quotas, node pools, ACL policies and roles
rxvision would take over from Nomad, and what would differ. This changes nothing.

--apply copies the objects and then moves one job at a time: it registers the job in
rxvision, waits until it is healthy, and stops it in Nomad. Jobs that must not run twice
stop in Nomad first. A job that does not become healthy goes back to Nomad.

Each step is written to a record first. Run the command again to continue after an
interruption. --undo returns the recorded jobs to Nomad, as they were before the import.

Environment:

  NOMAD_TOKEN                 management token for rxvision
  RXVISION_FROM_TOKEN         management token for Nomad
  RXVISION_FROM_VAULT_TOKEN   Vault token, if Nomad requires one to register a job
  RXVISION_FROM_CONSUL_TOKEN  Consul token, if Nomad requires one to register a job`,
		Example: `  rxvision import nomad --from https://nomad.example.com:4646
  rxvision import nomad --from https://nomad.example.com:4646 --namespace shop --apply
  rxvision import nomad --from https://nomad.example.com:4646 --job web --undo`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return o.run(cmd) },
	}
	o.target.Add(cmd)
	f := cmd.Flags()
	f.StringVar(&o.from, "from", "", "URL of Nomad's HTTP API (required)")
	f.StringVar(&o.tokenFile, "from-token-file", "", "file with the token for Nomad (default: $RXVISION_FROM_TOKEN)")
	f.StringVar(&o.ca, "from-ca-cert", "", "PEM file of Nomad's CA (default: the system's CAs)")
	f.StringVar(&o.cert, "from-client-cert", "", "PEM file of the client certificate for Nomad (default: none)")
	f.StringVar(&o.key, "from-client-key", "", "PEM file of that certificate's key (default: none)")
	f.StringVar(&o.serverName, "from-tls-server-name", "", "name in Nomad's certificate (default: the host in --from)")
	f.StringVar(&o.record, "record", "nomad-import.jsonl", "file that records the import, for resuming and undoing it")
	f.StringArrayVar(&o.importer.Namespaces, "namespace", nil, "namespace to select; repeatable (default: all)")
	f.StringArrayVar(&o.importer.Jobs, "job", nil, "ID of a job to select; repeatable (default: all)")
	f.BoolVar(&o.apply, "apply", false, "carry out the import")
	f.BoolVar(&o.importer.Partial, "partial", false, "with --apply, go past what is refused, differs or fails")
	f.BoolVar(&o.importer.StopFirst, "stop-first", false, "stop every job in Nomad before it starts in rxvision")
	f.BoolVar(&o.undo, "undo", false, "return the recorded jobs to Nomad")
	f.BoolVar(&o.purge, "purge", false, "with --undo, also delete the unchanged copies of objects from rxvision")
	f.DurationVar(&o.importer.Timeout, "timeout", 10*time.Minute, "time limit for a job to become healthy, or to stop")
	for _, name := range []string{"namespace", "job", "apply", "partial", "undo", "purge", "timeout"} {
		f.Lookup(name).Annotations = map[string][]string{cli.NotFromEnv: {}}
	}
	return cmd
}

func (o *importFlags) check() error {
	var errs []error
	for _, rule := range []struct {
		broken bool
		text   string
	}{
		{o.from == "", "--from is required: use the URL of Nomad's HTTP API, such as http://127.0.0.1:4646"},
		{strings.Contains(o.from, "@"), "--from must not contain credentials: set RXVISION_FROM_TOKEN"},
		{o.apply && o.undo, "--apply and --undo exclude each other"},
		{o.purge && !o.undo, "--purge needs --undo"},
		{o.importer.Partial && !o.apply, "--partial needs --apply"},
		{o.importer.StopFirst && o.undo, "--stop-first has no effect on --undo, which reverses the recorded order"},
		{o.target.JSON && (o.apply || o.undo), "--json prints only the preview: omit --apply and --undo"},
		{o.importer.Timeout <= 0, "--timeout must be positive"},
		{(o.cert == "") != (o.key == ""), "--from-client-cert and --from-client-key need each other"},
		{
			cmp.Or(o.ca, o.cert, o.serverName) != "" && strings.HasPrefix(o.from, "http:"),
			"the TLS settings for Nomad need a --from that starts with https://",
		},
	} {
		if rule.broken {
			errs = append(errs, errors.New(rule.text))
		}
	}
	return errors.Join(errs...)
}

func (o *importFlags) run(cmd *cobra.Command) (err error) {
	if err := o.check(); err != nil {
		return err
	}
	out := cmd.OutOrStdout()
	im := &o.importer
	im.VaultToken = os.Getenv("RXVISION_FROM_VAULT_TOKEN")
	im.ConsulToken = os.Getenv("RXVISION_FROM_CONSUL_TOKEN")
	im.Progress = func(line string) { fmt.Fprintln(out, line) }
	if im.From, err = o.sourceClient(); err != nil {
		return err
	}
	config, savedToken, err := connect.CredentialsFor(o.target.Addr(), o.target.CA)
	if err != nil {
		return err
	}
	token := cmp.Or(os.Getenv("NOMAD_TOKEN"), savedToken)
	if im.To, err = importClient(o.target.Addr(), token, config); err != nil {
		return err
	}
	mode := importer.Read
	if o.apply {
		mode = importer.Create
	} else if o.undo {
		mode = importer.Update
	}
	if im.Record, err = importer.OpenRecord(o.record, im.From.Addr(), im.To.Addr(), mode); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, im.Record.Close()) }()
	if o.undo {
		return im.Undo(cmd.Context(), o.purge)
	}
	plan, err := im.Plan(cmd.Context())
	if err != nil {
		return err
	}
	if o.target.JSON {
		return cli.PrintJSON(out, plan)
	}
	printImportPlan(out, plan)
	if !o.apply {
		fmt.Fprintln(out, "Nothing was changed. Add --apply to import.")
		return nil
	}
	if err := im.Apply(cmd.Context(), plan); err != nil {
		return err
	}
	fmt.Fprintf(out, "Done. Keep %s: --undo needs it.\n", o.record)
	return nil
}

// sourceClient returns the client for Nomad. It uses none of the NOMAD_ variables, which are about rxvision.
func (o *importFlags) sourceClient() (*client.Client, error) {
	token := os.Getenv("RXVISION_FROM_TOKEN")
	if o.tokenFile != "" {
		f, err := os.Open(o.tokenFile)
		if err != nil {
			// The error omits the path, which might be a token that was given by mistake.
			return nil, fmt.Errorf("--from-token-file: %w", errors.Unwrap(err))
		}
		defer f.Close()
		text, err := io.ReadAll(io.LimitReader(f, maxImportToken))
		if err != nil {
			return nil, fmt.Errorf("--from-token-file: %w", err)
		}
		token = string(text)
	}
	config := &tls.Config{ServerName: o.serverName}
	var err error
	if o.ca != "" {
		if config.RootCAs, err = connect.ReadCertPool(o.ca); err != nil {
			return nil, fmt.Errorf("--from-ca-cert: %w", err)
		}
	}
	if o.cert != "" {
		cert, err := tls.LoadX509KeyPair(o.cert, o.key)
		if err != nil {
			return nil, fmt.Errorf("--from-client-cert: %w", err)
		}
		config.Certificates = []tls.Certificate{cert}
	}
	api, err := importClient(o.from, strings.TrimSpace(token), config)
	if err != nil {
		return nil, fmt.Errorf("--from: %w", err)
	}
	return api, nil
}

// importClient returns a client that follows no redirects, which would pass the token on.
func importClient(addr, token string, config *tls.Config) (*client.Client, error) {
	return client.New(addr, token, &http.Client{
		Transport:     &http.Transport{TLSClientConfig: config, Proxy: direct.Prefer},
		Timeout:       importRequestTimeout,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	})
}

func printImportPlan(w io.Writer, plan *importer.Plan) {
	for _, it := range plan.Items {
		fmt.Fprintf(w, "%-8s %s\n", it.Action, it.Name)
		for _, note := range it.Notes {
			fmt.Fprintf(w, "%-8s   %s\n", "", note)
		}
	}
	fmt.Fprintln(w)
	for _, note := range plan.Notes {
		fmt.Fprintln(w, "Note:", note)
	}
	fmt.Fprintf(w, "%d to copy, %d to move, %d done, %d skipped, %d different, %d refused.\n",
		plan.Count(importer.Copy), plan.Count(importer.Move, importer.Resume), plan.Count(importer.Done),
		plan.Count(importer.Skip), plan.Count(importer.Differs), plan.Count(importer.Refuse))
}
