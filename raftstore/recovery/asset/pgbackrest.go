package asset

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"os/user"
	"path"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/raftstore/recovery"
)

const (
	repositoryDir = "pgbackrest"
	passphraseKey = "postgres/passphrase"
	// postgresUser is both the host user that runs the programs, and the superuser of the database.
	postgresUser = "postgres"
)

// An instance is a PostgreSQL server that uses the backup's pgBackRest repository. Its directory holds the data
// directory, the socket and pgBackRest's configuration.
type instance struct {
	Postgres
	port       int
	repository []string // pgBackRest's settings
	local      string   // the repository's directory, if the bucket is one
}

// newInstance describes a server in dir, an absolute path. It changes nothing.
func newInstance(bucketURL, bin, dir string, port int) (*instance, error) {
	i := &instance{port: port, Postgres: Postgres{Bin: cmp.Or(bin, findPostgres()), dir: dir, Env: []string{
		"PATH=" + os.Getenv("PATH"), "PGHOST=" + dir, "PGPORT=" + strconv.Itoa(port), "PGUSER=" + postgresUser,
	}}}
	if os.Geteuid() == 0 {
		u, err := user.Lookup(postgresUser)
		if err != nil {
			return nil, fmt.Errorf("%w: install PostgreSQL", err)
		}
		uid, _ := strconv.ParseUint(u.Uid, 10, 32) // always a number on Linux
		gid, _ := strconv.ParseUint(u.Gid, 10, 32)
		i.user = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
	}
	return i, i.locate(bucketURL)
}

// locate translates the URL of the backup into pgBackRest's settings.
func (i *instance) locate(bucketURL string) error {
	u, err := url.Parse(bucketURL)
	if err != nil {
		return errors.New("--backup is not a valid URL")
	}
	q := u.Query()
	if u.Scheme == "file" && path.IsAbs(u.Path) && u.Host != "." {
		i.local = path.Join(u.Path, q.Get("prefix"), repositoryDir)
		i.repository = []string{"repo1-path=" + i.local}
		return nil
	}
	if u.Scheme != "s3" {
		return fmt.Errorf("cannot archive PostgreSQL's log in a bucket of the kind %q: use s3:// or file:///, "+
			"or dump the databases with `rxvision recovery database save`", u.Scheme)
	}

	region := cmp.Or(q.Get("region"), os.Getenv("AWS_REGION"))
	endpoint, err := url.Parse(cmp.Or(q.Get("endpoint"), "https://s3."+region+".amazonaws.com"))
	if err != nil || endpoint.Scheme != "https" || region == "" {
		return errors.New("pgBackRest needs TLS and a region: give --backup a region, and only an https:// endpoint")
	}
	i.repository = []string{
		"repo1-type=s3", "repo1-s3-bucket=" + u.Host, "repo1-s3-region=" + region,
		"repo1-s3-endpoint=" + endpoint.Hostname(), "repo1-storage-port=" + cmp.Or(endpoint.Port(), "443"),
		"repo1-path=" + path.Join("/", q.Get("prefix"), repositoryDir),
	}
	if byPath, _ := strconv.ParseBool(q.Get("use_path_style")); byPath { // absent means false
		i.repository = append(i.repository, "repo1-s3-uri-style=path")
	}
	if os.Getenv("AWS_ACCESS_KEY_ID") == "" {
		i.repository = append(i.repository, "repo1-s3-key-type=auto") // the instance's role
	}
	for _, s := range [][2]string{
		{"s3-key", "AWS_ACCESS_KEY_ID"},
		{"s3-key-secret", "AWS_SECRET_ACCESS_KEY"},
		{"s3-token", "AWS_SESSION_TOKEN"},
		{"storage-ca-file", "AWS_CA_BUNDLE"},
	} {
		if value := os.Getenv(s[1]); value != "" {
			i.repository = append(i.repository, "repo1-"+s[0]+"="+value)
		}
	}
	return nil
}

func (i *instance) data() string { return filepath.Join(i.dir, "data") }

func (i *instance) configFile() string { return filepath.Join(i.dir, "pgbackrest.conf") }

// own creates a private directory for the server's user, unless it exists.
func (i *instance) own(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil || i.user == nil {
		return err
	}
	return os.Lchown(dir, int(i.user.Uid), int(i.user.Gid))
}

// configure writes pgBackRest's configuration. The repository has a passphrase of its own, which is stored in the
// backup. The server's user thus never has the backup key, and that key can be changed.
func (i *instance) configure(ctx context.Context, b *recovery.Backup, settings ...string) error {
	passphrase, err := b.Get(ctx, passphraseKey)
	if err != nil {
		return err
	}
	text := fmt.Sprintf(`[global]
%s
repo1-cipher-type=aes-256-cbc
repo1-cipher-pass=%s
repo1-bundle=y
compress-type=zst
start-fast=y
log-level-file=off
log-level-console=off
log-level-stderr=warn
lock-path=%[3]s/lock
spool-path=%[3]s/spool

[global:archive-push]
archive-async=y
process-max=4
# With the common locks, stanza-create would fail during an upload.
lock-path=%[3]s/push-lock

[rxvision]
pg1-path=%[3]s/data
pg1-socket-path=%[3]s
pg1-port=%[4]d
pg1-user=%[5]s
`, strings.Join(append(settings, i.repository...), "\n"), passphrase, i.dir, i.port, postgresUser)

	// The user writes the file, because it could make root follow a link in its directory.
	const write = `umask 077 && cat >"$0.new" && mv "$0.new" "$0"`
	return i.onPath().run(ctx, strings.NewReader(text), nil, "sh", "-c", write, i.configFile())
}

// createPassphrase stores a random passphrase for the repository, unless there is one.
func createPassphrase(ctx context.Context, b *recovery.Backup) error {
	if err := b.Create(ctx, passphraseKey, []byte(rand.Text()+rand.Text())); !errors.Is(err, blob.ErrExists) {
		return err
	}
	return nil
}

// onPath returns a runner for the programs that are not PostgreSQL's.
func (i *instance) onPath() Postgres {
	p := i.Postgres
	p.Bin = ""
	return p
}

// pgBackRest runs a command of pgBackRest, and returns its output.
func (i *instance) pgBackRest(ctx context.Context, args ...string) (string, error) {
	var out strings.Builder
	args = append([]string{"--config=" + i.configFile(), "--stanza=rxvision"}, args...)
	err := i.onPath().run(ctx, nil, &out, "pgbackrest", args...)
	return out.String(), err
}

// shellCommand returns a command of pgBackRest for PostgreSQL's settings. They run in the data directory.
func shellCommand(command string) string {
	return `pgbackrest --config="$PWD/../pgbackrest.conf" --stanza=rxvision ` + command
}

// baseBackups describes the newest base backups. The times are zero if there is none.
type baseBackups struct {
	newest, full time.Time
	timeline     string // of the newest, as in the name of a segment
}

func (i *instance) baseBackups(ctx context.Context) (found baseBackups, err error) {
	out, err := i.pgBackRest(ctx, "info", "--output=json")
	if err != nil {
		return found, err
	}
	var stanzas []struct {
		Backup []struct {
			Type      string
			Timestamp struct{ Stop int64 }
			Archive   struct{ Stop string }
		}
		Repo []struct {
			Status struct {
				Code    int
				Message string
			}
		}
	}
	if json.Unmarshal([]byte(out), &stanzas) != nil || len(stanzas) != 1 || len(stanzas[0].Repo) != 1 {
		return found, fmt.Errorf("unexpected output of pgbackrest info: %.200q", out)
	}
	// The command succeeds even if it cannot read the repository. Lower codes mean that it is empty.
	const lastEmptyCode = 3
	if status := stanzas[0].Repo[0].Status; status.Code > lastEmptyCode {
		return found, fmt.Errorf("pgbackrest info: %.500s", strings.Join(strings.Fields(status.Message), " "))
	}
	for _, b := range stanzas[0].Backup { // oldest first
		found.newest = time.Unix(b.Timestamp.Stop, 0)
		found.timeline = fmt.Sprintf("%.8s", b.Archive.Stop)
		if b.Type == "full" {
			found.full = found.newest
		}
	}
	return found, nil
}

// restore creates the data directory of a standby from the newest base backup. An interruption leaves none.
func (i *instance) restore(ctx context.Context, args ...string) error {
	staged := i.data() + ".new"
	if err := os.RemoveAll(staged); err != nil {
		return err
	}
	if _, err := i.pgBackRest(ctx, append([]string{"restore", "--pg1-path=" + staged}, args...)...); err != nil {
		return err
	}
	return os.Rename(staged, i.data())
}

// lacks reports whether a file in the data directory is known not to exist.
func (i *instance) lacks(name string) bool {
	_, err := os.Lstat(filepath.Join(i.data(), name))
	return errors.Is(err, fs.ErrNotExist)
}

// ask runs a query that returns one boolean.
func (i *instance) ask(ctx context.Context, query string) (bool, error) {
	out, err := i.Query(ctx, "postgres", query)
	return out == "t", err
}

// hasReplayed reports whether the server has replayed records of an archived segment, or of a later one.
func (i *instance) hasReplayed(ctx context.Context, segment string) (bool, error) {
	var timeline, high, low uint32
	if _, err := fmt.Sscanf(segment, "%8X%8X%8X", &timeline, &high, &low); err != nil {
		return false, fmt.Errorf("invalid name of a log segment %q: %w", segment, err)
	}
	return i.ask(ctx, fmt.Sprintf("SELECT pg_last_wal_replay_lsn() > '%X/0'::pg_lsn + %d * setting::numeric "+
		"FROM pg_settings WHERE name = 'wal_segment_size'", high, low))
}

// DrillPostgres restores the newest base backup and the log after it in a temporary directory, and returns what it
// found. It never writes to the repository. The result is "" if no server has archived its log in the backup.
func DrillPostgres(ctx context.Context, b *recovery.Backup, bucketURL, bin string) (text string, err error) {
	primary, err := readReport(ctx, b, primaryKey)
	if err != nil || primary.Site == "" {
		return "", err
	}
	dir, err := os.MkdirTemp("", "rxvision-pg-")
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithCancel(ctx)
	s := &ScratchPostgres{cancel: cancel, admin: Postgres{dir: dir}}
	defer func() { err = errors.Join(err, s.Close()) }()
	const port = 5432 // only names the socket
	i, err := newInstance(bucketURL, bin, dir, port)
	if err != nil {
		return "", err
	}
	s.admin = i.Postgres
	if err := cmp.Or(i.own(dir), i.configure(ctx, b)); err != nil {
		return "", err
	}

	// A copy that archived would start a timeline, and later restores would follow that instead of the primary's.
	if err := i.restore(ctx, "--archive-mode=off"); err != nil {
		return "", err
	}
	hba := filepath.Join(dir, "hba.conf")
	if err := os.WriteFile(hba, []byte("local all all trust\n"), 0o600); err != nil {
		return "", err
	}
	if i.user != nil {
		if err := os.Lchown(hba, int(i.user.Uid), int(i.user.Gid)); err != nil {
			return "", err
		}
	}
	err = s.start(ctx, "-p", strconv.Itoa(port), "-c", "archive_mode=off", "-c", "hba_file="+hba,
		"-c", "restore_command="+shellCommand(`archive-get %f "%p"`))
	if err != nil {
		return "", err
	}

	if primary.Segment != "" {
		if ok, err := i.hasReplayed(ctx, primary.Segment); !ok {
			return "", cmp.Or(err, fmt.Errorf("the log ends before segment %s, which site %s has archived: "+
				"a segment is missing or damaged", primary.Segment, primary.Site))
		}
	}
	names, err := i.Query(ctx, "postgres",
		"SELECT string_agg(datname, ', ' ORDER BY datname) FROM pg_database WHERE NOT datistemplate")
	return fmt.Sprintf("restored PostgreSQL (%s) and replayed its log up to %s",
		names, primary.Through.UTC().Format(time.RFC3339)), err
}
