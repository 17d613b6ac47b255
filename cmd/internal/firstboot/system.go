package firstboot

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/rxvision/rxvision/internal/atomicfile"
)

const (
	// modePrivate lets the group of a file's directory read it. The package gives each service its own group.
	modePrivate os.FileMode = 0o640
	modePublic  os.FileMode = 0o644
)

const (
	renewTimer   = "rxvision-renew.timer"
	bootSettings = "10-boot.hcl"
	// appliedSettings records the settings with which a service was last started.
	appliedSettings = ".10-boot.applied"
)

// runCommand runs a program and returns its standard output.
func runCommand(ctx context.Context, name string, args ...string) (string, error) {
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, bytes.TrimSpace(stderr.Bytes()))
	}
	return strings.TrimSpace(string(out)), nil
}

func (h *host) systemctl(ctx context.Context, args ...string) error {
	_, err := h.command(ctx, "systemctl", args...)
	return err
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

func hasContents(path, text string) bool {
	old, err := os.ReadFile(path)
	return err == nil && string(old) == text
}

// writeFile replaces a file atomically, unless it has these contents. The file gets the group of its directory before
// it appears, so a running service can always read it.
func writeFile(path, text string, mode os.FileMode) error {
	if hasContents(path, text) {
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	dir, err := os.Stat(filepath.Dir(path))
	if err != nil {
		return err
	}
	return atomicfile.WriteWith(path, []byte(text), func(f *os.File) error {
		if err := f.Chown(-1, int(dir.Sys().(*syscall.Stat_t).Gid)); err != nil {
			return err
		}
		return f.Chmod(mode)
	})
}

// hclEscaper escapes text for a quoted string. Parse has rejected control characters.
var hclEscaper = strings.NewReplacer(`\`, `\\`, `"`, `\"`, "${", "$${", "%{", "%%{")

func formatSettings(settings map[string]Value) string {
	var b strings.Builder
	b.WriteString("# Written by rxvision first-boot at every boot. Put your changes in a file such as local.hcl.\n")
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		var quoted []string
		for _, item := range settings[name].Items {
			quoted = append(quoted, `"`+hclEscaper.Replace(item)+`"`)
		}
		text := strings.Join(quoted, ", ")
		if settings[name].List {
			text = "[" + text + "]"
		}
		fmt.Fprintf(&b, "%s = %s\n", name, text)
	}
	return b.String()
}

// appliedText returns a text that changes when a service needs a restart. For a server from Init or JoinServer, that
// includes changes to the files of its operator and to its keys, which the other servers get too.
func (h *host) appliedText(service string, settings map[string]Value) string {
	text := formatSettings(settings)
	if service != RoleServer || !h.byCommand {
		return text
	}
	before, after, _ := h.operatorSettings() // the server reports errors
	sum := sha256.New()
	fmt.Fprint(sum, before, after)
	for _, name := range []string{"keyring_key_file", "backup_key_file"} {
		key, _ := os.ReadFile(cmp.Or(after[name].text(), settings[name].text())) // likewise
		sum.Write(key)
	}
	return fmt.Sprintf("%s# %x\n", text, sum.Sum(nil))
}

// requestRestart makes startService restart the service of the host's role.
func (h *host) requestRestart() error { return os.RemoveAll(h.file(appliedSettings)) }

// startService writes a service's settings, and enables and starts it. It restarts a running service only if the
// settings have changed. It also starts the timer for renewals.
func (h *host) startService(ctx context.Context, service string, settings map[string]Value) error {
	if h.Renew {
		return nil
	}
	unit := "rxvision-" + service + ".service"
	text := h.appliedText(service, settings)
	// The copy is written last, so that a run that is interrupted before the restart does not lose it.
	applied := h.etc(service, appliedSettings)
	return h.retry(ctx, "start "+unit, func(ctx context.Context) error {
		if err := writeFile(h.etc(service, bootSettings), formatSettings(settings), modePrivate); err != nil {
			return err
		}
		verb := "restart"
		if hasContents(applied, text) {
			verb = "start"
		}
		for _, args := range [][]string{{"enable", unit, renewTimer}, {"start", renewTimer}, {verb, unit}} {
			if err := h.systemctl(ctx, args...); err != nil {
				return err
			}
		}
		return writeFile(applied, text, modePrivate)
	})
}

func (h *host) device() (string, error) {
	if filepath.IsAbs(h.doc.DataVolume) {
		return h.doc.DataVolume, nil
	}
	return h.Cloud.Device(h.doc.DataVolume)
}

// mountUnit describes the data volume to systemd. A service's StateDirectory depends on the mounts at its path, so
// after a reboot the service cannot start on the empty directory of the root disk.
const mountUnit = `# Written by rxvision first-boot.
[Unit]
Description=rxvision data volume

[Mount]
What=%s
Where=%s
Type=%s
`

// mountVolume mounts the data volume on the role's data directory. It formats a blank volume first.
func (h *host) mountVolume(ctx context.Context) error {
	device, err := h.device()
	if err != nil {
		return err
	}
	fsType, err := h.ensureFileSystem(ctx, device)
	if err != nil {
		return err
	}
	unit := "var-lib-rxvision-" + h.doc.Role + ".mount"
	text := fmt.Sprintf(mountUnit, device, h.dataDir(), fsType)
	if err := writeFile(filepath.Join(h.Root, "etc/systemd/system", unit), text, modePublic); err != nil {
		return err
	}
	if err := h.systemctl(ctx, "daemon-reload"); err != nil {
		return err
	}
	return h.systemctl(ctx, "start", unit)
}

// ensureFileSystem returns the type of the file system on a device, after creating one if the device is blank.
func (h *host) ensureFileSystem(ctx context.Context, device string) (string, error) {
	// blkid has the same exit code for a blank device and one that it cannot read, so rule out the latter. Checking for
	// zeros is no alternative: a new encrypted volume reads as random bytes.
	const (
		probeBytes   = 1 << 20
		nothingFound = 2
	)
	f, err := os.Open(device)
	if err != nil {
		return "", fmt.Errorf("the volume is not attached: %w", err)
	}
	_, err = io.CopyN(io.Discard, f, probeBytes)
	if err := errors.Join(err, f.Close()); err != nil {
		return "", fmt.Errorf("read %s: %w", device, err)
	}
	fsType, err := h.command(ctx, "blkid", "--probe", "--output", "value", "--match-tag", "TYPE", device)
	var exit *exec.ExitError
	switch {
	case errors.As(err, &exit) && exit.ExitCode() == nothingFound:
		h.Logger.Info("formatting the blank data volume", "device", device)
		_, err := h.command(ctx, "mkfs.ext4", "-q", "-L", "rxvision", device)
		return "ext4", err
	case err == nil && fsType == "":
		return "", fmt.Errorf("%s has partitions: name one of them in data_volume, or use a blank volume", device)
	}
	return fsType, err
}
