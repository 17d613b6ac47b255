package teamcmd

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/login"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/pki"
)

// NewUser returns the command "user".
func NewUser() *cobra.Command {
	cmd := &cobra.Command{Use: "user", Short: "Add, list and remove people"}
	cmd.AddCommand(newUserAdd(), newUserList(), newUserRemove())
	return cmd
}

func newUserAdd() *cobra.Command {
	var request apitype.PersonRequest
	cmd := &cobra.Command{
		Use:   "add NAME",
		Short: "Add a person to a team, or change their role",
		Long: `Creates an ACL token for a person, and prints it with the command that logs them in. A person has one
token for all teams. This needs a management token.

A viewer reads the team's jobs, logs, files and models. A member also runs and enters jobs, manages
secrets, deploys and calls models, and creates keys.`,
		Example: "  rxvision user add ann --team vision\n  rxvision user add bob --team vision --role viewer",
		Args:    cobra.ExactArgs(1),
	}
	f := cmd.Flags()
	f.StringVar(&request.Team, "team", "", "name of the team (required)")
	f.StringVar(&request.Role, "role", "", "viewer or member (default: unchanged, or member)")
	f.BoolVar(&request.NewToken, "new-token", false, "replace a lost token; the person's keys keep working")
	_ = cmd.MarkFlagRequired("team") // cannot fail: the flag exists

	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, args []string) error {
		line, err := loginLine(cmd.Context(), api, request.Team)
		if err != nil {
			return err
		}
		added, err := api.AddPerson(cmd.Context(), args[0], request)
		if err != nil {
			return err
		}

		secret := "Their token is unchanged. If it is lost, repeat this command with --new-token."
		if added.Secret != "" {
			secret = "It asks for this token, which cannot be shown again. Send it separately:\n  " + added.Secret
		}
		result := struct {
			*apitype.PersonAdded
			Login string
		}{added, line}
		return c.Print(cmd, result, "%s is a %s of team %s, and logs in with:\n  %s\n%s",
			args[0], added.Role, request.Team, line, secret)
	})
}

// loginLine returns the command with which a new person logs in.
func loginLine(ctx context.Context, api *client.Client, team string) (string, error) {
	region, err := api.Region(ctx)
	if err != nil {
		return "", err
	}
	words := []string{"rxvision", "login", api.Addr(), "--team", team}
	cas, _ := pki.DecodeCerts("", []byte(region.CA+region.BrowserCA)) // a region without TLS has none
	for _, ca := range cas {
		if _, err := login.Discover(ctx, api.Addr(), login.Pin(ca)); err == nil { // fails for a public certificate
			words = append(words, "--ca-pin", login.Pin(ca))
			break
		}
	}
	return show.ShellWords(words), nil
}

func newUserList() *cobra.Command {
	cmd := &cobra.Command{Use: "list", Short: "List the people and their roles", Args: cobra.NoArgs}
	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, _ []string) error {
		people, err := api.People(cmd.Context())
		if err != nil {
			return err
		}
		return printList(cmd, c, people, "NAME|ACCESS|LOGIN|KEYS", func(p apitype.Person) []string {
			var access []string
			if p.Management {
				access = append(access, "management")
			}
			for _, team := range slices.Sorted(maps.Keys(p.Roles)) {
				access = append(access, p.Roles[team]+" of "+team)
			}
			return []string{p.Name, show.Dash(strings.Join(access, ", ")), show.Dash(p.AuthMethod), strconv.Itoa(p.Keys)}
		})
	})
}

func newUserRemove() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "remove NAME",
		Short: "End a person's access, and revoke or hand over their keys",
		Long: `Deletes a person's tokens, which also ends their open shells and streams. Gateways refuse the tokens
within 30 seconds. The person's jobs keep running, and the command lists them.`,
		Example: "  rxvision user remove ann\n  rxvision user remove ann --team vision --keys-to bob",
		Args:    cobra.ExactArgs(1),
	}
	team := cmd.Flags().String("team", "", "the only team to remove the person from (default: all access ends)")
	heir := cmd.Flags().String("keys-to", "", "person who takes over the keys (default: they are revoked)")
	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, args []string) error {
		removed, err := api.RemovePerson(cmd.Context(), args[0], *team, *heir)
		if err != nil {
			return err
		}
		return c.Print(cmd, removed, "%s", describeRemoval(args[0], *team, *heir, removed))
	})
}

func describeRemoval(name, team, heir string, r *apitype.PersonRemoved) string {
	lines := []string{fmt.Sprintf("Removed %s.", name)}
	if team != "" {
		lines[0] = fmt.Sprintf("Removed %s from team %s.", name, team)
	}
	if r.AuthMethod != "" {
		lines = append(lines, fmt.Sprintf("They can log in again until the provider of auth method %s refuses them.",
			r.AuthMethod))
	}
	if len(r.RevokedKeys) > 0 {
		lines = append(lines, "Revoked keys: "+strings.Join(r.RevokedKeys, ", "))
	}
	if len(r.HandedKeys) > 0 {
		lines = append(lines, fmt.Sprintf("Keys handed to %s: %s. Replace them soon, because %s knows their secrets.",
			heir, strings.Join(r.HandedKeys, ", "), name))
	}
	lines = append(lines, "Background processes that they have started in other people's runs last until those runs end.")

	if len(r.Jobs) == 0 {
		return strings.Join(append(lines, "They have no unfinished jobs."), "\n")
	}
	lines = append(lines, "Their jobs go on. To stop them:")
	for _, job := range r.Jobs {
		words := []string{"rxvision", "job", "stop", "--namespace", job.Namespace}
		if strings.HasPrefix(job.ID, "-") {
			words = append(words, "--")
		}
		lines = append(lines, "  "+show.Printable(show.ShellWords(append(words, job.ID))))
	}
	lines = append(lines, "A stopped job is listed until its tasks have ended. With --purge, they end within 30 seconds.")
	return strings.Join(lines, "\n")
}
