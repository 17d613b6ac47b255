package asset

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"
)

// nobody is the user and group ID of a scratch server that root starts, because PostgreSQL refuses to run as root.
const nobody = 65534

// ScratchPostgres is a temporary PostgreSQL server. It listens only on a Unix socket in a private directory.
type ScratchPostgres struct {
	admin  Postgres
	cancel context.CancelFunc
	exited chan struct{}
}

// StartScratchPostgres creates and starts an empty server, with the programs in bin. If bin is "", it searches PATH,
// and then Debian's directories. The caller must close the server.
func StartScratchPostgres(ctx context.Context, bin string) (_ *ScratchPostgres, err error) {
	if bin == "" {
		bin = findPostgres()
	}
	dir, err := os.MkdirTemp("", "rxvision-pg-")
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	s := &ScratchPostgres{cancel: cancel, admin: Postgres{
		Bin: bin, dir: dir, Env: []string{"PATH=" + os.Getenv("PATH"), "PGHOST=" + dir, "PGUSER=rxvision_scratch"},
	}}
	defer func() {
		if err != nil {
			err = errors.Join(err, s.Close())
		}
	}()
	if os.Geteuid() == 0 {
		s.admin.user = &syscall.Credential{Uid: nobody, Gid: nobody}
		if err := os.Chown(dir, nobody, nobody); err != nil {
			return nil, err
		}
	}
	err = s.admin.run(ctx, nil, nil, "initdb", "--pgdata=data", "--username=rxvision_scratch", "--auth=trust",
		"--encoding=UTF8", "--no-locale", "--no-sync")
	if err != nil {
		return nil, err
	}
	if err := s.start(ctx); err != nil {
		return nil, err
	}
	return s, nil
}

// start starts the server with further options, and waits until it has finished its recovery.
func (s *ScratchPostgres) start(ctx context.Context, options ...string) error {
	options = append([]string{"-D", "data", "-h", "", "-k", s.admin.dir, "-F"}, options...)
	server := s.admin.command(ctx, "postgres", options...)
	server.Cancel = func() error { return server.Process.Signal(syscall.SIGQUIT) } // also ends its children
	server.SysProcAttr.Pdeathsig = syscall.SIGQUIT
	var log tail
	server.Stderr = &log
	var exit error
	s.exited = make(chan struct{})
	go func() {
		defer close(s.exited)
		exit = runToEnd(server)
	}()
	for {
		if out, err := s.admin.Query(ctx, "postgres", "SELECT pg_is_in_recovery()"); err == nil && out == "f" {
			return nil
		}
		select {
		case <-s.exited:
			return errors.Join(fmt.Errorf("the temporary PostgreSQL server exited: %s", &log), exit)
		case <-time.After(pollInterval):
		}
	}
}

// findPostgres returns the directory of the server's programs, or "" if there is none. Debian keeps them out of PATH.
func findPostgres() string {
	if path, err := exec.LookPath("initdb"); err == nil {
		if path, err = filepath.EvalSymlinks(path); err == nil {
			return filepath.Dir(path)
		}
	}
	dirs, _ := filepath.Glob("/usr/lib/postgresql/*/bin") // the pattern is valid
	if len(dirs) == 0 {
		return ""
	}
	version := func(dir string) int {
		n, _ := strconv.Atoi(filepath.Base(filepath.Dir(dir))) // 0 for versions before 10
		return n
	}
	return slices.MaxFunc(dirs, func(a, b string) int { return version(a) - version(b) })
}

// CreateDatabase creates a database and an owner of the same name, and returns a client that connects as that owner.
// The owner is no superuser, so SQL in a dump can neither run programs nor read files.
func (s *ScratchPostgres) CreateDatabase(ctx context.Context, name string) (Postgres, error) {
	if err := CheckDatabaseName(name); err != nil {
		return Postgres{}, err
	}
	for _, format := range []string{
		`CREATE ROLE %q LOGIN`, `DROP DATABASE IF EXISTS %q`, `CREATE DATABASE %q OWNER %[1]q TEMPLATE template0`,
	} {
		if _, err := s.admin.Query(ctx, "template1", fmt.Sprintf(format, name)); err != nil {
			return Postgres{}, err
		}
	}
	owner := s.admin
	owner.Env = append(slices.Clone(owner.Env), "PGUSER="+name) // the last value counts
	return owner, nil
}

// Close stops the server and deletes its data.
func (s *ScratchPostgres) Close() error {
	s.cancel()
	if s.exited != nil {
		<-s.exited
	}
	return os.RemoveAll(s.admin.dir)
}
