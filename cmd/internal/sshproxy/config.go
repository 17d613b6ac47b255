package sshproxy

import (
	"crypto/ed25519"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/crypto/ssh"

	"github.com/rxvision/rxvision/internal/pki"
)

// Suffix marks a host's name as that of a run. Without it, a teammate could capture the connections to a real host, by
// giving its name to a run.
const Suffix = ".rx"

// configText takes the proxy's command and the file of known hosts. OpenSSH pastes the host's name into a shell
// command, and that name may come from a stranger, as in a Git submodule. It is therefore quoted, and names with a
// quote never match.
const configText = `# Written by "rxvision job ssh-setup", which replaces any changes.
Match originalhost "*` + Suffix + `,!*'*"
  ProxyCommand %s -- '%%n'
  HostKeyAlias rxvision
  UserKnownHostsFile "%s"
  StrictHostKeyChecking yes
  ForwardAgent no
  ForwardX11 no
  ControlPath none
`

// A Config is the absolute path of a user's OpenSSH configuration. Our files are in a folder beside it.
type Config string

func (c Config) file(name string) string {
	return filepath.Join(filepath.Dir(string(c)), "rxvision", name)
}

func (c Config) includeLine() string { return `Include "` + c.file("config") + "\"\n" }

// Install makes ssh start a command for runs. The command gets the host's name. Install may be repeated.
func (c Config) Install(proxy []string) error {
	for _, word := range append([]string{string(c)}, proxy...) {
		if strings.ContainsAny(word, "'\"\\%$\r\n") {
			return fmt.Errorf(`%q cannot be written into OpenSSH's configuration: avoid quotes, \, %% and $`, word)
		}
	}
	if err := os.MkdirAll(c.file(""), 0o700); err != nil {
		return err
	}
	key, err := c.HostKey()
	if err != nil {
		if key, err = c.newHostKey(); err != nil {
			return err
		}
	}

	command := "'" + strings.Join(proxy, "' '") + "'"
	for name, text := range map[string]string{
		"known_hosts": "rxvision " + string(ssh.MarshalAuthorizedKey(key.PublicKey())),
		"config":      fmt.Sprintf(configText, command, c.file("known_hosts")),
	} {
		if err := pki.Replace(c.file(name), []byte(text), pki.ModeKey); err != nil {
			return err
		}
	}

	// Further down, the line would belong to the preceding Host block.
	if err := c.setFirstLine(c.includeLine()); err != nil {
		return fmt.Errorf("%w; add this as the first line of %s: %s", err, c, c.includeLine())
	}
	return nil
}

// Remove undoes Install.
func (c Config) Remove() error {
	if err := c.setFirstLine(""); err != nil {
		return err
	}
	for _, name := range []string{"config", "known_hosts", "host_key", ""} {
		if err := os.Remove(c.file(name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// setFirstLine removes our line from the user's file, and puts a line at its start. A link to the file stays one.
func (c Config) setFirstLine(line string) error {
	path := string(c)
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}
	old, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	text := line
	for other := range strings.Lines(string(old)) {
		if other != c.includeLine() {
			text += other
		}
	}
	if text == string(old) {
		return nil
	}
	return pki.Replace(path, []byte(text), pki.ModeKey)
}

// HostKey returns the proxy's key. It never leaves this machine, and so stays the same when a run moves.
func (c Config) HostKey() (ssh.Signer, error) {
	text, err := os.ReadFile(c.file("host_key"))
	if err != nil {
		return nil, fmt.Errorf("%w: run `rxvision job ssh-setup`", err)
	}
	return ssh.ParsePrivateKey(text)
}

func (c Config) newHostKey() (ssh.Signer, error) {
	_, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		return nil, err
	}
	block, err := ssh.MarshalPrivateKey(key, "")
	if err != nil {
		return nil, err
	}
	if err := pki.Replace(c.file("host_key"), pem.EncodeToMemory(block), pki.ModeKey); err != nil {
		return nil, err
	}
	return ssh.NewSignerFromKey(key)
}
