// Package teamcmd holds the commands for teams, people, API keys and secrets.
package teamcmd

import (
	"context"
	"fmt"
	"net/http"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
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
		Short: "Add a team, or change its GPU quota",
		Long: `Creates a namespace, a quota, and the policies team-NAME-viewer and team-NAME-member. The team's
models have names that start with "NAME-". This needs a management token.

Running it again changes only what its flags name, so you can edit the policies.`,
		Example: "  rxvision team add vision --gpus 4",
		Args:    cobra.ExactArgs(1),
	}
	gpus := cmd.Flags().Int64("gpus", 0, "number of GPUs that the team may hold at a time (default: unchanged, or any)")
	closed := cmd.Flags().Bool("closed-network", false,
		"keep other teams from reaching the team's new jobs; the nodes need nftables (default: unchanged, or off)")
	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, args []string) error {
		var request apitype.TeamRequest
		if cmd.Flags().Changed("gpus") {
			request.GPUs = gpus
		}
		team, err := api.AddTeam(cmd.Context(), args[0], request)
		if err != nil {
			return err
		}
		if cmd.Flags().Changed("closed-network") {
			if err := setNetwork(cmd.Context(), api, team.Name, *closed); err != nil {
				return fmt.Errorf("the team exists, but its network is unchanged: %w", err)
			}
		}
		return c.Print(cmd, team, "Team %[1]s is ready. GPU quota: %[2]s. Its models are named %[1]s-*.\n"+
			"To add a person: rxvision user add NAME --team %[1]s", team.Name, quotaText(team))
	})
}

// setNetwork closes or opens a namespace's network, and keeps its other settings.
func setNetwork(ctx context.Context, api *client.Client, name string, closed bool) error {
	route := []string{"namespace", name}
	var namespace cluster.Namespace
	if err := api.Call(ctx, http.MethodGet, route, nil, nil, &namespace); err != nil {
		return err
	}
	if namespace.Meta == nil {
		namespace.Meta = map[string]string{}
	}
	if closed {
		namespace.Meta[cluster.MetaNetwork] = cluster.NetworkClosed
	} else {
		delete(namespace.Meta, cluster.MetaNetwork)
		delete(namespace.Meta, cluster.MetaNetworkAllow)
	}
	return api.Call(ctx, http.MethodPut, route, nil, namespace, nil)
}

func quotaText(team apitype.Team) string {
	if team.GPUs == nil {
		return "unlimited"
	}
	return strconv.FormatInt(*team.GPUs, 10)
}

func newTeamList() *cobra.Command {
	cmd := &cobra.Command{Use: "list", Short: "List the teams and their GPU quotas", Args: cobra.NoArgs}
	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, _ []string) error {
		teams, err := api.Teams(cmd.Context())
		if err != nil {
			return err
		}
		return printList(cmd, c, teams, "TEAM|GPU QUOTA", func(team apitype.Team) []string {
			return []string{team.Name, quotaText(team)}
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
