package teamcmd

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client/apitype"
)

// readWebhook fills in a request's Webhook from the flags --webhook and --unset.
func readWebhook(cmd *cobra.Command, source string, r *apitype.TeamRequest) error {
	if slices.Contains(r.Unset, "webhook") {
		r.Unset = slices.DeleteFunc(r.Unset, func(flag string) bool { return flag == "webhook" })
		r.Webhook = new("")
	}
	switch {
	case !cmd.Flags().Changed("webhook"):
		return nil
	case r.Webhook != nil:
		return errors.New("--webhook and --unset webhook contradict each other: use one")
	case source != "-":
		return errors.New("a webhook's URL is a secret, so it cannot be an argument: use `--webhook - <FILE`")
	}

	text, err := io.ReadAll(io.LimitReader(cmd.InOrStdin(), 2*apitype.MaxWebhookBytes))
	if err != nil {
		return fmt.Errorf("--webhook: %w", err)
	}
	r.Webhook = new(strings.TrimSpace(string(text)))
	if *r.Webhook == "" {
		return errors.New("--webhook: the standard input has no URL; to remove the webhook, use --unset webhook")
	}
	return nil
}

func webhookText(team apitype.Team) string {
	if team.HasWebhook {
		return "set"
	}
	return "none"
}
