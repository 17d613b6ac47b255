package people

import (
	"context"
	"net/url"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/addon"
	"github.com/rxvision/rxvision/server/notify"
)

func hasWebhook(snap *state.Snapshot, team string) bool {
	return snap.Variable(nil, cluster.SystemNamespace, notify.PathPrefix+team) != nil
}

// deleteWebhook returns the commands that remove a team's webhook.
func deleteWebhook(snap *state.Snapshot, team string) []state.Command {
	if !hasWebhook(snap, team) {
		return nil
	}
	return []state.Command{&state.DeleteVariable{Namespace: cluster.SystemNamespace, Path: notify.PathPrefix + team}}
}

// setWebhook returns the commands for the value of TeamRequest.Webhook. Its errors omit the URL.
func (d *Directory) setWebhook(
	ctx context.Context, snap *state.Snapshot, team string, address *string,
) (commands []state.Command, err error) {
	if address == nil {
		return nil, nil
	}
	if *address == "" {
		return deleteWebhook(snap, team), nil
	}

	u, err := url.Parse(*address)
	isHTTP := err == nil && u.Hostname() != "" && (u.Scheme == "http" || u.Scheme == "https")
	if !isHTTP || len(*address) > apitype.MaxWebhookBytes {
		return nil, invalid("invalid webhook: use one http or https URL of at most %d bytes", apitype.MaxWebhookBytes)
	}
	if d.Keyring == nil {
		return nil, invalid("this server has no keyring, so it cannot keep a webhook secret")
	}
	v := &cluster.Variable{Namespace: cluster.SystemNamespace, Path: notify.PathPrefix + team}
	if err := d.Keyring.Encrypt(ctx, v, map[string]string{notify.URLItem: *address}); err != nil {
		return nil, err
	}

	if snap.Namespace(nil, v.Namespace) == nil {
		commands = append(commands, &state.UpsertNamespaces{Namespaces: []*cluster.Namespace{addon.NewNamespace()}})
	}
	return append(commands, &state.PutVariable{Variable: v}), nil
}
