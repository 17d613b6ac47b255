package client

import (
	"context"
	"net/http"
	"net/url"

	"github.com/rxvision/rxvision/client/apitype"
)

// Teams returns the teams, by name. Like the other methods for teams and people, it needs a management token.
func (c *Client) Teams(ctx context.Context) (teams []apitype.Team, err error) {
	err = c.get(ctx, []string{"teams"}, nil, &teams)
	return teams, err
}

// AddTeam creates a team, or changes its quota.
func (c *Client) AddTeam(ctx context.Context, name string, r apitype.TeamRequest) (team apitype.Team, err error) {
	err = c.call(ctx, http.MethodPut, []string{"teams", name}, r, &team)
	return team, err
}

// RemoveTeam deletes a team. It fails while the team has work or data.
func (c *Client) RemoveTeam(ctx context.Context, name string) error {
	return c.call(ctx, http.MethodDelete, []string{"teams", name}, nil, nil)
}

// People returns the people who have access, by name.
func (c *Client) People(ctx context.Context) (people []apitype.Person, err error) {
	err = c.get(ctx, []string{"people"}, nil, &people)
	return people, err
}

// AddPerson sets a person's role in a team. A new person gets a token.
func (c *Client) AddPerson(ctx context.Context, name string, r apitype.PersonRequest) (*apitype.PersonAdded, error) {
	added := new(apitype.PersonAdded)
	return added, c.call(ctx, http.MethodPut, []string{"people", name}, r, added)
}

// RemovePerson ends a person's access to a team, or to everything if team is "". The keys that depend on that access
// are revoked, unless keysTo names a person who takes them over.
func (c *Client) RemovePerson(ctx context.Context, name, team, keysTo string) (*apitype.PersonRemoved, error) {
	removed := new(apitype.PersonRemoved)
	query := url.Values{"team": {team}, "keys_to": {keysTo}}
	return removed, c.Call(ctx, http.MethodDelete, []string{"people", name}, query, nil, removed)
}

// Keys returns the caller's API keys, or all keys for a management token.
func (c *Client) Keys(ctx context.Context) (keys []apitype.Key, err error) {
	err = c.get(ctx, []string{"keys"}, nil, &keys)
	return keys, err
}

// CreateKey creates an API key for models that the caller may call.
func (c *Client) CreateKey(ctx context.Context, r apitype.KeyRequest) (key apitype.Key, err error) {
	err = c.call(ctx, http.MethodPut, []string{"keys"}, r, &key)
	return key, err
}

// RevokeKey deletes one of the keys that Keys returns.
func (c *Client) RevokeKey(ctx context.Context, accessorID string) error {
	return c.call(ctx, http.MethodDelete, []string{"keys", accessorID}, nil, nil)
}

// Namespaces returns the sorted names of the namespaces in which the caller has any rights.
func (c *Client) Namespaces(ctx context.Context) (names []string, err error) {
	var namespaces []struct{ Name string }
	err = c.get(ctx, []string{"namespaces"}, nil, &namespaces)
	for _, n := range namespaces {
		names = append(names, n.Name)
	}
	return names, err
}
