package e2e

import (
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/rxtest"
)

const postgresBin = "/usr/lib/postgresql/15/bin"

// sitePostgres is the task of jobs/platform/postgres.nomad.hcl without Nomad. Each site has passwords of its own.
type sitePostgres struct {
	*backup
	site, task, port string
	cmd              *exec.Cmd
	out              output
}

func (b *backup) postgres(site string) *sitePostgres {
	dir, err := os.MkdirTemp("", "postgres-") // another user must reach it
	rxtest.Must(b.t, err)
	p := &sitePostgres{backup: b, site: site, task: filepath.Join(dir, "alloc", "id", "task")}
	_, p.port, _ = net.SplitHostPort(freeAddr(b.t))
	b.t.Cleanup(func() {
		if p.kill(); b.t.Failed() {
			text := p.out.String()
			b.t.Logf("PostgreSQL at %s printed:\n%s", site, text[max(0, len(text)-5000):])
		}
		rxtest.Must(b.t, os.RemoveAll(dir))
	})
	b.run("sh", nil, 0, "-ec", `mkdir -p "$0/local" "$0/secrets" "$0/../alloc/logs"; chmod 755 "$2"
		cp jobs/platform/run-as.sh jobs/platform/postgres.sh "$0/local"; cd "$0"
		printf 'local all postgres peer\nhostssl all all all scram-sha-256\n' >local/pg_hba.conf
		for name in "" mlflow- feast- feast-reader-; do printf %s "$1" >"secrets/${name}password"; done
		install -m 600 "$RXVISION_BACKUP_KEY_FILE" secrets/root.backup.key
		openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout secrets/tls.pem -out - >local/cert.pem
		cat local/cert.pem >>secrets/tls.pem`, p.task, site, dir)
	return p
}

func (p *sitePostgres) volume() string { return filepath.Join(p.task, "../../../postgres") }

func (p *sitePostgres) start() *sitePostgres {
	p.cmd = exec.Command(binary, "recovery", "database", "run", "--backup="+p.url, "--site="+p.site,
		"--backup-key-file=secrets/root.backup.key", "--dir="+p.volume(), "--port="+p.port, "--",
		"/bin/sh", "local/run-as.sh", "postgres", p.volume(), "--pdeathsig=INT",
		"/bin/sh", "local/postgres.sh", postgresBin, p.volume())
	p.cmd.Dir = p.task
	p.cmd.Env = slices.Concat(os.Environ(), p.env, []string{
		"NOMAD_ALLOC_ID=id", "NOMAD_ALLOC_DIR=" + filepath.Join(p.task, "../alloc"), "NOMAD_TASK_DIR=" + p.task + "/local",
		"NOMAD_SECRETS_DIR=" + p.task + "/secrets", "NOMAD_IP_db=127.0.0.1", "NOMAD_PORT_db=" + p.port,
	})
	p.cmd.Stdout = &p.out
	p.cmd.Stderr = &p.out
	rxtest.Must(p.t, p.cmd.Start())
	return p
}

// kill ends the server without letting it archive the rest of its log.
func (p *sitePostgres) kill() {
	if p.cmd == nil {
		return
	}
	text, _ := os.ReadFile(filepath.Join(p.volume(), "data/postmaster.pid")) // missing if it has not started
	first, _, _ := strings.Cut(string(text), "\n")
	if pid, err := strconv.Atoi(first); err == nil {
		_ = syscall.Kill(pid, syscall.SIGQUIT)
	} else {
		_ = p.cmd.Process.Kill()
	}
	_ = p.cmd.Wait()
	p.cmd = nil
	// pgBackRest uploads in processes that outlive the server.
	for exec.Command("pkill", "-KILL", "-f", "pgbackrest .*"+p.volume()).Run() == nil {
		time.Sleep(10 * time.Millisecond)
	}
}

// sql runs a statement as MLflow does, with this site's password.
func (p *sitePostgres) sql(statement string) result {
	return p.run(postgresBin+"/psql", []string{"PGPASSWORD=" + p.site}, -1,
		"-XqAt", "-h", "127.0.0.1", "-p", p.port, "-U", "mlflow", "-c", statement)
}

func (p *sitePostgres) awaitSQL(statement string) {
	p.t.Helper()
	p.await(p.site+" runs "+statement, func() bool {
		time.Sleep(300 * time.Millisecond)
		return p.sql(statement).code == 0
	})
}

// awaitReport waits until the output of `recovery status` has all parts.
func (s *siteServer) awaitReport(parts ...string) {
	s.t.Helper()
	var text string
	defer func() { s.t.Logf("status of %s:\n%s", s.name, text) }()
	s.await(s.name+" reports "+strings.Join(parts, ", "), func() bool {
		time.Sleep(time.Second)
		text = s.rxvision(-1, "recovery", "status").text
		return !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(text, part) })
	})
}

// useTLSBucket moves the backup to an S3 server with TLS. While refuse is true, it slowly refuses segments of the log,
// and sets parallel if two of them overlap.
func (b *backup) useTLSBucket(refuse, parallel *atomic.Bool) {
	_, endpoint, _ := strings.Cut(s3test.Start(b.t, "backup"), "endpoint=")
	target, err := url.Parse(endpoint)
	rxtest.Must(b.t, err)
	proxy := httputil.NewSingleHostReverseProxy(target)
	var uploads atomic.Int32
	s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if refuse.Load() && r.Method == http.MethodPut && strings.Contains(r.URL.Path, "/pgbackrest/archive/") {
			if uploads.Add(1) > 1 {
				parallel.Store(true)
			}
			time.Sleep(time.Second)
			uploads.Add(-1)
			http.Error(w, "refused", http.StatusForbidden)
			return
		}
		proxy.ServeHTTP(w, r)
	}))
	dir, err := os.MkdirTemp("", "ca-") // the user postgres reads the certificate
	rxtest.Must(b.t, err)
	b.t.Cleanup(func() { rxtest.Must(b.t, os.RemoveAll(dir)) })
	b.run("sh", nil, 0, "-ec", `cd "$0"; openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost \
		-addext subjectAltName=DNS:localhost -keyout key.pem -out ca.pem; chmod a+rX . ca.pem`, dir)
	cert, err := tls.LoadX509KeyPair(dir+"/ca.pem", dir+"/key.pem")
	rxtest.Must(b.t, err)
	s.TLS = &tls.Config{Certificates: []tls.Certificate{cert}}
	s.StartTLS()
	b.t.Cleanup(s.Close)
	b.env = append(b.env, "AWS_CA_BUNDLE="+dir+"/ca.pem")
	b.url = "s3://backup?region=test&use_path_style=true&prefix=region/&endpoint=" +
		strings.Replace(s.URL, "127.0.0.1", "localhost", 1) // pgBackRest ignores addresses in certificates
}

// monitor starts a Prometheus that scrapes the server and evaluates the rules of recovery.
func (s *siteServer) monitor() *alerting {
	a := newAlerting(s.t)
	config := fmt.Sprintf(`
global: { scrape_interval: 5s, evaluation_interval: 5s }
rule_files: [%q]
scrape_configs:
  - { job_name: s, metrics_path: /v1/metrics, params: { format: [prometheus] }, static_configs: [{ targets: [%q] }] }
`, filepath.Join(root, "monitoring/rules/recovery.yml"), s.http)
	cmd := exec.CommandContext(s.t.Context(), "prometheus", "--config.file="+a.put(s.t, "prometheus.yml", config),
		"--web.listen-address", strings.TrimPrefix(a.url, "http://"), "--storage.tsdb.path", s.t.TempDir())
	rxtest.Must(s.t, cmd.Start())
	s.t.Cleanup(func() { _ = cmd.Wait() }) // it has been killed
	s.await("Prometheus is ready", func() bool { return a.get("/api/v1/alerts", nil) == nil })
	return a
}

// TestPostgresFailOver loses a site while its PostgreSQL takes writes, and brings that site back as the standby.
func TestPostgresFailOver(t *testing.T) {
	rxtest.Require(t, rxtest.Part("platform"), rxtest.Root, rxtest.Programs("pgbackrest", "openssl"))
	b := newBackup(t)
	var refuse, parallel atomic.Bool
	b.useTLSBucket(&refuse, &parallel)
	east := b.site("east", "backup", 1)[0].start()
	west := b.site("west", "standby", 1)[0].start()
	primary := b.postgres("east").start()
	standby := b.postgres("west").start()
	primary.awaitSQL("CREATE TABLE writes (n int)")
	west.awaitReport("primary at site east has archived the changes", "standby at site west has replayed the changes")
	rxtest.Must(t, primary.cmd.Process.Signal(syscall.SIGHUP))
	b.await("a reload", func() bool { return strings.Contains(primary.out.String(), "received SIGHUP") })
	b.run("setpriv", nil, 1, "--reuid=postgres", "--regid=postgres", "--init-groups",
		"cat", primary.task+"/secrets/root.backup.key")

	// If the drill archived its timeline, the standby would follow that and miss the writes below.
	b.run(binary, nil, 0, "recovery", "drill", "--skip=keys,certificates").
		has(t, "restored PostgreSQL (feast, jobs, mlflow, postgres)")

	alerts := east.monitor()
	refuse.Store(true)
	starved := time.Now()
	primary.awaitSQL("INSERT INTO writes VALUES (0)")
	east.awaitReport("PostgreSQL's primary at site east: its log has not been archived for")
	b.await("waiting segments to be uploaded in parallel", func() bool {
		primary.awaitSQL("UPDATE writes SET n = 0")
		return parallel.Load()
	})
	awaitSlowly(t, "the alert about the archive fires", func() bool {
		time.Sleep(time.Second)
		return slices.ContainsFunc(alerts.active(t), func(a promAlert) bool {
			return a.is("RxvisionPostgresArchiveBehind", nil) && a.State == "firing"
		})
	})
	t.Logf("MEASURED PostgreSQL: the alert fired %.0f s after the bucket began to refuse", time.Since(starved).Seconds())
	refuse.Store(false)
	east.awaitStatus("archiving has caught up", func(s recoveryStatus) bool { return len(s.Problems) == 0 })

	var acknowledged []time.Time
	for start := time.Now(); time.Since(start) < 19*time.Second; time.Sleep(200 * time.Millisecond) {
		if r := primary.sql(fmt.Sprintf("INSERT INTO writes VALUES (%d)", len(acknowledged)+1)); r.code != 0 {
			t.Fatal(r.text)
		}
		acknowledged = append(acknowledged, time.Now())
	}
	lost := time.Now()
	primary.kill()
	east.kill()
	start := time.Now()
	west.rxvision(0, "recovery", "promote", "--old-site-stopped")
	standby.awaitSQL("INSERT INTO writes VALUES (-1)")
	took := time.Since(start)
	kept, err := strconv.Atoi(strings.TrimSpace(standby.sql("SELECT count(*) FROM writes WHERE n > 0").text))
	rxtest.Must(t, err)
	var loss time.Duration
	if kept < len(acknowledged) {
		loss = lost.Sub(acknowledged[kept])
	}
	t.Logf("MEASURED PostgreSQL: the oldest lost write was %.1f s old; writable %.1f s after the promotion began",
		loss.Seconds(), took.Seconds())
	if loss > 10*time.Second {
		t.Errorf("lost a write that was %s old, want at most 10 s", loss)
	}

	// The old primary returns with writes that the new one lacks.
	primary.start()
	west.awaitReport("standby at site east has replayed the changes")
	if old, _ := filepath.Glob(primary.volume() + "/data.old-*"); len(old) != 1 {
		t.Errorf("the old data is in %q, want one directory", old)
	}

	b.await("a base backup of the new primary", func() bool {
		time.Sleep(time.Second)
		return strings.Contains(b.run("setpriv", nil, 0, "--reuid=postgres", "--regid=postgres", "--init-groups",
			"pgbackrest", "--config="+standby.volume()+"/pgbackrest.conf", "info").text, "wal start/stop: 00000002")
	})
	if text := west.rxvision(-1, "recovery", "status").text; strings.Contains(text, "pgbackrest") {
		t.Errorf("the status after the promotion has an error of pgBackRest:\n%s", text)
	}

	// A new host at the active site restores the database instead of starting empty.
	standby.kill()
	fresh := b.postgres("west").start()
	fresh.awaitSQL("INSERT INTO writes VALUES (-2)")
	fresh.sql("SELECT count(*) FROM writes WHERE n >= -1").has(t, strconv.Itoa(kept+2))
}
