package firstboot

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestBadVolumeGrantChangesNothing(t *testing.T) {
	h := Config{Root: t.TempDir()}.newHost()
	h.command = func(context.Context, string, ...string) (string, error) { return "", nil }
	dir := t.TempDir()
	rxtest.Must(t, os.Mkdir(dir+"/inner", 0o700))
	rxtest.Must(t, writeFile(h.etc(RoleAgent, "local.hcl"), fmt.Sprintf(`host_volume "old" { path = %q }`, dir), 0o600))

	for want, g := range map[string]VolumeGrant{
		"volume's name":     {Name: "../a", Path: dir},
		"absolute path":     {Name: "a", Path: dir + ",read_only=false"},
		"create the folder": {Name: "a", Path: dir + "/missing"},
		"must not see":      {Name: "a", Path: h.Root},
		"the same name":     {Name: "old", Path: dir},
		"could replace":     {Name: "a", Path: dir + "/inner"},
	} {
		t.Run(want, func(t *testing.T) {
			if _, err := h.grantVolume(t.Context(), nil, g); !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("got the error %v, want %q", err, want)
			}
			if files, _ := os.ReadDir(h.etc(RoleAgent)); len(files) != 1 {
				t.Errorf("got the files %v, want only local.hcl", files)
			}
		})
	}
}
