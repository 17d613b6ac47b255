// Package teamcmd holds the commands for teams, people, API keys and secrets.
package teamcmd

import (
	"strconv"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

// NewTeam returns the command "team".
func NewTeam() *cobra.Command {
	cmd := &cobra.Command{Use: "team", Short: "Add, list and remove teams, and set their GPU quotas"}
	cmd.AddCommand(newTeamAdd(), newTeamList(), newTeamRemove())
	return cmd
}

func newTeamAdd() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "add NAME",
		Short: "Add a team, or change its quotas, limits or grants",
		Long: `Creates a namespace, a quota, and the policies team-NAME-viewer and team-NAME-member. The team's
models have names that start with "NAME-", and its jobs get private networks. This needs a
management token.

Running it again changes only what its flags name, so you can edit the policies.`,
		Example: "  rxvision team add vision --gpus 4",
		Args:    cobra.ExactArgs(1),
	}
	f := cmd.Flags()
	gpus := f.Int64("gpus", 0, "number of GPUs that the team is guaranteed (default: unchanged, or no quota)")
	limits := addLimitFlags(cmd)
	webhook := f.String("webhook", "",
		"\"-\" reads the URL of a Slack or Mattermost webhook from standard input (default: unchanged, or none)")
	_ = f.SetAnnotation("webhook", cli.NotFromEnv, []string{}) // `monitoring start` has a flag of the same name
	unset := f.StringSlice("unset", nil, "`flags` of the settings to remove, such as max-time,webhook")
	closed := f.Bool("closed-network", false,
		"give the team private networks, and the other defaults that a team from 0.4.0 lacks (default: unchanged, or on)")
	host := f.Bool("host-network", false,
		"let the team's jobs ask for the node's network, as InfiniBand needs (default: unchanged, or off)")
	ports := f.String("static-ports", "",
		"ports of the nodes that the team's jobs may ask for, such as 443,8000-8100 (default: unchanged, or none)")

	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, args []string) error {
		request := apitype.TeamRequest{
			GPUs: ifGiven(cmd, "gpus", gpus), ClosedNetwork: ifGiven(cmd, "closed-network", closed),
			HostNetwork: ifGiven(cmd, "host-network", host), StaticPorts: ifGiven(cmd, "static-ports", ports),
			TeamLimits: limits(), Unset: *unset,
		}
		if err := readWebhook(cmd, *webhook, &request); err != nil {
			return err
		}
		team, err := api.AddTeam(cmd.Context(), args[0], request)
		if err != nil {
			return err
		}

		defer printWarnings(cmd, team)
		return c.Print(cmd, team, "Team %[1]s is ready. GPU quota: %[2]s. Its models are named %[1]s-*.\n"+
			"Its network is %[3]s.\nOther limits: %[4]s. Webhook: %[5]s.\nTo add a person: rxvision user add NAME --team %[1]s",
			team.Name, quotaText(team), networkText(team), limitsText(team.TeamLimits), webhookText(team))
	})
}

// ifGiven returns the value of a flag if the user has set it, and otherwise nil.
func ifGiven[T any](cmd *cobra.Command, flag string, value *T) *T {
	if cmd.Flags().Changed(flag) {
		return value
	}
	return nil
}

func printWarnings(cmd *cobra.Command, teams ...apitype.Team) {
	for _, team := range teams {
		for _, warning := range team.Warnings {
			cmd.PrintErrln("warning:", warning)
		}
	}
}

func networkText(team apitype.Team) string {
	switch {
	case !team.ClosedNetwork:
		return "open to other teams"
	case team.HostNetwork:
		return "private, with a grant for the node's network"
	case team.StaticPorts != "":
		return "private, with the static ports " + team.StaticPorts
	}
	return "private"
}

func quotaText(team apitype.Team) string {
	if team.GPUs == nil {
		return "unlimited"
	}
	return strconv.FormatInt(*team.GPUs, 10)
}

func newTeamList() *cobra.Command {
	cmd := &cobra.Command{Use: "list", Short: "List the teams with their quotas and limits", Args: cobra.NoArgs}
	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, _ []string) error {
		teams, err := api.Teams(cmd.Context())
		if err != nil {
			return err
		}
		defer printWarnings(cmd, teams...)
		return printList(cmd, c, teams, "TEAM|GPU QUOTA|NETWORK|OTHER LIMITS|WEBHOOK", func(team apitype.Team) []string {
			return []string{team.Name, quotaText(team), networkText(team), limitsText(team.TeamLimits), webhookText(team)}
		})
	})
}

// printList prints a list as a table, or as JSON.
func printList[T any](cmd *cobra.Command, c *connect.Flags, list []T, heading string, row func(T) []string) error {
	if c.JSON {
		return cli.PrintJSON(cmd.OutOrStdout(), list)
	}
	var rows [][]string
	for _, item := range list {
		rows = append(rows, row(item))
	}
	return show.Table(cmd.OutOrStdout(), heading, rows)
}
