package asset

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/raftstore/recovery"
)

// dumpLayout formats the time at which a dump started, which is also its name. Names sort by time.
const dumpLayout = "20060102T150405.000000000Z"

var databaseName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_-]{0,62}$`)

// CheckDatabaseName returns an error unless a name is safe in object keys, SQL and connection settings.
func CheckDatabaseName(name string) error {
	if !databaseName.MatchString(name) {
		return fmt.Errorf("invalid database name %q: use up to 63 letters, digits, _ and -, starting with a letter", name)
	}
	return nil
}

// dumpTimes returns the times of the dumps in a directory, oldest first.
func dumpTimes(ctx context.Context, b *recovery.Backup, dir string) (times []time.Time, err error) {
	objects, err := b.Bucket().List(ctx, dir)
	for _, o := range objects {
		if t, err := time.Parse(dumpLayout, o.Name); err == nil {
			times = append(times, t)
		}
	}
	slices.SortFunc(times, time.Time.Compare)
	return times, err
}

func dumpKey(dir, database string, t time.Time) string {
	return dir + "/" + database + "/" + t.UTC().Format(dumpLayout)
}

// NewestDumps returns the time of each database's newest dump.
func NewestDumps(ctx context.Context, b *recovery.Backup) (map[string]time.Time, error) {
	databases, err := nameSet(ctx, b, databaseIndex)
	if err != nil {
		return nil, err
	}
	newest := map[string]time.Time{}
	for name := range databases {
		times, err := dumpTimes(ctx, b, databaseIndex+"/"+name)
		if err != nil {
			return nil, err
		}
		if len(times) > 0 && CheckDatabaseName(name) == nil {
			newest[name] = times[len(times)-1]
		}
	}
	return newest, nil
}

// missingDatabases describes what the dumps lack.
func missingDatabases(expected []string, dumps map[string]time.Time) (missing []string) {
	for _, name := range expected {
		if dumps[name].IsZero() {
			missing = append(missing, fmt.Sprintf("database %s: all of it, because there is no dump", name))
		}
	}
	for _, name := range slices.Sorted(maps.Keys(dumps)) {
		missing = append(missing, fmt.Sprintf("database %s: any changes since the dump of %s (%s ago)",
			name, dumps[name].Format(time.RFC3339), time.Since(dumps[name]).Round(time.Second)))
	}
	return missing
}

// Postgres runs PostgreSQL's programs. They find the server in libpq's environment variables, such as PGHOST.
type Postgres struct {
	Bin string   // directory of the programs; "" searches PATH
	Env []string // the programs' environment; nil means that of this process

	user *syscall.Credential // nil means the current user
	dir  string              // working directory
}

func (p Postgres) command(ctx context.Context, program string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, filepath.Join(p.Bin, program), args...)
	cmd.Env = p.Env
	cmd.Dir = p.dir
	cmd.SysProcAttr = &syscall.SysProcAttr{Credential: p.user, Pdeathsig: syscall.SIGKILL}
	cmd.WaitDelay = 10 * time.Second
	return cmd
}

// run runs a program to its end. An error includes what the program printed to standard error.
func (p Postgres) run(ctx context.Context, in io.Reader, out io.Writer, program string, args ...string) error {
	cmd := p.command(ctx, program, args...)
	var stderr tail
	cmd.Stdin = in
	cmd.Stdout = out
	cmd.Stderr = &stderr
	err := runToEnd(cmd)
	switch {
	case program == "pgbackrest" && errors.Is(err, exec.ErrNotFound):
		return fmt.Errorf("%w: install pgBackRest", err)
	case errors.Is(err, exec.ErrNotFound), errors.Is(err, os.ErrNotExist):
		return fmt.Errorf("%w: install PostgreSQL, and pass the directory of its programs in --postgres-bin", err)
	case err != nil:
		return fmt.Errorf("%s: %w: %s", program, err, &stderr)
	}
	return nil
}

// runToEnd runs a command on a thread of its own, because the command gets its Pdeathsig when that thread ends.
func runToEnd(cmd *exec.Cmd) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	return cmd.Run()
}

// tail keeps the end of a program's output.
type tail struct{ text []byte }

// Write implements io.Writer.
func (t *tail) Write(p []byte) (int, error) {
	const limit = 2000
	t.text = append(t.text, p...)
	t.text = t.text[max(0, len(t.text)-limit):]
	return len(p), nil
}

// String returns the output as one line.
func (t *tail) String() string { return string(bytes.Join(bytes.Fields(t.text), []byte(" "))) }

// Save dumps a database to the backup, and returns the time up to which the dump contains all changes.
func (p Postgres) Save(ctx context.Context, b *recovery.Backup, database string) (time.Time, error) {
	start := time.Now().UTC()
	if err := CheckDatabaseName(database); err != nil {
		return start, err
	}
	parts, err := upload(ctx, b, dumpKey(databaseData, database, start), func(w io.Writer) error {
		return p.run(ctx, nil, w, "pg_dump", "--format=custom", "--compress=0", "--no-password", "--dbname="+database)
	})
	if err != nil {
		return start, err
	}
	return start, b.PutJSON(ctx, dumpKey(databaseIndex, database, start), parts)
}

// ExpireDumps deletes the dumps of a database that are older than age or beyond the newest count, but never the newest.
// It also deletes what interrupted dumps of that age left behind. The count must be positive.
func ExpireDumps(ctx context.Context, b *recovery.Backup, database string, age time.Duration, count int) error {
	complete, err := dumpTimes(ctx, b, databaseIndex+"/"+database)
	if err != nil || len(complete) == 0 {
		return err
	}
	surplus := complete[:max(0, len(complete)-count)]
	started, err := dumpTimes(ctx, b, databaseData+"/"+database)
	if err != nil {
		return err
	}
	for _, t := range started {
		expired := time.Since(t) > age || slices.ContainsFunc(surplus, t.Equal)
		if !expired || !t.Before(complete[len(complete)-1]) {
			continue
		}
		if err := remove(ctx, b, dumpKey(databaseIndex, database, t), dumpKey(databaseData, database, t)); err != nil {
			return err
		}
	}
	return nil
}

// RestoreOptions select a dump and its destination.
type RestoreOptions struct {
	At      time.Time // restore the newest dump that is not later; zero means the newest of all
	Replace bool      // first drop the objects that the dump contains
}

// Restore loads a dump into the existing database of the same name, and returns the dump's time. It uses one
// transaction, so an error changes nothing. The restored objects belong to the role that connects.
func (p Postgres) Restore(
	ctx context.Context, b *recovery.Backup, database string, o RestoreOptions,
) (time.Time, error) {
	if err := CheckDatabaseName(database); err != nil {
		return time.Time{}, err
	}
	times, err := dumpTimes(ctx, b, databaseIndex+"/"+database)
	if err != nil {
		return time.Time{}, err
	}
	if len(times) == 0 {
		return time.Time{}, fmt.Errorf("the backup has no dump of database %s", database)
	}
	if !o.At.IsZero() {
		if oldest := times[0]; oldest.After(o.At) {
			return time.Time{}, fmt.Errorf("the oldest dump of database %s is from %s", database, oldest.Format(time.RFC3339))
		}
		times = slices.DeleteFunc(times, o.At.Before)
	}
	at := times[len(times)-1]
	var parts recovery.Parts
	if err := b.GetJSON(ctx, dumpKey(databaseIndex, database, at), &parts); err != nil {
		return at, err
	}
	// Download all of it first: pg_restore must not commit before the last part is verified.
	f, err := os.CreateTemp("", "rxvision-dump-")
	if err != nil {
		return at, err
	}
	defer f.Close()
	if err := os.Remove(f.Name()); err != nil {
		return at, err
	}
	if err := b.Download(ctx, parts, f); err != nil {
		return at, err
	}
	if _, err := f.Seek(0, io.SeekStart); err != nil {
		return at, err
	}
	args := []string{"--single-transaction", "--no-owner", "--no-privileges", "--no-password", "--dbname=" + database}
	if o.Replace {
		args = append(args, "--clean", "--if-exists")
	}
	return at, p.run(ctx, f, nil, "pg_restore", args...)
}

// Query runs an SQL statement in a database, and returns its result without headings.
func (p Postgres) Query(ctx context.Context, database, statement string) (string, error) {
	var out strings.Builder
	err := p.run(ctx, nil, &out, "psql", "--no-psqlrc", "--no-align", "--tuples-only", "--no-password",
		"--dbname="+database, "--command="+statement)
	return strings.TrimSpace(out.String()), err
}
