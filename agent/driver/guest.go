package driver

import (
	"debug/elf"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/rxvision/rxvision/internal/shell"
)

const (
	mountGuest = "/rx-guest"
	guestName  = "rxvision" // what a task starts in mountGuest

	// guestScript starts the program with the node's C library, because an image may have another one, or none.
	guestScript = `#!/bin/sh
export ` + shell.PreloadVariable + `="$LD_PRELOAD"
unset LD_PRELOAD
exec "${0%/*}/loader" --library-path "${0%/*}" "${0%/*}/program" "$@"
`
)

// MountGuest lets a task start the node's program, at the path in shell.GuestVariable.
func (d *Drivers) MountGuest(c *Config) (err error) {
	program := d.executable()
	if program == selfProgram { // the file that has replaced it serves as well
		if program, err = os.Executable(); err != nil {
			return err
		}
	}
	if _, err := os.Stat(program); err != nil {
		return err
	}

	seen := mountGuest + "/" + guestName
	switch {
	case c.Sandbox.OnHost:
		seen = program
	case c.Sandbox.Image:
		dir := filepath.Join(d.opts.DataDir, "guest")
		if err := d.guest.fill(dir, program); err != nil {
			return fmt.Errorf("copy the node's program: %w", err)
		}
		c.Mounts = append(c.Mounts, Mount{Source: dir, Target: mountGuest, ReadOnly: true, SELinuxLabel: "z"})
	default:
		c.Mounts = append(c.Mounts, Mount{Source: program, Target: seen, ReadOnly: true})
	}
	c.Env.Override(map[string]string{shell.GuestVariable: seen})
	return nil
}

// guestCopy is the copy of the program that containers share. An engine may not see the original, and must not change
// its SELinux label.
type guestCopy struct {
	mu     sync.Mutex
	filled bool
}

// fill writes the copy, once per agent process. It keeps dir itself, which running containers have mounted.
func (g *guestCopy) fill(dir, program string) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.filled {
		return nil
	}
	files, err := guestFiles(program)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	if err := os.Chmod(dir, 0o755); err != nil {
		return err
	}

	contents := map[string]io.Reader{guestName: strings.NewReader(guestScript)}
	for name, path := range files {
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		contents[name] = f
	}
	for name, content := range contents {
		if err := replaceProgram(filepath.Join(dir, name), content); err != nil {
			return err
		}
	}
	g.filled = true
	return nil
}

// replaceProgram replaces a file that may be running. It does not sync, because each agent writes the file again.
func replaceProgram(path string, content io.Reader) error {
	f, err := os.Create(path + ".new")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())
	defer f.Close()
	if _, err := io.Copy(f, content); err != nil {
		return err
	}
	if err := f.Chmod(0o755); err != nil {
		return err
	}
	return os.Rename(f.Name(), path)
}

// guestFiles returns the paths of a program, its loader and its libraries, by their names in the copy.
func guestFiles(program string) (map[string]string, error) {
	f, err := elf.Open(program)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	section := f.Section(".interp")
	if section == nil { // a static program needs no script
		return map[string]string{guestName: program}, nil
	}
	name, err := section.Data()
	if err != nil {
		return nil, err
	}
	loader, err := filepath.EvalSymlinks(strings.TrimRight(string(name), "\x00"))
	if err != nil {
		return nil, err
	}
	libraries, err := f.ImportedLibraries()
	if err != nil {
		return nil, err
	}

	files := map[string]string{"program": program, "loader": loader}
	dirs := []string{filepath.Dir(loader), "/lib64"}
	for _, library := range libraries {
		i := slices.IndexFunc(dirs, func(dir string) bool {
			_, err := os.Stat(filepath.Join(dir, library))
			return err == nil
		})
		if i < 0 {
			return nil, fmt.Errorf("the library %s is not in %s", library, strings.Join(dirs, " or "))
		}
		files[library] = filepath.Join(dirs[i], library)
	}
	return files, nil
}
