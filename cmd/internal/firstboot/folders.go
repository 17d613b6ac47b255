package firstboot

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
)

// Servers that share a folder must have the same user ID. The first one gives a new folder to sharedUserID, and each
// server's user takes the ID of the folder's owner.
const (
	serverUser = "rxvision-server"
	serverUnit = "rxvision-server.service"
	// sharedUserID is outside the ranges from which useradd and systemd choose. The package's postinst has it too.
	sharedUserID = 60764
)

// foldersIn returns the directories that a server with these settings writes to.
func foldersIn(chosen map[string]Value) (dirs []string) {
	for _, name := range []string{"blobs", "backup", "archive_url"} {
		if dir := folderOf(chosen[name].text()); dir != "" {
			dirs = append(dirs, dir)
		}
	}
	return dirs
}

// isEmpty reports whether a directory is empty or missing.
func isEmpty(dir string) bool {
	entries, _ := os.ReadDir(dir) // a missing one has no entries
	return !slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return e.Name() != "lost+found" })
}

// innerFolder returns a directory that package blob has created in dir, or "" if dir is no bucket or store.
func innerFolder(dir string) string {
	for _, name := range []string{".staging", "sha256"} {
		if _, err := os.Stat(filepath.Join(dir, name)); err == nil {
			return filepath.Join(dir, name)
		}
	}
	return ""
}

// ownerOf returns the user who has filled a folder, or 0 for root or none.
func ownerOf(dir string) int {
	inner := innerFolder(dir)
	if _, err := os.ReadDir(dir); errors.Is(err, fs.ErrPermission) { // NFS keeps root out
		inner = dir
	}
	info, err := os.Lstat(inner)
	if err != nil {
		return 0
	}
	return int(info.Sys().(*syscall.Stat_t).Uid)
}

// serverUserID returns the ID of the package's user, or 0 if the server does not run as that user.
func (h *host) serverUserID() int {
	account, err := user.Lookup(serverUser)
	if err != nil || h.Root != "/" {
		return 0
	}
	id, _ := strconv.Atoi(account.Uid) // it is a number on Linux
	return id
}

func (h *host) serverCanWrite(ctx context.Context, dir string) bool {
	_, err := h.command(ctx, "setpriv", "--reuid", serverUser, "--regid", serverUser, "--init-groups",
		"test", "-w", cmp.Or(innerFolder(dir), dir))
	return err == nil
}

// folderUser returns the ID that the server's user needs for some folders, or 0 if there is no such user.
func (h *host) folderUser(ctx context.Context, dirs []string) (int, error) {
	own := h.serverUserID()
	if own == 0 || len(dirs) == 0 {
		return own, nil
	}
	fix := fmt.Sprintf("stop all servers, run `chown -R %d %s`, and then `rxvision server init` on each",
		sharedUserID, strings.Join(dirs, " "))

	needed := 0
	for _, dir := range dirs {
		owner := ownerOf(dir)
		if owner == 0 {
			continue
		}
		if h.serverCanWrite(ctx, dir) {
			owner = own
		}
		if other, err := user.LookupId(strconv.Itoa(owner)); err == nil && owner != own {
			return 0, fmt.Errorf("%s belongs to the user ID %d, which is %s on this host: %s", dir, owner, other.Username, fix)
		}
		if needed != 0 && needed != owner {
			return 0, fmt.Errorf("the server's folders belong to the user IDs %d and %d: %s", needed, owner, fix)
		}
		needed = owner
	}
	if _, err := user.LookupId(strconv.Itoa(sharedUserID)); err == nil {
		return cmp.Or(needed, own), nil
	}
	return cmp.Or(needed, sharedUserID), nil
}

// createFolders creates the missing folders. It refuses one whose other files it would have to give to the server.
func (h *host) createFolders(dirs []string) error {
	defer syscall.Umask(syscall.Umask(0o022)) // the server must be able to enter the parents
	for _, dir := range dirs {
		foreign := !isEmpty(dir) && innerFolder(dir) == ""
		if foreign && h.serverUserID() != 0 {
			return fmt.Errorf("%s holds other files: choose an empty folder, such as %[1]s/rxvision", dir)
		}
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
	}
	h.newFolders = dirs
	return nil
}

// ownFolders makes the server's user the owner of its folders.
func (h *host) ownFolders(ctx context.Context, dirs []string) error {
	id, err := h.folderUser(ctx, dirs)
	if err != nil || id == 0 {
		return err
	}
	for _, dir := range dirs {
		// Any other empty folder may be the mount point of a file system that is missing.
		isOurs := slices.Contains(h.newFolders, dir) || innerFolder(dir) != ""
		if !isOurs || ownerOf(dir) != 0 {
			continue
		}
		_, err := h.command(ctx, "chown", "-R", strconv.Itoa(id), dir+"/.")
		if err == nil {
			err = os.Chmod(dir, 0o700) // a group's ID means something else on each host
		}
		if err != nil {
			return fmt.Errorf("%w; give %s to the user ID %d on its file server, with mode 700", err, dir, id)
		}
	}

	if id != h.serverUserID() {
		if err := h.systemctl(ctx, "stop", serverUnit); err != nil {
			return err
		}
		// This also changes the owner of the data directory, which is the user's home.
		if _, err := h.command(ctx, "/usr/sbin/usermod", "--uid", strconv.Itoa(id), serverUser); err != nil {
			return errors.Join(err, h.systemctl(ctx, "start", serverUnit))
		}
	}
	return nil
}

// hiddenFolder matches the directories that the server's sandbox replaces.
var hiddenFolder = regexp.MustCompile(`^/(home|root|tmp|var/tmp)/`)

// allowStorage writes the systemd drop-in with the server's folders and the credentials of its buckets.
func (h *host) allowStorage(ctx context.Context) error {
	chosen, err := h.chosenSettings()
	if err != nil {
		return err
	}
	dirs := foldersIn(chosen)
	if err := h.ownFolders(ctx, dirs); err != nil {
		return err
	}

	text := "# Written by rxvision first-boot.\n"
	for _, dir := range dirs {
		access := "ReadWritePaths"
		if hiddenFolder.MatchString(dir) {
			access = "ProtectHome=tmpfs\nBindPaths"
		}
		text += fmt.Sprintf("[Unit]\nRequiresMountsFor=%[1]q\n\n[Service]\n%[2]s=%[1]q\n",
			strings.ReplaceAll(dir, "%", "%%"), access)
	}
	credentials := h.etc(secretDir, bucketEnvFile)
	if info, err := os.Stat(credentials); err == nil {
		text += fmt.Sprintf("[Service]\n# Changed at %s.\nEnvironmentFile=%s\n", info.ModTime().UTC(), credentials)
	}
	file := filepath.Join(h.Root, "etc/systemd/system", serverUnit+".d", "blobs.conf")
	if !hasContents(file, text) {
		if err := h.requestRestart(); err != nil {
			return err
		}
	}
	if err := writeFile(file, text, modePublic); err != nil || exists(h.file(appliedSettings)) {
		return err
	}
	return h.systemctl(ctx, "daemon-reload")
}
