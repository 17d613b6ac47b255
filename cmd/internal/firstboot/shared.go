package firstboot

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"github.com/rxvision/rxvision/cmd/internal/settings"
	"github.com/rxvision/rxvision/server/setupsync"
)

const (
	setupFile    = "setup.sealed" // in the server's settings
	pendingFile  = setupFile + setupsync.PendingSuffix
	setupKeyFile = "setup.key" // in secretDir
	operatorFile = "operator.json"
	// copyPrefix starts the name of the secret that holds the file of one of fileSettings.
	copyPrefix = "setting."
)

// A setup holds what must be equal on all servers. It reaches them in a join token's offer or through package
// setupsync, and a restored host through the recovery file and the backup.
type setup struct {
	Serial   uint64 // counts the changes
	Time     int64  // of the last change, in Unix nanoseconds; it orders changes with the same Serial
	Names    []string
	Settings map[string]Value
	Secrets  map[string][]byte // the files in secretDir, except for hostSecrets
}

var (
	// hostSecrets are the files in secretDir that servers do not share.
	hostSecrets = []string{operatorFile, "agents.json", "gateway.json", "agent.token"}
	// hostSetting matches the settings that servers do not share.
	hostSetting = regexp.MustCompile(`^(name|datacenter|region|acl|dev|bootstrap_expect|retry_join|log_level|standby|` +
		`gateway_url|.*_(addr|advertise)|(consul|vault|leave_on)_.*)$`)
	// fileSettings name the files whose contents servers share. They share no other setting that is a path.
	fileSettings = []string{
		"keyring_key_file", "backup_key_file", "mlflow_ca", "mlflow_password_file", "log_store_ca",
		"log_store_password_file",
	}
)

func isShared(name string, v Value) bool {
	return !hostSetting.MatchString(name) && !slices.ContainsFunc(v.Items, filepath.IsAbs)
}

func (s *setup) version() string { return fmt.Sprintf("%016x%016x", s.Serial, s.Time) }

// openSetup decrypts a setup. Its key is in secretDir, so a server's process can neither read nor forge one.
func openSetup(sealed, key []byte) (*setup, error) {
	version := setupsync.Version(sealed)
	plain, err := newCipher(string(key)).Open(nil, nil, sealed[len(version):], []byte(version))
	s := new(setup)
	if err != nil || json.Unmarshal(plain, s) != nil {
		return nil, errors.New("it is damaged, or belongs to another region")
	}
	return s, nil
}

// setupKey returns the key of setups. Servers that have no key yet derive the same one. It is then kept, so that a
// recovery file outlives the CA.
func (h *host) setupKey(ctx context.Context) ([]byte, error) {
	if key, err := os.ReadFile(h.etc(secretDir, setupKeyFile)); !errors.Is(err, fs.ErrNotExist) {
		return key, err
	}
	keys, err := h.readKeys(ctx)
	if err != nil {
		return nil, err
	}
	key := fmt.Sprintf("%x\n", sha256.Sum256([]byte("rxvision setup "+keys.CAKey)))
	return []byte(key), h.replaceSecret(setupKeyFile, key)
}

// readSetup returns the setup in a file, which is empty if the file is missing.
func (h *host) readSetup(ctx context.Context, path string) (*setup, error) {
	file, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NOFOLLOW|syscall.O_NONBLOCK, 0) // the server may own it
	if errors.Is(err, fs.ErrNotExist) {
		return new(setup), nil
	}
	if err != nil {
		return nil, err
	}
	defer file.Close()
	sealed, err := io.ReadAll(io.LimitReader(file, setupsync.MaxBytes))
	if err != nil {
		return nil, err
	}

	key, err := h.setupKey(ctx)
	if err != nil {
		return nil, err
	}
	s, err := openSetup(sealed, key)
	if err != nil {
		return nil, fmt.Errorf("%s: %w: delete it, and run `rxvision server init`", path, err)
	}
	return s, nil
}

// writeSetup records that this host has applied a setup. Its server passes the setup on.
func (h *host) writeSetup(ctx context.Context, s *setup) error {
	key, err := h.setupKey(ctx)
	if err != nil {
		return err
	}
	plain, err := json.Marshal(s)
	if err != nil {
		return err
	}
	sealed := newCipher(string(key)).Seal([]byte(s.version()), nil, plain, []byte(s.version()))
	if len(sealed) > setupsync.MaxBytes {
		return fmt.Errorf("the files in %s are too large to share: keep only keys and certificates there", h.SecretsDir())
	}
	return writeFile(h.file(setupFile), string(sealed), modePrivate)
}

// operatorSettings returns the settings in the files that the server reads before and after bootSettings.
func (h *host) operatorSettings() (before, after map[string]Value, err error) {
	before, after = map[string]Value{}, map[string]Value{}
	files, _ := filepath.Glob(h.etc(RoleServer, "*.hcl")) // the pattern is valid
	for _, file := range files {
		into := before
		if name := filepath.Base(file); name == bootSettings {
			continue
		} else if name > bootSettings {
			into = after
		}
		err := settings.Read(file, func(name string, items []string, isList bool) { into[name] = Value{items, isList} })
		if err != nil {
			return nil, nil, err
		}
	}
	return before, after, nil
}

// chosenSettings returns the settings of the server's document, combined with those of files such as local.hcl.
// A standby's bucket is returned as "backup".
func (h *host) chosenSettings() (map[string]Value, error) {
	all, after, err := h.operatorSettings()
	if err != nil {
		return nil, err
	}
	delete(all, "keyring_key_file") // bootSettings overrides these
	delete(all, "backup_key_file")
	maps.Copy(all, h.doc.Settings)
	maps.Copy(all, after)
	if all["standby"].text() != "" {
		all["backup"] = all["standby"]
	}
	return all, nil
}

// sharedSecrets returns the secrets of a setup. It first copies the files of fileSettings to secretDir.
func (h *host) sharedSecrets(chosen map[string]Value) (map[string][]byte, error) {
	for _, name := range fileSettings {
		if chosen[name].text() == "" {
			continue
		}
		data, err := os.ReadFile(chosen[name].text())
		if err == nil {
			err = h.replaceSecret(copyPrefix+name, string(data))
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
	}

	secrets := map[string][]byte{}
	dir := os.DirFS(h.SecretsDir())
	return secrets, fs.WalkDir(dir, ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		if !slices.Contains(hostSecrets, name) && !strings.HasPrefix(e.Name(), ".") {
			secrets[name], err = fs.ReadFile(dir, name)
		}
		return err
	})
}

// installCopies lets the server read the shared files of fileSettings, and returns the settings that name them.
func (h *host) installCopies() (map[string]Value, error) {
	paths := map[string]Value{}
	for _, name := range fileSettings {
		data, err := os.ReadFile(h.etc(secretDir, copyPrefix+name))
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err == nil {
			err = writeFile(h.file(copyPrefix+name), string(data), modePrivate)
		}
		if err != nil {
			return nil, err
		}
		paths[name] = one(h.file(copyPrefix + name))
	}
	return paths, nil
}

// publish makes this host's secrets those of all servers, and returns the setup. Only an operator's command also
// publishes settings: otherwise two hosts with different ones in local.hcl would keep restarting the third.
func (h *host) publish(ctx context.Context, withSettings bool) (*setup, error) {
	s, err := h.readSetup(ctx, h.file(setupFile))
	if err != nil || (s.Serial == 0 && !withSettings) {
		return s, err
	}
	before, _ := json.Marshal(s) // it was decoded from JSON

	if _, err := h.setupKey(ctx); err != nil {
		return nil, err
	}
	chosen, err := h.chosenSettings()
	if err != nil {
		return nil, err
	}
	if s.Secrets, err = h.sharedSecrets(chosen); err != nil {
		return nil, err
	}
	if withSettings {
		maps.DeleteFunc(chosen, func(name string, v Value) bool { return !isShared(name, v) })
		s.Settings = chosen
		s.Names = h.doc.Names
	}

	if after, err := json.Marshal(s); err != nil || bytes.Equal(before, after) {
		return s, err
	}
	s.Serial++
	s.Time = h.now().UnixNano()
	return s, h.writeSetup(ctx, s)
}

// hasReceived reports whether adopt has a setup to apply.
func (h *host) hasReceived(ctx context.Context) bool {
	old, oldErr := h.readSetup(ctx, h.file(setupFile))
	s, err := h.readSetup(ctx, filepath.Join(h.serverDir(), setupsync.ReceivedFile))
	return errors.Join(oldErr, err) == nil && s.version() > old.version()
}

// adopt applies the setup that this host's server has received, if it is newer than the host's own.
func (h *host) adopt(ctx context.Context) error {
	old, err := h.readSetup(ctx, h.file(setupFile))
	if err != nil {
		return err
	}
	s, err := h.readSetup(ctx, filepath.Join(h.serverDir(), setupsync.ReceivedFile))
	if err != nil || s.version() <= old.version() {
		return err
	}

	changed := maps.Clone(s.Settings)
	for _, name := range []string{"backup", "blobs"} {
		if changed[name].text() == h.doc.Settings[name].text() {
			delete(changed, name)
		}
	}
	if err := h.checkShared(ctx, changed, s.Secrets); err != nil {
		return err
	}

	maps.DeleteFunc(h.doc.Settings, isShared)
	maps.Copy(h.doc.Settings, s.Settings)
	if !slices.Equal(old.Names, s.Names) {
		h.doc.Names = s.Names
		h.doc.GatewayNames = append([]string{h.doc.Address}, s.Names...)
	}
	if err := h.saveDocument(h.doc); err != nil {
		return err
	}
	if err := h.writeSecrets(old.Secrets, s.Secrets); err != nil {
		return err
	}
	if err := writeFile(h.file(pendingFile), "", modePrivate); err != nil {
		return err
	}
	return h.writeSetup(ctx, s)
}

// writeSecrets applies the difference between the secrets of two setups, which keeps this host's unpublished changes.
func (h *host) writeSecrets(old, next map[string][]byte) error {
	for name, data := range next {
		if !filepath.IsLocal(name) {
			return fmt.Errorf("%q is not the name of a secret", name)
		}
		if bytes.Equal(old[name], data) {
			continue
		}
		if err := h.replaceSecret(name, string(data)); err != nil {
			return err
		}
	}
	for name := range old {
		if _, kept := next[name]; !kept {
			if err := os.RemoveAll(h.etc(secretDir, name)); err != nil {
				return err
			}
		}
	}
	return nil
}
