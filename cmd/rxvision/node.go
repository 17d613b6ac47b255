//go:build !laptop

package main

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

func newNode() *cobra.Command {
	cmd := &cobra.Command{Use: "node", Short: "Show, drain and remove nodes; manage their enrollment and GPUs"}
	cmd.AddCommand(newNodeStatus(), newNodeDrain(), newNodeRemove())
	cmd.AddCommand(newIntro(), newEnrolled(), newHold(), newNodeGPU(), newInterrupt(), newAutoscale())
	return cmd
}

func newHold() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use:   "hold",
		Short: "Show whether replacements are on hold after a mass disconnect",
		Long: `When many nodes stop sending heartbeats at the same time, the likely cause is the network
rather than the nodes. The servers then mark the nodes as disconnected instead of down, and
do not replace their allocations.

The hold ends when enough nodes reconnect, or after ten minutes. If you know that the nodes
are gone, end it early with "rxvision node hold release".`,
		Example: "  rxvision node hold\n  rxvision node hold release",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			client, err := c.Client()
			if err != nil {
				return err
			}
			h, err := client.Hold(cmd.Context())
			if err != nil {
				return err
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), h)
			}
			if !h.Held {
				_, err = fmt.Fprintf(cmd.OutOrStdout(), "replacements are not on hold; disconnected nodes: %d\n", h.Silent)
				return err
			}
			_, err = fmt.Fprintf(cmd.OutOrStdout(), "replacements on hold since %s UTC: %s\ndisconnected nodes: %d\n",
				show.Time(int64(h.Since)), h.Reason, h.Silent)
			return err
		},
	}
	c.Add(cmd)
	var rc connect.Flags
	release := &cobra.Command{
		Use:   "release",
		Short: "Resume replacements and mark nodes that are still unreachable as down",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			client, err := rc.Client()
			if err != nil {
				return err
			}
			return client.ReleaseHold(cmd.Context())
		},
	}
	rc.Add(release)
	cmd.AddCommand(release)
	return cmd
}

func newIntro() *cobra.Command {
	var (
		c        connect.Flags
		role     string
		nodeName string
		nodePool string
		ttl      time.Duration
		uses     int
		replace  bool
	)
	cmd := &cobra.Command{
		Use:   "intro",
		Short: "Create an introduction token for enrolling an agent or gateway",
		Long: `Creates an introduction token and prints it. The token cannot be shown again, because the
servers store only its hash. Pass it to an agent or gateway with --intro-token-file or
RXVISION_INTRO_TOKEN. Never put it on a command line, where all users of the host can read it.

An agent uses the token to obtain its first certificate, which it then renews automatically.
It needs a new token only if it is purged or stays offline for more than 90 days.

A node's ID is bound to its key. Enrolling the same ID with a different key requires a token
created with --replace.`,
		Example: `  rxvision node intro
  rxvision node intro -node-name gpu-17 -node-pool gpu -ttl 15m
  rxvision node intro -uses 50 -ttl 8h > token && chmod 600 token
  rxvision node intro -role gateway
  rxvision node intro list
  rxvision node intro delete 1f0c92ab-…`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			client, err := c.Client()
			if err != nil {
				return err
			}
			t, err := client.CreateIntroToken(cmd.Context(), &apitype.IntroRequest{
				Role: role, NodeName: nodeName, NodePool: nodePool, TTL: ttl.String(), Uses: &uses, Replace: replace,
			})
			if err != nil {
				return err
			}
			if t.Warning != "" {
				fmt.Fprintln(cmd.ErrOrStderr(), "warning:", t.Warning)
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), t)
			}
			fmt.Fprintf(cmd.ErrOrStderr(), "introduction token %s: %s, %s, expires %s UTC\n",
				t.ID, introFor(t), usesText(t), show.Time(t.ExpiresTime))
			_, err = fmt.Fprintln(cmd.OutOrStdout(), t.Secret)
			return err
		},
	}
	c.Add(cmd)
	f := cmd.Flags()
	f.StringVar(&role, "role", cluster.RoleNode, "role that may enroll with the token: node or gateway")
	f.StringVar(&nodeName, "node-name", "", "name of the only node that may use the token (default: any node)")
	f.StringVar(&nodePool, "node-pool", "", `the only node pool that a node may join, or "*" for any (default: "default")`)
	f.DurationVar(&ttl, "ttl", apitype.DefaultIntroTTL, "lifetime of the token, at most 720h")
	f.IntVar(&uses, "uses", 1, "number of nodes or gateways that may enroll with the token; 0 means unlimited")
	f.BoolVar(&replace, "replace", false,
		"allow an enrolled node or gateway to enroll with a new key, for example after a reinstall")
	cmd.AddCommand(newIntroList(), newIntroDelete())
	return cmd
}

func introFor(t *apitype.IntroToken) string {
	who := "for a " + t.Role
	if t.NodeName != "" {
		who = "for node " + t.NodeName
	}
	if t.NodePool != "" {
		who += " in pool " + t.NodePool
	}
	if t.Replace {
		who += ", may replace an enrolled key"
	}
	return who
}

func usesText(t *apitype.IntroToken) string {
	if t.Uses == 0 {
		return "unlimited uses"
	}
	return fmt.Sprintf("%d of %d uses left", t.Uses-t.Used, t.Uses)
}

func newIntroList() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List the introduction tokens that have not expired",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			client, err := c.Client()
			if err != nil {
				return err
			}
			tokens, err := client.IntroTokens(cmd.Context())
			if err != nil {
				return err
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), tokens)
			}
			var rows [][]string
			for _, t := range tokens {
				uses := "any"
				if t.Uses > 0 {
					uses = strconv.Itoa(t.Uses)
				}
				rows = append(rows, []string{
					t.ID, t.Role, show.Dash(t.NodeName), show.Dash(t.NodePool), strconv.Itoa(t.Used) + "/" + uses,
					strconv.FormatBool(t.Replace), show.Time(t.ExpiresTime),
				})
			}
			return show.Table(cmd.OutOrStdout(), "ID|Role|Node|Pool|Used|Replace|Expires (UTC)", rows)
		},
	}
	c.Add(cmd)
	return cmd
}

func newIntroDelete() *cobra.Command {
	var c connect.Flags
	cmd := &cobra.Command{
		Use:   "delete ID…",
		Short: "Delete introduction tokens without affecting existing enrollments",
		Args:  cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, ids []string) error {
			client, err := c.Client()
			if err != nil {
				return err
			}
			var errs []error
			for _, id := range ids {
				errs = append(errs, client.DeleteIntroToken(cmd.Context(), id))
			}
			return errors.Join(errs...)
		},
	}
	c.Add(cmd)
	return cmd
}

func newEnrolled() *cobra.Command {
	var (
		c      connect.Flags
		revoke []string
	)
	cmd := &cobra.Command{
		Use:   "enrolled",
		Short: "List or revoke enrolled nodes and gateways",
		Long: `Lists the enrolled nodes and gateways, and the token that each one used.

After --revoke, the servers no longer accept or renew the certificate, and a node's session is
closed immediately. The host returns only with a token that you create afterward. Revoking a node also
deletes the token that it joined with. Purging a node revokes its key, but keeps that token for others.

Workers do not check for revocation. They accept a revoked gateway until its certificate
expires, which takes at most three days.`,
		Example: "  rxvision node enrolled\n  rxvision node enrolled -revoke gateway/g1",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			client, err := c.Client()
			if err != nil {
				return err
			}
			if len(revoke) > 0 {
				var errs []error
				for _, who := range revoke {
					role, name, ok := strings.Cut(who, "/")
					if !ok {
						errs = append(errs, fmt.Errorf("--revoke %q: want node/ID or gateway/NAME", who))
						continue
					}
					errs = append(errs, client.DeleteEnrollment(cmd.Context(), role, name))
				}
				return errors.Join(errs...)
			}
			all, err := client.Enrollments(cmd.Context())
			if err != nil {
				return err
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), all)
			}
			var rows [][]string
			for _, e := range all {
				rows = append(rows, []string{
					e.Role, e.Name, show.Dash(e.NodeName), show.Time(e.CreateTime), show.ShortID(e.TokenID), show.ShortID(e.KeyHash),
				})
			}
			return show.Table(cmd.OutOrStdout(), "Role|Name|Bound to|Since (UTC)|Token|Key", rows)
		},
	}
	c.Add(cmd)
	cmd.Flags().StringSliceVar(&revoke, "revoke", nil, "enrollment to revoke, as node/ID or gateway/NAME; repeatable")
	return cmd
}
