package e2e

import (
	"crypto/sha256"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// packagedRoles lists the services that the installation guide starts.
var packagedRoles = []string{"server", "agent", "gateway"}

// packagedCommands maps each service of the Debian package that has settings to its command.
var packagedCommands = map[string]string{
	"server": "server", "agent": "agent", "gateway": "gateway", "autoscaler": "node autoscale",
}

// shellIn runs a bash script in dir and returns its trimmed output. The script finds the release tools in $tools.
func shellIn(t *testing.T, dir, script string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", "-euo", "pipefail", "-c", script)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "tools="+filepath.Join(root, "tools/release"), "repo="+root, "binary="+binary)
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("$ %s\n%s\n%v", script, out, err)
	}
	return strings.TrimSpace(string(out))
}

// TestDebianPackage packages the program under test and inspects the result. TestRelease installs a real release.
func TestDebianPackage(t *testing.T) {
	rxtest.Require(t, rxtest.Programs("curl", "dpkg-deb", "readelf", "systemd-analyze"))
	t.Parallel()
	dir := t.TempDir()
	shellIn(t, dir, `
		mkdir -p tree/{bin,lib,examples,doc}
		cp "$binary" tree/bin/rxvision
		cp "`+ortLibrary(t)+`" tree/lib/libonnxruntime.so.1
		cp "$repo/out/lib/libvips.so.42" tree/lib
		SOURCE_DATE_EPOCH=1 $tools/deb.sh tree 1.2.0-dev.7 amd64 test.deb
		dpkg-deb --raw-extract test.deb root`)

	t.Run("metadata", func(t *testing.T) {
		shellIn(t, dir, `dpkg --compare-versions "$(dpkg-deb --field test.deb Version)" lt 1.2.0`)
		depends := shellIn(t, dir, "dpkg-deb --field test.deb Depends")
		if !regexp.MustCompile(`^libc6 \(>= 2\.\d+\), `).MatchString(depends) {
			t.Errorf("Depends = %q, want a minimum version of libc6", depends)
		}
		for role := range packagedCommands {
			shellIn(t, dir, "grep -x /etc/rxvision/"+role+"/00-defaults.hcl root/DEBIAN/conffiles")
			if mode := shellIn(t, dir, "stat -c %a root/etc/rxvision/"+role); mode != "750" {
				t.Errorf("the settings of the %s have mode %s, want 750", role, mode)
			}
		}
	})

	t.Run("finds its libraries", func(t *testing.T) {
		addr := freeAddr(t)
		out := shellIn(t, dir, `
			unset RXVISION_ORT_LIBRARY
			root/usr/bin/rxvision serve --listen `+addr+` --model m "$repo/examples/fashion/fashion.onnx" &
			trap "kill $!" EXIT
			until curl -fs `+addr+`/v2/health/ready; do
				kill -0 $!
				sleep 0.1
			done
			root/usr/bin/rxvision infer m --address `+addr+` "$repo/examples/fashion/images/0000-9.png"`)
		if !strings.Contains(out, "Ankle boot") {
			t.Errorf("the image was not classified:\n%s", out)
		}
	})

	t.Run("units", func(t *testing.T) {
		// systemd ignores a misspelled setting with a warning, so any output about our units is a failure.
		out := shellIn(t, dir, `
			sed -i "s|=/usr/bin/|=$PWD/root/usr/bin/|" root/lib/systemd/system/*
			systemd-analyze verify root/lib/systemd/system/*`)
		if strings.Contains(out, "rxvision-") {
			t.Errorf("systemd-analyze verify:\n%s", out)
		}
	})

	// The defaults, and the examples in their comments, must be valid but for the files that the operator supplies.
	for role, command := range packagedCommands {
		t.Run(role+" settings", func(t *testing.T) {
			for _, edit := range []string{"", `s/^# \([a-z_]* *= \)/\1/`} {
				out := shellIn(t, dir, `
					sed -e '`+edit+`' -e "s,\"/\(etc\|var\)/,\"$PWD/root/\1/," root/etc/rxvision/`+role+`/*.hcl >test.hcl
					! RXVISION_CGROUP=none timeout 60 root/usr/bin/rxvision `+command+` --config test.hcl --log-level error`)
				for line := range strings.Lines(out + "\n") {
					if !strings.Contains(line, "/etc/rxvision/") || !strings.Contains(line, "no such file") {
						t.Errorf("got %q, want only complaints about missing files in /etc/rxvision", line)
					}
				}
			}
		})
	}
}

func TestDebianPackageIsReproducible(t *testing.T) {
	rxtest.Require(t, rxtest.Programs("dpkg-deb"))
	t.Parallel()
	build := func(umask, date string) [sha256.Size]byte {
		dir := t.TempDir()
		shellIn(t, dir, `
			umask `+umask+`
			mkdir -p tree/{bin,lib,examples,doc}
			cp /bin/true tree/bin/rxvision
			cp /bin/true tree/lib/libonnxruntime.so.1
			touch --date `+date+` tree/*/*
			SOURCE_DATE_EPOCH=1700000000 $tools/deb.sh tree 1.2.0 amd64 test.deb`)
		data, err := os.ReadFile(filepath.Join(dir, "test.deb"))
		if err != nil {
			t.Fatal(err)
		}
		return sha256.Sum256(data)
	}
	if build("022", "2001-01-01") != build("077", "2031-01-01") {
		t.Error("the package depends on the umask or on the time")
	}
}

func TestReleaseVersionAndNotes(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	dir := t.TempDir()
	const commit = `
		export GIT_CONFIG_GLOBAL=/dev/null GIT_COMMITTER_DATE=2027-01-02T03:04:05Z
		git add . && git -c user.name=test -c user.email=test@example.com commit -qm change
		`
	const old = `## 1.9.3 - 2026-01-01\n\n- Old.\n`
	const snapshot = `-dev\.20270102030405\.g[0-9a-f]{8}`

	const setUp = "git init -q; mkdir -p internal/cli; "
	source := func(version string) string {
		return `echo 'var Version = "` + version + `"' >internal/cli/version.go; `
	}

	// This repository's changelog must agree with its program.
	const copyOurs = `cp "$repo/CHANGELOG.md" .; cp "$repo/internal/cli/version.go" internal/cli`
	ours := shellIn(t, t.TempDir(), setUp+copyOurs+commit+"$tools/version.sh")
	if built := strings.Fields(shellIn(t, dir, `"$binary" version`))[1]; !strings.HasPrefix(ours, built) {
		t.Errorf("the program has version %s, but a release would have %s", built, ours)
	}

	for _, step := range []struct{ script, want string }{
		{
			setUp + source("1.10.0-dev") + `printf '## Unreleased\n\n` + old + `' >CHANGELOG.md` +
				commit + "$tools/version.sh",
			`1\.10\.0` + snapshot,
		},
		{source("2.0.0") + "! $tools/version.sh", ".*CHANGELOG.md must start with 2.0.0, not Unreleased"},
		{
			`printf '# Changelog\n\n## 2.0.0 - 2027-01-02\n\n### New\n\n- [A](docs/a.md), [B](https://b.example).\n\n` +
				old + `' >CHANGELOG.md` + commit + "$tools/version.sh",
			`2\.0\.0`,
		},
		{"$tools/notes.sh 2.0.0", regexp.QuoteMeta("# rxvision 2.0.0\n\n### New\n\n- A, [B](https://b.example).")},
		{"touch new.go; $tools/version.sh", `2\.0\.0` + snapshot + `\.dirty`},
	} {
		if got := shellIn(t, dir, step.script); !regexp.MustCompile("^" + step.want + "$").MatchString(got) {
			t.Errorf("$ %s\ngot %q, want a match for %q", step.script, got, step.want)
		}
	}
}
