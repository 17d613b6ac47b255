package teamcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
)

const (
	sharedPath     = "nomad/jobs" // every task of a namespace may read it
	maxSecretBytes = 64 << 10
)

// NewSecret returns the command "secret".
func NewSecret() *cobra.Command {
	cmd := &cobra.Command{Use: "secret", Short: "Set, list and delete the secrets of jobs"}
	cmd.AddCommand(newSecretSet(), newSecretList(), newSecretDelete())
	return cmd
}

// A variable is the Nomad variable that holds the secrets.
type variable struct {
	api  *client.Client
	path string
}

type variableBody struct {
	Items       map[string]string
	ModifyIndex uint64
}

func onVariable(cmd *cobra.Command, run func(c *connect.Flags, v variable, args []string) error) *cobra.Command {
	var namespace string
	connect.AddNamespace(cmd, &namespace)
	path := cmd.Flags().String("path", sharedPath, "path of the variable; only the job JOB can read nomad/jobs/JOB")
	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, args []string) error {
		return run(c, variable{api.InNamespace(c.Namespace(namespace)), *path}, args)
	})
}

func (v variable) route() []string { return strings.Split("var/"+v.path, "/") }

// read returns the variable, which is empty if it does not exist.
func (v variable) read(ctx context.Context) (variableBody, error) {
	var body variableBody
	err := v.api.Call(ctx, http.MethodGet, v.route(), nil, nil, &body)
	if err != nil && cluster.CodeOf(err) != cluster.CodeNotFound {
		return body, err
	}
	if body.Items == nil {
		body.Items = map[string]string{}
	}
	return body, nil
}

// change edits the items, and starts over if somebody else has changed them meanwhile.
func (v variable) change(ctx context.Context, edit func(items map[string]string) error) error {
	const attempts = 20
	for range attempts {
		body, err := v.read(ctx)
		if err != nil {
			return err
		}
		if err := edit(body.Items); err != nil {
			return err
		}

		method := http.MethodPut
		if len(body.Items) == 0 {
			method = http.MethodDelete
		}
		query := url.Values{"cas": {strconv.FormatUint(body.ModifyIndex, 10)}}
		err = v.api.Call(ctx, method, v.route(), query, body, nil)
		if err == nil || cluster.CodeOf(err) != cluster.CodeConflict { // the text of a conflict holds the secrets
			return err
		}
	}
	return fmt.Errorf("variable %s is locked, or keeps changing: try again later", v.path)
}

var environmentName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)

func newSecretSet() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "set NAME",
		Short: "Store a secret from a prompt or from standard input",
		Long: `Stores a secret as an item of a Nomad variable, and keeps the variable's other items. One final line
break is removed. A job with --secrets PATH gets each item as an environment variable.`,
		Example: "  rxvision secret set HF_TOKEN\n  rxvision run --secrets nomad/jobs -- python train.py",
		Args:    cobra.ExactArgs(1),
	}
	return onVariable(cmd, func(c *connect.Flags, v variable, args []string) error {
		name := args[0]
		if !environmentName.MatchString(name) { // it may be NAME=VALUE, so the error omits it
			return errors.New("a secret's name has only letters, digits and underscores: enter its value at the prompt")
		}
		value, err := readValue(cmd, name)
		if err != nil {
			return err
		}
		err = v.change(cmd.Context(), func(items map[string]string) error {
			items[name] = value
			return nil
		})
		if err != nil {
			return err
		}

		if !strings.HasPrefix(v.path+"/", sharedPath+"/") {
			fmt.Fprintf(cmd.ErrOrStderr(), "note: a job needs a policy to read a path outside %s\n", sharedPath)
		}
		return c.Print(cmd, nil, "Stored %s. To pass it to a job, add: --secrets %s", name, v.path)
	})
}

func readValue(cmd *cobra.Command, name string) (string, error) {
	var (
		text []byte
		err  error
	)
	if connect.IsInteractive(cmd) {
		text, err = connect.AskSecret(cmd, name)
	} else {
		text, err = io.ReadAll(io.LimitReader(cmd.InOrStdin(), maxSecretBytes+1))
	}
	value, hadBreak := strings.CutSuffix(string(text), "\n")
	if hadBreak {
		value = strings.TrimSuffix(value, "\r")
	}

	switch {
	case err != nil:
		return "", err
	case value == "":
		return "", fmt.Errorf("no value for %s: enter it at the prompt, or pipe it in", name)
	case len(text) > maxSecretBytes:
		return "", fmt.Errorf("the value of %s exceeds the limit of %d bytes", name, maxSecretBytes)
	case !utf8.ValidString(value) || strings.ContainsRune(value, 0):
		return "", fmt.Errorf("the value of %s is not text: encode it, for example with base64", name)
	}
	return value, nil
}

func newSecretList() *cobra.Command {
	cmd := &cobra.Command{Use: "list", Short: "List the names of the secrets at a path", Args: cobra.NoArgs}
	return onVariable(cmd, func(c *connect.Flags, v variable, _ []string) error {
		body, err := v.read(cmd.Context())
		if err != nil {
			return err
		}
		names := append([]string{}, slices.Sorted(maps.Keys(body.Items))...)
		return printList(cmd, c, names, "NAME", func(name string) []string { return []string{name} })
	})
}

func newSecretDelete() *cobra.Command {
	cmd := &cobra.Command{Use: "delete NAME", Short: "Delete a secret", Args: cobra.ExactArgs(1)}
	return onVariable(cmd, func(_ *connect.Flags, v variable, args []string) error {
		return v.change(cmd.Context(), func(items map[string]string) error {
			if _, ok := items[args[0]]; !ok {
				return fmt.Errorf("%s has no secret %q: see `rxvision secret list`", v.path, args[0])
			}
			delete(items, args[0])
			return nil
		})
	})
}
