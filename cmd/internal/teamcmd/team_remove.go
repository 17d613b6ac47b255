package teamcmd

import (
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cmd/internal/connect"
)

func newTeamRemove() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "Remove a team that has no work or data left",
		Long: `Deletes the team's namespace, quota, policies and API keys, and the records of its finished jobs. People who
are in no other team lose their tokens. This needs a management token.

While the team has unfinished jobs, models, files, secrets or volumes, the command lists them and changes nothing.`,
		Example: "  rxvision team remove vision",
		Args:    cobra.ExactArgs(1),
	}
	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, args []string) error {
		if err := api.RemoveTeam(cmd.Context(), args[0]); err != nil {
			return err
		}
		return c.Print(cmd, nil, "Removed team %s.", args[0])
	})
}
