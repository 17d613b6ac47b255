package firstboot

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/agent/volume"
	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/settings"
	"github.com/rxvision/rxvision/internal/acl"
)

// A VolumeGrant offers a folder of this node as a static host volume.
type VolumeGrant struct {
	Name, Path string
	Writable   bool
	Policies   []string // names of the ACL policies that get a rule for it
}

// GrantVolume changes the policies and the agent's settings, once it has checked both. It restarts a running agent, and
// returns the file with the setting.
func GrantVolume(ctx context.Context, cfg Config, api *client.Client, g VolumeGrant) (file string, _ error) {
	return cfg.newHost().grantVolume(ctx, api, g)
}

func (h *host) grantVolume(ctx context.Context, api *client.Client, g VolumeGrant) (string, error) {
	if err := h.checkVolumeFolder(g); err != nil {
		return "", err
	}
	file := h.etc(RoleAgent, "volume-"+g.Name+".hcl")
	if err := h.checkVolumeSettings(g, file); err != nil {
		return "", err
	}
	policies := make([]struct {
		Name, Description, Rules string
		JobACL                   json.RawMessage
	}, len(g.Policies))
	for i, name := range g.Policies {
		err := api.Call(ctx, http.MethodGet, []string{"acl", "policy", name}, nil, nil, &policies[i])
		if err == nil {
			policies[i].Rules, err = g.addRule(policies[i].Rules)
		}
		if err != nil {
			return "", fmt.Errorf("--policy %s: %w", name, err)
		}
	}

	for _, p := range policies {
		if err := api.Call(ctx, http.MethodPut, []string{"acl", "policy", p.Name}, nil, p, nil); err != nil {
			return "", fmt.Errorf("--policy %s: %w", p.Name, err)
		}
	}
	text := fmt.Sprintf("host_volume %q {\n  path      = %q\n  read_only = %t\n}\n", g.Name, g.Path, !g.Writable)
	if err := writeFile(file, text, modePublic); err != nil {
		return "", err
	}
	if err := h.systemctl(ctx, "try-restart", "rxvision-agent.service"); err != nil {
		return "", fmt.Errorf("%s is written, but you must restart the agent yourself: %w", file, err)
	}
	return file, nil
}

func (h *host) checkVolumeFolder(g VolumeGrant) error {
	if !cluster.ValidFolderName(g.Name) {
		return fmt.Errorf("%q cannot be the volume's name: use letters, digits, dots, dashes and underscores", g.Name)
	}
	isPlain := !strings.ContainsAny(g.Path, ",{") && cluster.Printable(g.Path) == g.Path
	if !isPlain || !filepath.IsAbs(g.Path) {
		return fmt.Errorf("%q cannot be the volume's folder: use an absolute path without commas or braces", g.Path)
	}
	resolved, err := filepath.EvalSymlinks(g.Path)
	if err != nil {
		return fmt.Errorf("%w: mount or create the folder first", err)
	}
	for _, own := range []string{h.etc(), filepath.Join(h.Root, "var/lib/rxvision")} {
		if cluster.PathsOverlap(resolved, own) {
			return fmt.Errorf("%s overlaps %s, which tasks must not see: choose another folder", g.Path, own)
		}
	}
	return nil
}

// checkVolumeSettings returns an error unless the agent would start with the volume in the given file.
func (h *host) checkVolumeSettings(g VolumeGrant, file string) error {
	static := []string{fmt.Sprintf("%s,path=%s,read_only=%t", g.Name, g.Path, !g.Writable)}
	files, _ := filepath.Glob(h.etc(RoleAgent, "*.hcl")) // the pattern is valid
	if files == nil {
		return fmt.Errorf("%s has no settings: run this as root on a node that has joined, or start `rxvision dev` or "+
			"the agent with --host-volume %s", h.etc(RoleAgent), static[0])
	}

	var allowed []string
	for _, other := range slices.DeleteFunc(files, func(name string) bool { return name == file }) {
		hasList := false
		err := settings.Read(other, func(name string, items []string, isList bool) {
			switch name {
			case "host_volume":
				static = append(static, items...)
				hasList = hasList || isList
			case "allow_volume_path":
				allowed = items
			}
		})
		if err != nil {
			return err
		}
		if hasList { // blocks do not add to a list
			return fmt.Errorf("%s sets host_volume as a list: add %q to that list", other, static[0])
		}
	}
	volumes, err := volume.ParseConfig(static, allowed)
	if err != nil {
		return err
	}

	// This also proves that the caller can write the file.
	scratch, err := os.MkdirTemp(h.etc(RoleAgent), ".check-")
	if err != nil {
		return fmt.Errorf("%w: run this as root", err)
	}
	defer os.RemoveAll(scratch)
	_, err = volume.Open(scratch, volumes)
	return err
}

// addRule returns the rules of a policy with one for the volume, unless they allow it already.
func (g VolumeGrant) addRule(rules string) (string, error) {
	level, needed := "read", acl.MountReadOnly
	if g.Writable {
		level, needed = "write", acl.MountReadWrite
	}
	rule := fmt.Sprintf("host_volume %q { policy = %q }", g.Name, level)

	for _, text := range []string{rules, rules + "\n" + rule + "\n"} {
		if p, err := acl.Parse(text); err == nil && acl.Compile(p).Allow(needed, "", g.Name) {
			return text, nil
		}
	}
	return "", fmt.Errorf("it denies the volume, or is in JSON: edit it to have %s", rule)
}
