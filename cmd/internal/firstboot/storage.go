package firstboot

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/server/ownership"
)

// bucketEnvFile is the secret with the credentials of buckets, as lines of NAME=VALUE.
const bucketEnvFile = "bucket.env"

var bucketVariable = regexp.MustCompile(`\b((?:AWS|AZURE|GOOGLE)_\w+)=["']?([^\s"']+)`)

// useCredentials adds the server's credentials for buckets to this process's environment, unless that has its own.
func (h *host) useCredentials(ctx context.Context, secrets map[string][]byte) {
	own, _ := os.ReadFile(h.etc(secretDir, bucketEnvFile))                          // it is optional
	unit, _ := h.command(ctx, "systemctl", "show", "-P", "Environment", serverUnit) // likewise
	for line := range strings.Lines(fmt.Sprintf("%s\n%s\n%s", secrets[bucketEnvFile], own, unit)) {
		for _, match := range bucketVariable.FindAllStringSubmatch(line, -1) {
			if os.Getenv(match[1]) == "" && !strings.HasPrefix(line, "#") {
				_ = os.Setenv(match[1], match[2]) // the name is valid
			}
		}
	}
}

// environmentCredentials returns the permanent credentials in the environment, in the form of bucketEnvFile.
func environmentCredentials() (text string) {
	names := []string{"AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_KEY"}
	if os.Getenv("AWS_SESSION_TOKEN") == "" {
		names = append(names, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
	}
	for _, name := range names {
		if value := os.Getenv(name); value != "" {
			text += name + "=" + value + "\n"
		}
	}
	return text
}

// saveCredentials passes the credentials with which this command has reached a bucket on to the servers.
func (h *host) saveCredentials(urls ...string) error {
	for _, rawURL := range urls {
		if rawURL == "" || folderOf(rawURL) != "" {
			continue
		}
		old, _ := os.ReadFile(h.etc(secretDir, bucketEnvFile)) // it is optional
		text := string(old)
		for line := range strings.Lines(environmentCredentials()) {
			name, _, _ := strings.Cut(line, "=")
			text = line + regexp.MustCompile(`(?m)^`+name+`=.*\n?`).ReplaceAllString(text, "")
		}
		if text == string(old) {
			return nil
		}
		h.Logger.Info("step done", "step", "copy the bucket's credentials to "+h.etc(secretDir, bucketEnvFile))
		return h.replaceSecret(bucketEnvFile, text)
	}
	return nil
}

// folderOf returns the directory of a file URL, or "".
func folderOf(rawURL string) string {
	u, err := url.Parse(rawURL)
	if err != nil || u.Scheme != "file" {
		return ""
	}
	if isLocal := u.Host == "" || u.Host == "localhost"; !isLocal || !filepath.IsAbs(u.Path) {
		return ""
	}
	return filepath.Clean(u.Path)
}

var bucketURL = regexp.MustCompile(`^(file:///[^?]|(s3|gs|azblob)://)`)

// checkURL rejects what a service cannot use as a bucket. It accepts "".
func checkURL(flag, rawURL string) error {
	if rawURL == "" || bucketURL.MatchString(rawURL) {
		return nil
	}
	return fmt.Errorf("--%s: want file:///DIR, s3://BUCKET?region=REGION, gs://BUCKET or azblob://CONTAINER", flag)
}

var errNotThere = errors.New("it does not have the region's files: mount the same folder on all servers")

// openExisting opens the backup's bucket. Unlike blob.OpenObjects, it does not create a folder.
func openExisting(ctx context.Context, rawURL string) (*blob.Objects, error) {
	if dir := folderOf(rawURL); dir != "" && innerFolder(dir) == "" {
		return nil, errNotThere
	}
	return blob.OpenObjects(ctx, rawURL, nil)
}

// checkWrite writes and deletes an object.
func checkWrite(ctx context.Context, bucket *blob.Objects) error {
	name := "probe-" + rand.Text()
	if err := bucket.Put(ctx, name, nil); err != nil {
		return err
	}
	return bucket.Delete(ctx, name)
}

// canProbe reports whether this process can test the bucket in a setting. Only the server has credentials from Vault,
// and NFS may keep root out of a folder.
func canProbe(chosen map[string]Value, name string) bool {
	if _, err := os.ReadDir(folderOf(chosen[name].text())); errors.Is(err, fs.ErrPermission) {
		return false
	}
	return chosen[name].text() != "" && chosen[name+"_vault_secret"].text() == ""
}

// checkShared fails unless this host can write to the backup and the store that other servers use.
func (h *host) checkShared(ctx context.Context, chosen map[string]Value, secrets map[string][]byte) error {
	ctx, cancel := context.WithTimeout(ctx, apiTimeout)
	defer cancel()
	h.useCredentials(ctx, secrets)

	if at := chosen["backup"].text(); canProbe(chosen, "backup") {
		bucket, err := openExisting(ctx, at)
		if err == nil {
			err = errors.Join(checkWrite(ctx, bucket), bucket.Close())
		}
		if err != nil {
			return fmt.Errorf("this host cannot reach the backup %s: %w", at, err)
		}
	}
	if at := chosen["blobs"].text(); canProbe(chosen, "blobs") {
		err := errNotThere
		if dir := folderOf(at); dir == "" || innerFolder(dir) != "" {
			_, err = storeOwner(ctx, at)
		}
		if err != nil {
			return fmt.Errorf("this host cannot reach the store of models %s: %w", at, err)
		}
	}
	if dir := folderOf(chosen["archive_url"].text()); dir != "" && !exists(dir) {
		return fmt.Errorf("this host lacks %s, the folder in archive_url: mount it", dir)
	}
	_, err := h.folderUser(ctx, foldersIn(chosen))
	return err
}

// storeOwner tests a store of models, and returns the ID of the cluster that has claimed it, or "".
func storeOwner(ctx context.Context, rawURL string) (string, error) {
	store, err := blob.OpenStore(ctx, rawURL, nil)
	if err != nil {
		return "", err
	}
	defer store.Close()
	claims, err := store.Sub(ctx, "owner")
	if err != nil {
		return "", err
	}
	defer claims.Close()
	if err := checkWrite(ctx, claims); err != nil {
		return "", err
	}
	return ownership.Owner(ctx, claims)
}

// checkBackup fails unless this host's region can write its backup to a bucket.
func (h *host) checkBackup(ctx context.Context, chosen map[string]Value) error {
	ctx, cancel := context.WithTimeout(ctx, apiTimeout)
	defer cancel()
	bucket, err := blob.OpenObjects(ctx, chosen["backup"].text(), nil)
	if err != nil {
		return err
	}
	defer bucket.Close()
	if err := checkWrite(ctx, bucket); err != nil {
		return err
	}

	text, _ := os.ReadFile(h.file("backup.key")) // a new region has no key, and can read no backup
	for _, file := range []string{chosen["backup_key_file"].text(), h.file(copyPrefix + "backup_key_file")} {
		more, _ := os.ReadFile(file) // it is optional
		text = fmt.Appendf(text, "\n%s", more)
	}
	keys, err := recovery.ParseKeys(text)
	if err != nil {
		keys = new(recovery.Keys)
	}
	_, err = recovery.New(bucket, keys).NewestEpoch(ctx)
	if errors.Is(err, recovery.ErrOtherKey) {
		return errors.New("it holds another region: choose an empty one, or run `rxvision server restore FILE`")
	}
	return err
}

// chooseStorage checks the backup and the store of models that the operator has named, and sets them in h.doc.
func (h *host) chooseStorage(ctx context.Context, o ServerOptions) error {
	old, err := h.chosenSettings()
	if err != nil {
		return err
	}
	_, overrides, _ := h.operatorSettings() // they have just been read
	for name, value := range map[string]string{"backup": o.Backup, "blobs": o.Blobs} {
		if err := checkURL(name, value); err != nil {
			return err
		}
		if value == "" {
			continue
		}
		if other, set := overrides[name]; set && other.text() != value {
			return fmt.Errorf("--%s: a file in %s sets %[1]s to %[3]q: remove that line", name, h.file(""), other.text())
		}
		h.doc.Settings[name] = one(value)
	}
	if strings.HasPrefix(filepath.Clean(folderOf(o.Backup))+"/", h.serverDir()+"/") {
		return fmt.Errorf("--backup: it would be lost with the server's data in %s: choose another disk", h.serverDir())
	}
	from := old["blobs"].text()
	moves := o.Blobs != "" && o.Blobs != from && !o.BlobsCopied
	if moves && from != "" {
		return fmt.Errorf("the region keeps its models and checkpoints in %s: stop all servers, copy everything "+
			"from there to %s, and repeat this command with --blobs-copied", from, o.Blobs)
	}

	chosen, _ := h.chosenSettings() // likewise
	if err := h.prepareFolders(ctx, chosen, o); err != nil {
		return err
	}
	h.useCredentials(ctx, nil)
	if o.Backup != "" && canProbe(chosen, "backup") {
		if err := h.checkBackup(ctx, chosen); err != nil {
			return fmt.Errorf("--backup: %w", err)
		}
	}
	if moves {
		if err := h.moveStore(ctx, chosen); err != nil {
			return fmt.Errorf("--blobs: %w", err)
		}
	}
	return h.saveCredentials(o.Backup, o.Blobs)
}

// prepareFolders creates the folders that are new to the region, or that the operator has named. The others must be
// mounted.
func (h *host) prepareFolders(ctx context.Context, chosen map[string]Value, o ServerOptions) error {
	if _, err := h.folderUser(ctx, foldersIn(chosen)); err != nil {
		return err
	}
	applied, err := h.readSetup(ctx, h.file(setupFile))
	if err != nil {
		return err
	}
	for name, flag := range map[string]string{"backup": o.Backup, "blobs": o.Blobs} {
		at := chosen[name].text()
		inUse := flag == "" && at == applied.Settings[name].text() && canProbe(chosen, name)
		if dir := folderOf(at); inUse && dir != "" && innerFolder(dir) == "" {
			return fmt.Errorf("%s: %w, or start an empty one with --%s", dir, errNotThere, name)
		}
	}
	return h.createFolders(foldersIn(chosen))
}

// moveStore copies the store in the server's data directory to the chosen one. It leaves the server stopped if it
// succeeds, so that no later write is left behind.
func (h *host) moveStore(ctx context.Context, chosen map[string]Value) error {
	from, to := filepath.Join(h.serverDir(), "blobs"), chosen["blobs"].text()
	if !canProbe(chosen, "blobs") {
		if isEmpty(from) {
			return nil
		}
		return fmt.Errorf("root cannot write to %s: stop rxvision-server, copy %s there, and add --blobs-copied", to, from)
	}
	owner, err := storeOwner(ctx, to)
	if err != nil || isEmpty(from) {
		return err
	}
	own, err := storeOwner(ctx, (&url.URL{Scheme: "file", Path: from}).String())
	if err != nil {
		return err
	}
	if owner != "" && owner != own {
		return fmt.Errorf("%s is the store of another region: choose an empty one", to)
	}

	if err := h.systemctl(ctx, "stop", serverUnit); err != nil {
		return err
	}
	if err := h.copyStore(ctx, from, to); err != nil {
		return errors.Join(err, h.systemctl(context.WithoutCancel(ctx), "start", serverUnit))
	}
	h.Logger.Info("step done", "step", "copy the models and checkpoints; you can delete "+from+" after this command")
	return nil
}

// copyStore copies a store from a directory to a URL.
func (h *host) copyStore(ctx context.Context, from, to string) error {
	root, err := os.OpenRoot(from)
	if err != nil {
		return err
	}
	defer root.Close()
	store, err := blob.OpenStore(ctx, to, nil)
	if err != nil {
		return err
	}
	defer store.Close()
	dirs := map[string]*blob.Objects{}
	defer func() {
		for _, objects := range dirs {
			_ = objects.Close() // it holds no unwritten data
		}
	}()

	var copied int64
	reported := time.Now()
	return fs.WalkDir(root.FS(), ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if name == "tmp" || e.Name() == ".staging" {
			return fs.SkipDir
		}
		dir, key, nested := strings.Cut(name, "/")
		if !nested || !e.Type().IsRegular() {
			return nil
		}
		if time.Since(reported) > 5*time.Second {
			reported = time.Now()
			h.Logger.Warn("step is not done yet", "step", "copy the store", "reason", cli.FormatBytes(copied)+" so far")
		}
		if info, err := e.Info(); err == nil {
			copied += info.Size()
		}

		file, err := root.Open(name)
		if err != nil {
			return err
		}
		defer file.Close()
		if dir == "sha256" {
			_, _, err := store.Put(ctx, file, math.MaxInt64)
			return err
		}
		if dirs[dir] == nil {
			objects, err := store.Sub(ctx, dir)
			if err != nil {
				return err
			}
			dirs[dir] = objects
		}
		return dirs[dir].Upload(ctx, key, file)
	})
}

// errNoSharedStore explains that a region cannot have more than one server yet. The backup's URL may be empty.
func errNoSharedStore(backup string) error {
	dir := "/shared/rxvision"
	if folder := folderOf(backup); folder != "" {
		dir = folder
	}
	example := url.URL{Scheme: "file", Path: dir + "-models", RawQuery: "shared=true"}
	return fmt.Errorf("several servers need a store of models that they share, and this region has none. On its server, "+
		"move the models to a bucket, or to a folder that all servers mount:\n  rxvision server init --blobs '%s'", &example)
}
