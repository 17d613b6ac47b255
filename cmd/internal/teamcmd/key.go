package teamcmd

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
)

// NewKey returns the command "key".
func NewKey() *cobra.Command {
	cmd := &cobra.Command{Use: "key", Short: "Create, list and revoke API keys that call models"}
	cmd.AddCommand(newKeyCreate(), newKeyList(), newKeyRevoke())
	return cmd
}

func newKeyCreate() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "create NAME",
		Short: "Create a key that may call the named models",
		Long: `Creates an ACL token for an application, and prints its secret. Send it to a gateway as
"Authorization: Bearer SECRET", or as the API key of an OpenAI client.

The key may call a model only while you may, and it ends with your token.`,
		Example: "  rxvision key create shop --model vision-pills --expires 30d --rate 10/s > shop.key",
		Args:    cobra.ExactArgs(1),
	}
	f := cmd.Flags()
	models := f.StringSlice("model", nil, "model that the key may call; repeatable (required)")
	expires := f.String("expires", "", "lifetime, such as 12h or 30d (default: 90d, or less if your token expires)")
	rate := f.String("rate", "", "limit on requests at each gateway, such as 10/s or 30/m (default: none)")
	_ = cmd.MarkFlagRequired("model") // cannot fail: the flag exists

	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, args []string) (err error) {
		request := apitype.KeyRequest{Name: args[0], Models: *models}
		if request.Lifetime, err = parseLifetime(*expires); err != nil {
			return err
		}
		if request.PerMinute, err = parseRate(*rate); err != nil {
			return err
		}
		key, err := api.CreateKey(cmd.Context(), request)
		if err != nil {
			return err
		}
		fmt.Fprintf(cmd.ErrOrStderr(), "Key %s may call %s until %s UTC. Its secret cannot be shown again.\n",
			key.Name, strings.Join(key.Models, ", "), show.Time(int64(key.Expires)))
		return c.Print(cmd, key, "%s", key.Secret)
	})
}

// parseLifetime parses a duration or a number of days. It returns 0 for "".
func parseLifetime(text string) (time.Duration, error) {
	lifetime, err := time.ParseDuration(text)
	if number, inDays := strings.CutSuffix(text, "d"); inDays {
		var days uint64
		days, err = strconv.ParseUint(number, 10, 16)
		lifetime = time.Duration(days) * 24 * time.Hour
	}
	if text != "" && (err != nil || lifetime <= 0) {
		return 0, fmt.Errorf("--expires %q: use a lifetime such as 12h or 30d, of at most 3650d", text)
	}
	return lifetime, nil
}

// parseRate returns the requests per minute of a text such as "10/s". It returns 0 for "".
func parseRate(text string) (int64, error) {
	number, unit, _ := strings.Cut(text, "/")
	count, err := strconv.ParseInt(number, 10, 32)
	perMinute := count * map[string]int64{"s": 60, "m": 1, "min": 1}[unit]
	if text != "" && (err != nil || perMinute <= 0) {
		return 0, fmt.Errorf("--rate %q: use a whole number per second or minute, such as 10/s or 30/m", text)
	}
	return perMinute, nil
}

func newKeyList() *cobra.Command {
	cmd := &cobra.Command{
		Use: "list", Short: "List your keys and their use, or all keys with a management token", Args: cobra.NoArgs,
	}
	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, _ []string) error {
		keys, err := api.Keys(cmd.Context())
		if err != nil {
			return err
		}
		return printList(cmd, c, keys, "NAME|OWNER|MODELS|RATE|EXPIRES (UTC)|REQUESTS THIS MONTH|ID", keyRow)
	})
}

func keyRow(k apitype.Key) []string {
	models := slices.Clone(k.Models)
	for i, model := range models {
		if slices.Contains(k.Denied, model) {
			models[i] += " (no longer allowed)"
		}
	}
	rate := "any"
	if k.PerMinute > 0 {
		rate = fmt.Sprintf("%d/m", k.PerMinute)
	}
	return []string{
		k.Name, k.Owner, strings.Join(models, ", "), rate, show.Time(int64(k.Expires)),
		strconv.FormatInt(k.Requests, 10), k.AccessorID,
	}
}

func newKeyRevoke() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "revoke NAME",
		Short:   "Delete a key by its name or ID",
		Example: "  rxvision key revoke shop",
		Args:    cobra.ExactArgs(1),
	}
	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, args []string) error {
		keys, err := api.Keys(cmd.Context())
		if err != nil {
			return err
		}
		key, err := findKey(keys, args[0])
		if err != nil {
			return err
		}
		if err := api.RevokeKey(cmd.Context(), key.AccessorID); err != nil {
			return err
		}
		return c.Print(cmd, key, "Revoked key %s of %s. Gateways refuse it within 5 seconds.", key.Name, key.Owner)
	})
}

// findKey returns the key with an ID, or the only one with a name. Its errors omit the text, which may be a secret.
func findKey(keys []apitype.Key, text string) (apitype.Key, error) {
	var named []apitype.Key
	for _, key := range keys {
		switch text {
		case key.AccessorID:
			return key, nil
		case key.Name:
			named = append(named, key)
		}
	}
	if len(named) == 0 {
		return apitype.Key{}, errors.New("you have no such key: only its owner or a management token can revoke a key")
	}
	if len(named) > 1 {
		return apitype.Key{}, fmt.Errorf("%d keys have that name: use an ID from `rxvision key list`", len(named))
	}
	return named[0], nil
}
