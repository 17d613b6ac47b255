// Package doctor checks whether a host can run a role, and prints the command that fixes each problem.
package doctor

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/pki"
)

const (
	minFreeBytes = 1 << 30 // below this, an agent accepts no allocations
	dialTimeout  = 3 * time.Second
)

// Role holds the settings of an agent, a server or a gateway.
type Role struct {
	Name    string
	Flag    func(name string) string // returns a flag's value, or "" if the role lacks the flag
	Invalid error                    // what is wrong with the settings
}

// A Report prints the result of each check as soon as it is known.
type Report struct {
	Out      io.Writer
	TestGPUs bool // also serve a model on each free GPU
	Failed   bool
}

func (r *Report) print(status, topic string, text any, fix string) {
	fmt.Fprintf(r.Out, "  %-4s  %-12s  %s\n", status, topic, strings.ReplaceAll(fmt.Sprint(text), "\n", "; "))
	if fix != "" {
		fmt.Fprintf(r.Out, "%22sfix: %s\n", "", fix)
	}
}

func (r *Report) ok(topic, text string)                   { r.print("ok", topic, text, "") }
func (r *Report) warn(topic string, text any, fix string) { r.print("warn", topic, text, fix) }

func (r *Report) fail(topic string, text any, fix string) {
	r.Failed = true
	r.print("FAIL", topic, text, fix)
}

// Process runs the checks that apply to every role.
func (r *Report) Process(ctx context.Context, role Role) {
	if role.Invalid != nil {
		r.fail("settings", role.Invalid, "correct them; see rxvision "+role.Name+" --help")
	} else {
		r.ok("settings", "valid")
	}
	for _, flag := range []string{"http-addr", "rpc-addr", "raft-addr", "grpc-addr"} {
		r.port(ctx, flag, role.Flag(flag))
	}
	r.servers(ctx, strings.Trim(role.Flag("server"), "[]"))
	r.proxy(ctx, role)
	r.disk(role.Flag("data-dir"))
	r.certificates(role, time.Now())
	r.clock()
}

// RecoveryFiles warns of the recovery files that are on this host.
func (r *Report) RecoveryFiles(paths []string) {
	for _, path := range paths {
		r.warn("recovery", "the recovery file "+path+" is still on this server, and would be lost with it",
			"copy it to a safe place elsewhere, and then: rm "+path)
	}
}

func (r *Report) port(ctx context.Context, flag, address string) {
	_, port, err := net.SplitHostPort(address)
	if err != nil {
		return // disabled, or reported with the settings
	}
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", address)
	if err == nil {
		l.Close()
		r.ok("port", address+" is free")
		return
	}
	switch program, _ := listener(port); {
	case !errors.Is(err, unix.EADDRINUSE):
		r.fail("port", err, "set --"+flag+" to an address from: ip -brief address")
	case program == "rxvision":
		r.ok("port", address+" is in use by rxvision")
	default:
		r.fail("port", address+" is in use by "+program,
			fmt.Sprintf("change --%s, or stop the process from: ss -ltnp 'sport = :%s'", flag, port))
	}
}

// listener returns the name of the program that listens on a TCP port, and its directory in /proc. Files that it may
// not read count as empty.
func listener(port string) (name, dir string) {
	n, _ := strconv.Atoi(port)
	sockets := map[string]bool{}
	for _, table := range []string{"/proc/net/tcp", "/proc/net/tcp6"} {
		text, _ := os.ReadFile(table)
		for line := range strings.Lines(string(text)) {
			const local, state, inode, listening = 1, 3, 9, "0A"
			f := strings.Fields(line)
			if len(f) > inode && f[state] == listening && strings.HasSuffix(f[local], fmt.Sprintf(":%04X", n)) {
				sockets["socket:["+f[inode]+"]"] = true
			}
		}
	}
	files, _ := filepath.Glob("/proc/[0-9]*/fd/*")
	for _, file := range files {
		if target, _ := os.Readlink(file); sockets[target] {
			if program, err := os.Readlink(filepath.Join(file, "../../exe")); err == nil {
				return strings.TrimSuffix(filepath.Base(program), " (deleted)"), filepath.Join(file, "../..")
			}
		}
	}
	return "another user's process", ""
}

// servers checks that each server with a fixed address accepts connections. Like the roles, it uses no proxy.
func (r *Report) servers(ctx context.Context, list string) {
	for address := range strings.SplitSeq(list, ",") {
		if address == "" || strings.Contains(address, "://") {
			continue
		}
		conn, err := (&net.Dialer{Timeout: dialTimeout}).DialContext(ctx, "tcp", address)
		if err != nil {
			r.warn("server", err, "check --server and the firewall; on that host: systemctl start rxvision-server")
			continue
		}
		conn.Close()
		r.ok("server", address+" accepts connections")
	}
}

func (r *Report) disk(dir string) {
	existing := dir
	var stat unix.Statfs_t
	err := unix.Statfs(existing, &stat)
	for errors.Is(err, fs.ErrNotExist) && existing != filepath.Dir(existing) {
		existing = filepath.Dir(existing)
		err = unix.Statfs(existing, &stat)
	}
	if err == nil {
		err = unix.Access(existing, unix.W_OK)
	}
	free := int64(stat.Bavail) * stat.Bsize
	text := fmt.Sprintf("%s has %s free", dir, cli.FormatBytes(free))
	switch {
	case err != nil:
		r.fail("disk", fmt.Sprintf("cannot write to %s: %v", dir, err), "change --data-dir, or: sudo rxvision doctor")
	case free < minFreeBytes:
		r.fail("disk", text, "enlarge the disk, or delete files from: du -xh "+existing+" | sort -h | tail")
	default:
		r.ok("disk", text)
	}
}

func (r *Report) certificates(role Role, now time.Time) {
	if role.Flag("tls-ca") == "" {
		r.ok("certificate", "TLS is off, so the "+role.Name+" works only on loopback addresses")
		return
	}
	enrolled := filepath.Join(role.Flag("data-dir"), "identity", "cert.pem")
	if _, err := os.Stat(enrolled); err != nil {
		enrolled = ""
	}
	for _, c := range []struct{ file, key, fix string }{
		{role.Flag("tls-ca"), "", "copy the region's ca.pem there; for a new CA: rxvision tls ca create"},
		{role.Flag("tls-cert"), role.Flag("tls-key"), "rxvision tls cert create --" + role.Name + " --name NAME"},
		{role.Flag("node-ca-cert"), role.Flag("node-ca-key"), "rxvision tls node-ca create"},
		{role.Flag("http-tls-cert"), role.Flag("http-tls-key"), "replace it, then: systemctl reload rxvision-" + role.Name},
		{enrolled, "", "start the " + role.Name + ", which renews it; after 90 days, use a token from: rxvision node intro"},
	} {
		if c.file == "" {
			continue
		}
		certs, err := pki.ReadCerts(c.file)
		if err == nil && c.key != "" {
			_, err = tls.LoadX509KeyPair(c.file, c.key)
		}
		if err != nil {
			r.fail("certificate", fmt.Sprintf("%s: %v", c.file, err), c.fix)
			continue
		}

		last := certs[0] // of a bundle of CAs, the one that lasts longest counts
		for _, other := range certs {
			if c.file == role.Flag("tls-ca") && other.NotAfter.After(last.NotAfter) {
				last = other
			}
		}
		until := last.NotAfter.UTC().Format(time.RFC3339)
		switch {
		case now.Before(last.NotBefore):
			r.fail("certificate", c.file+" is not valid yet, so a clock is wrong", syncClock)
		case now.After(last.NotAfter):
			r.fail("certificate", c.file+" expired at "+until, c.fix)
		case pki.Due(last, 0.9, now):
			r.warn("certificate", c.file+" expires soon, at "+until, c.fix)
		default:
			r.ok("certificate", c.file+" is valid until "+until)
		}
	}
}

const syncClock = "timedatectl set-ntp true"

func (r *Report) clock() {
	switch state, err := unix.Adjtimex(&unix.Timex{}); {
	case err != nil:
		r.warn("clock", fmt.Sprint("cannot read its state: ", err), "timedatectl status")
	case state == unix.TIME_ERROR:
		r.warn("clock", "not synchronized; certificates and tokens depend on it", syncClock)
	default:
		r.ok("clock", "synchronized")
	}
}
