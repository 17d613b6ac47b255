// Package private keeps the user's home folder and rxvision's settings out of uploads. Everyone who may read a
// namespace could otherwise download the tokens in them.
package private

import (
	"fmt"
	"os"
	"os/user"
	"path/filepath"

	"github.com/rxvision/rxvision/cmd/internal/login"
)

// hostSettings has the settings and keys of the roles on this host.
const hostSettings = "/etc/rxvision"

// Check returns an error if a file or folder must not be uploaded, whatever links lead to it. That applies if it is or
// holds the home folder or the settings, or is part of the settings.
func Check(path string) error {
	const advice = "put the files that you need into a folder of their own"
	for _, home := range homes() {
		if holds(path, home) {
			return fmt.Errorf("cannot upload %s, because it is or holds your home folder: %s", path, advice)
		}
	}

	settings := []string{hostSettings}
	if saved, err := login.Path(); err == nil {
		settings = append(settings, filepath.Dir(saved), saved) // the file may be a link
	}
	for _, secret := range settings {
		if holds(path, secret) || holds(secret, path) {
			return fmt.Errorf("cannot upload %s, because it has rxvision's settings from %s: %s", path, secret, advice)
		}
	}
	return nil
}

func homes() []string {
	found := []string{os.Getenv("HOME")}
	if account, err := user.Current(); err == nil {
		found = append(found, account.HomeDir)
	}
	return found
}

// holds reports whether inner exists, and is outer or lies below it. It compares files, because names may differ in
// their case or by a mount.
func holds(outer, inner string) bool {
	outerInfo, err := os.Stat(outer)
	if err != nil || inner == "" {
		return false
	}
	if inner, err = filepath.Abs(inner); err != nil {
		return false
	}
	if inner, err = filepath.EvalSymlinks(inner); err != nil {
		return false
	}

	for ; ; inner = filepath.Dir(inner) {
		if info, err := os.Stat(inner); err == nil && os.SameFile(info, outerInfo) {
			return true
		}
		if inner == filepath.Dir(inner) {
			return false
		}
	}
}
