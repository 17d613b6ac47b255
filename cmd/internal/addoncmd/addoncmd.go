// Package addoncmd has the commands that start and stop the add-ons: `rxvision mlflow` and `rxvision monitoring`.
package addoncmd

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/addon"
	"github.com/rxvision/rxvision/internal/cli"
)

const maxWebhook = 4096 // bytes

// receiversPath is the API's path of the variable that holds Alertmanager's receivers.
var receiversPath = []string{"var", "nomad", "jobs", addon.Monitoring.Name}

// NewMLflow returns the command `rxvision mlflow`.
func NewMLflow() *cobra.Command {
	s := &starter{Addon: addon.MLflow, healthPath: "/health", healthText: "OK"}
	start := &cobra.Command{
		Use:   "start",
		Short: "Start MLflow, and wait until it answers",
		Long: `Runs MLflow as a job on one of the nodes. Runs that start afterward log to it without any settings.
Its database and artifacts follow it to other nodes, and are part of the region's backup.

It needs a management token. Repeat it to change a setting, or after an upgrade of rxvision.`,
		Example: "  rxvision mlflow start",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := s.plan(cmd.Context()); err != nil {
				return err
			}
			if s.isNew && s.session.MLflowPort != "" {
				return errors.New("the servers already use another MLflow: remove their --mlflow-url first")
			}
			if err := s.start(cmd, nil); err != nil {
				return err
			}
			address, err := url.Parse(s.api.Addr())
			if err != nil {
				return err
			}
			address.Host = net.JoinHostPort(address.Hostname(), s.session.MLflowPort)
			return s.report(cmd, fmt.Sprintf("MLflow is up at %s. In a browser, your token is the password.", address))
		},
	}
	start.Flags().IntVar(&s.teamShare, "team-share", 0,
		"part of MLflow's space that one team may use, in percent (default: unchanged, at first 33)")
	return s.group("Run MLflow in the region", start)
}

// NewMonitoring returns the command `rxvision monitoring`.
func NewMonitoring() *cobra.Command {
	s := &starter{Addon: addon.Monitoring, healthPath: "/api/v1/targets", healthText: `"health":"up"`}
	var webhook string
	start := &cobra.Command{
		Use:   "start",
		Short: "Start Prometheus and Alertmanager, and wait until they run",
		Long: `Runs Prometheus with rxvision's alert rules, and Alertmanager, as a job on one of the nodes.
Prometheus scrapes all servers, agents and gateways, and gives the console's charts a month of history.

It needs a management token. Repeat it to change a setting, or after an upgrade of rxvision.`,
		Example: "  rxvision monitoring start --webhook https://alerts.example.com/rxvision",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			receivers, err := receiversFor(webhook, cmd.InOrStdin())
			if err != nil {
				return err
			}
			if err := s.plan(cmd.Context()); err != nil {
				return err
			}
			if webhook == "" {
				if receivers, err = storedReceivers(cmd.Context(), s.api); err != nil {
					return err
				}
			}
			if err := s.start(cmd, func() error { return s.prepareMonitoring(cmd.Context(), receivers) }); err != nil {
				return err
			}
			if receivers == noReceivers {
				return s.report(cmd, "Prometheus and Alertmanager are up. Nobody gets alerts until you add --webhook.")
			}
			return s.report(cmd, "Prometheus and Alertmanager are up.")
		},
	}
	start.Flags().StringVar(&webhook, "webhook", "",
		`URL that receives all alerts, or "-" to read a secret one from standard input (default: unchanged)`)
	return s.group("Run Prometheus and Alertmanager in the region", start)
}

// noReceivers discards all alerts.
const noReceivers = `[{"name":"page"},{"name":"ticket"}]`

// receiversFor returns Alertmanager's receivers for the value of --webhook, as JSON. Its errors omit the URL, which may
// be a secret.
func receiversFor(webhook string, stdin io.Reader) (string, error) {
	switch webhook {
	case "":
		return noReceivers, nil
	case "-":
		text, err := io.ReadAll(io.LimitReader(stdin, maxWebhook+1))
		if err != nil {
			return "", fmt.Errorf("--webhook: %w", err)
		}
		webhook = string(text)
	}

	u, err := url.Parse(strings.TrimSpace(webhook))
	isHTTP := err == nil && u.Hostname() != "" && (u.Scheme == "http" || u.Scheme == "https")
	switch {
	case !isHTTP || len(webhook) > maxWebhook:
		return "", fmt.Errorf("--webhook: want an http or https URL of at most %d bytes", maxWebhook)
	case u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback():
		return "", errors.New("--webhook: Alertmanager has its own localhost: use an address that all nodes can reach")
	}
	hooks := []map[string]string{{"url": u.String()}}
	text, err := json.Marshal([]map[string]any{
		{"name": "page", "webhook_configs": hooks}, {"name": "ticket", "webhook_configs": hooks},
	})
	return string(text), err
}

func storedReceivers(ctx context.Context, api *client.Client) (string, error) {
	var v nomad.Variable
	err := api.Call(ctx, http.MethodGet, receiversPath, inNamespace(), nil, &v)
	if err != nil && cluster.CodeOf(err) != cluster.CodeNotFound {
		return "", fmt.Errorf("read the receivers: %w", err)
	}
	return cmp.Or(v.Items["receivers"], noReceivers), nil
}

func inNamespace() url.Values { return url.Values{"namespace": {addon.Namespace}} }

// prepareMonitoring stores the receivers, and lets the job read all metrics.
func (s *starter) prepareMonitoring(ctx context.Context, receivers string) error {
	variable := map[string]any{"Items": map[string]string{"receivers": receivers}}
	if err := s.api.Call(ctx, http.MethodPut, receiversPath, inNamespace(), variable, nil); err != nil {
		return fmt.Errorf("store the receivers: %w", err)
	}
	if !s.session.ACL {
		return nil
	}

	policy := &nomad.ACLPolicy{
		Name: "rxvision-monitoring", Description: "Lets Prometheus read all metrics", Rules: `operator { policy = "read" }`,
		JobACL: &nomad.JobACL{Namespace: addon.Namespace, JobID: s.Name},
	}
	if err := s.api.Call(ctx, http.MethodPut, []string{"acl", "policy", policy.Name}, nil, policy, nil); err != nil {
		return fmt.Errorf("write the policy %s: %w", policy.Name, err)
	}
	return nil
}

// group returns the add-on's command, with start and stop below it.
func (s *starter) group(short string, start *cobra.Command) *cobra.Command {
	s.flags.Add(start)
	start.Flags().StringVar(&s.nodePool, "node-pool", "", `node pool of the job (default: unchanged, at first "default")`)
	start.Flags().IntVar(&s.memory, "memory", 0, "memory of the job, in MiB (default: unchanged, at first 1024)")

	stop := &cobra.Command{
		Use: "stop", Short: "Stop the job, and keep its data for the next start", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			api, err := s.flags.Client()
			if err != nil {
				return err
			}
			if _, err := api.InNamespace(addon.Namespace).StopJob(cmd.Context(), s.Name, false); err != nil {
				return err
			}
			return s.report(cmd, "The job is stopping. Its data is kept.")
		},
	}
	s.flags.Add(stop)

	cmd := &cobra.Command{Use: s.Name, Short: short}
	cmd.AddCommand(start, stop)
	return cmd
}

func (s *starter) report(cmd *cobra.Command, text string) error {
	if s.flags.JSON {
		return cli.PrintJSON(cmd.OutOrStdout(), s.Job())
	}
	_, err := fmt.Fprintln(cmd.OutOrStdout(), text)
	return err
}
