package client

import (
	"context"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
)

// SaveSnapshot writes an archive of the state to w and returns its length in bytes. If stale is set, the archive may
// lag behind the leader. The data is verified against the server's checksum; on error, discard anything written to w.
// If progress is not nil, it is called with the number of bytes received so far.
func (c *Client) SaveSnapshot(
	ctx context.Context, stale bool, w io.Writer, progress func(done, size int64),
) (int64, error) {
	query := url.Values{}
	if stale {
		query.Set("stale", "true")
	}
	res, err := c.do(ctx, http.MethodGet, []string{"operator", "snapshot"}, query, nil, 0)
	if err != nil {
		return 0, err
	}
	defer res.Body.Close()
	want, ok := strings.CutPrefix(res.Header.Get("Digest"), "sha-256=")
	if !ok || res.ContentLength < 0 {
		return 0, cluster.Errorf(cluster.CodeInvalid, "response from %s is not a snapshot: missing checksum or length",
			c.addr)
	}
	body := io.Reader(res.Body)
	if progress != nil {
		body = &progressReader{body: body, size: res.ContentLength, report: progress}
	}
	sum := sha256.New()
	n, err := io.Copy(io.MultiWriter(w, sum), body)
	switch got := base64.StdEncoding.EncodeToString(sum.Sum(nil)); {
	case err != nil:
		return n, fmt.Errorf("after %d of %d bytes: %w", n, res.ContentLength, err)
	case got != want:
		return n, cluster.Errorf(cluster.CodeInvalid, "snapshot was corrupted in transit: SHA-256 %s, want %s", got, want)
	}
	return n, nil
}

// RestoreSnapshot replaces the entire state with the contents of an archive. The server verifies the archive before
// it changes anything. If progress is not nil, it is called with the number of bytes sent so far. The warning, if
// any, names missing files, and says if the blob store has files that the restored state does not know.
func (c *Client) RestoreSnapshot(
	ctx context.Context, archive io.Reader, size int64, progress func(sent, size int64),
) (warning string, err error) {
	if progress != nil {
		archive = &progressReader{body: archive, size: size, report: progress}
	}
	query := url.Values{"warnings": {"true"}}
	res, err := c.do(ctx, http.MethodPut, []string{"operator", "snapshot"}, query, io.LimitReader(archive, size), size)
	if err != nil {
		return "", err
	}
	return res.Header.Get(apitype.WarningHeader), decodeResponse(res, nil)
}

// Hold reports whether the replacement of allocations is paused, and why.
func (c *Client) Hold(ctx context.Context) (*apitype.Hold, error) {
	out := new(apitype.Hold)
	if err := c.call(ctx, http.MethodGet, []string{"operator", "hold"}, nil, out); err != nil {
		return nil, err
	}
	return out, nil
}

// ReleaseHold resumes replacements. Nodes that are still unresponsive are marked down, and their allocations are
// replaced.
func (c *Client) ReleaseHold(ctx context.Context) error {
	return c.call(ctx, http.MethodDelete, []string{"operator", "hold"}, nil, nil)
}

// BlobOwner reports whether the state may delete files from the store of models and checkpoints.
func (c *Client) BlobOwner(ctx context.Context) (*apitype.BlobOwner, error) {
	out := new(apitype.BlobOwner)
	return out, c.call(ctx, http.MethodGet, []string{"operator", "blobs", "owner"}, nil, out)
}

// AdoptBlobs makes the current state the owner of that store. The servers then delete the files that it does not know.
func (c *Client) AdoptBlobs(ctx context.Context) error {
	return c.call(ctx, http.MethodPut, []string{"operator", "blobs", "owner"}, nil, nil)
}

// Leave removes the server that c is connected to from its region. The server then exits.
func (c *Client) Leave(ctx context.Context) error {
	return c.call(ctx, http.MethodPut, []string{"agent", "leave"}, nil, nil)
}

// ServerAddr returns the HTTP API address of a live server, given as NAME or NAME.REGION. The address uses the same
// scheme as c.
func (c *Client) ServerAddr(ctx context.Context, name string) (string, error) {
	var reply nomad.ServerMembers
	if err := c.call(ctx, http.MethodGet, []string{"agent", "members"}, nil, &reply); err != nil {
		return "", err
	}
	for _, m := range reply.Members {
		short, _, _ := strings.Cut(m.Name, ".")
		if m.Status == "alive" && (m.Name == name || short == name) {
			scheme, _, _ := strings.Cut(c.addr, "://")
			return (&url.URL{Scheme: scheme, Host: m.Tags["http_addr"]}).String(), nil
		}
	}
	return "", cluster.Errorf(cluster.CodeNotFound, "no server of that name is alive: %s", name)
}
