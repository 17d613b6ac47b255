package e2e

import (
	"crypto/sha256"
	"debug/buildinfo"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/agent/enginetest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// releaseDir is the output of `make release`.
var releaseDir = rxtest.Path("out/release")

// packageGuides need the installed package, so TestRelease runs them instead of TestGuides.
var packageGuides = []string{"docs/start/install.md", "docs/start/teams.md", "docs/operate/configure-hosts.md"}

func isPackageGuide(path string) bool {
	return slices.ContainsFunc(packageGuides, func(guide string) bool { return strings.HasSuffix(path, guide) })
}

// TestRelease follows the installation guide with the files of a real release.
func TestRelease(t *testing.T) {
	rxtest.Require(t, rxtest.Part("release"), rxtest.Root)
	notes := readGuideFile(t, filepath.Join(releaseDir, "RELEASE_NOTES.md"))
	version := strings.Fields(notes)[2]
	for name, test := range map[string]func(*testing.T, string){
		"contents": testReleaseContents,
		"install":  testReleaseInstall,
		"init":     testReleaseInit,
		"upgrade":  testReleaseUpgrade,
		"image":    testReleaseImage,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, version)
		})
	}
}

// testReleaseContents checks that archive, package and bill of materials agree for each architecture.
func testReleaseContents(t *testing.T, version string) {
	shellIn(t, releaseDir, `diff <(ls -I SHA256SUMS | xargs sha256sum | sort) <(sort SHA256SUMS)`)
	for _, arch := range []string{"amd64", "arm64"} {
		name := "rxvision_" + version + "_linux_" + arch
		dir := t.TempDir()
		shellIn(t, dir, fmt.Sprintf(`
			tar -xf %[1]q/%[2]s.tar.gz --strip-components 1
			dpkg-deb --extract %[1]q/rxvision_*_%[3]s.deb deb
			cmp bin/rxvision deb/usr/bin/rxvision
			diff -r lib deb/usr/lib/rxvision/lib
			diff -r doc/licenses deb/usr/share/doc/rxvision/licenses`, releaseDir, name, arch))
		info, err := buildinfo.ReadFile(filepath.Join(dir, "bin/rxvision"))
		if err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(info.String(), "GOARCH="+arch) {
			t.Errorf("%s was built for another architecture:\n%s", name, info)
		}
		hash := func(library string) string {
			return fmt.Sprintf("%x", sha256.Sum256([]byte(readGuideFile(t, filepath.Join(dir, "lib", library)))))
		}
		want := map[string]string{
			"stdlib":        strings.TrimPrefix(info.GoVersion, "go"),
			"onnxruntime":   hash("libonnxruntime.so.1"),
			"sharp-libvips": hash("libvips.so.42"),
		}
		for _, m := range info.Deps {
			want[m.Path] = m.Version
		}

		var sbom struct {
			Components []struct {
				Name, Version string
				Hashes        []struct{ Content string }
				Licenses      []any
			}
		}
		if err := json.Unmarshal([]byte(readGuideFile(t, filepath.Join(releaseDir, name+".cdx.json"))), &sbom); err != nil {
			t.Fatal(err)
		}
		for _, c := range sbom.Components {
			got := c.Version
			if len(c.Hashes) > 0 {
				got = c.Hashes[0].Content
			}
			if got != want[c.Name] {
				t.Errorf("%s: the SBOM has %s %s, but the release has %q", arch, c.Name, got, want[c.Name])
			}
			delete(want, c.Name)
			texts, err := fs.ReadDir(os.DirFS(dir), "doc/licenses/"+c.Name)
			if len(texts) == 0 || len(c.Licenses) == 0 {
				t.Errorf("%s: %s has %d licenses and %d texts (%v)", arch, c.Name, len(c.Licenses), len(texts), err)
			}
		}
		if len(want) > 0 {
			t.Errorf("%s: the SBOM lacks %v", arch, want)
		}
	}
}

// testReleaseInstall takes a minimal Debian from installation to removal.
func testReleaseInstall(t *testing.T, version string) {
	sh := bootDebian(t)
	defer sh.explainFailure()
	sh.expect("! command -v go node npm make gcc")
	sh.follow("Install the package")
	sh.expect("rxvision version", "rxvision "+version+" (commit "+shellIn(t, root, "git rev-parse HEAD"))
	for role := range packagedCommands {
		sh.expect("! systemctl is-enabled rxvision-"+role+" && ! systemctl is-active rxvision-"+role, "disabled")
	}
	sh.expect("kill $(pgrep -P $!) && wait $!") // the guide's rxvision serve

	sh.follow("Start the services by hand")
	sh.expect(releaseAPI+"/v1/agent/self", `"Version":"`+version+`"`)
	sh.expect(releaseAPI+`/v1/jobs/parse -d '{"JobHCL": "job \"parsed\" {}"}'`, `"ID":"parsed"`) // in a child process
	sh.expect(`curl -s -w '%{http_code}' -d x http://127.0.0.1:8080/v1/models/fashion/classify`, "403")
	for _, role := range []string{"server", "gateway"} {
		sh.expect("ps -o user:20= -p $(systemctl show -P MainPID rxvision-"+role+")", "rxvision-"+role)
	}
	sh.expect("! runuser -u rxvision-gateway -- cat /etc/rxvision/server/server-key.pem", "Permission denied")
	sh.expect("! runuser -u rxvision-gateway -- ls /var/lib/rxvision/server", "Permission denied")
	for _, role := range packagedRoles {
		sh.expect("systemctl reload rxvision-" + role)
		sh.await("journalctl -u rxvision-"+role, "configuration reloaded")
	}

	// Without cgroups for tasks, only the unit's settings keep systemd from killing them with the agent.
	sh.follow("Change settings")
	sh.expect(`echo 'cgroup = "none"' >/etc/rxvision/agent/test.hcl && systemctl restart rxvision-agent`)
	tasks := sh.startTasks()
	sh.expect("cat /proc/$(pgrep -fx '/bin/sleep 7001')/cgroup", "rxvision-agent.service")
	sh.expect("systemctl restart rxvision-agent")
	sh.checkTasks(tasks)
	sh.expect("systemctl kill --kill-whom main --signal KILL rxvision-agent")
	sh.await("systemctl show -P NRestarts rxvision-agent | grep -x 1")
	sh.checkTasks(tasks)
	sh.expect("rxvision job stop sleep")
	sh.await("! pgrep -f '^/bin/sleep 700'")

	sh.follow("Remove the package")
	sh.expect("! systemctl is-active rxvision-server rxvision-agent rxvision-gateway")
	sh.expect("! find /usr /etc/systemd /etc/rxvision/*/00-* -name '*rxvision*' -o -name '00-defaults.hcl' | grep .")
	sh.expect("! dpkg-statoverride --list '*rxvision*'")
	sh.expect("ls /var/lib/rxvision/server/* /etc/rxvision/server/node-ca-key.pem")

	sh.follow("Use the archive")
}

// testReleaseInit creates a region with two commands, under systemd and with the package's users.
func testReleaseInit(t *testing.T, _ string) {
	sh := bootDebian(t)
	defer sh.explainFailure()
	sh.expect("apt-get install -y ./rxvision_*_" + runtime.GOARCH + ".deb")
	sh.expect("ip link add lan type veth peer name far && ip address add 10.9.0.1/24 dev lan && ip link set far up && " +
		"ip link set lan up && ip route add default dev lan")
	sh.follow("Create a region")
	sh.follow("Add a team and a person")
	sh.follow("Give an application a key")
	sh.follow("Store a secret")
	sh.follow("Remove a person")
	sh.expect("! runuser -u rxvision-server -- cat /etc/rxvision/secrets/server.json", "Permission denied")
	sh.expect("systemctl is-active rxvision-renew.timer && systemctl start rxvision-renew.service")

	// The server's sandbox admits a shared directory.
	sh.expect("systemctl stop rxvision-server && cp -a /var/lib/rxvision/server/blobs /srv/models")
	sh.expect("rxvision server init --blobs 'file:///srv/models?shared=true' --blobs-copied")
	sh.await("rxvision model deploy second /usr/share/rxvision/fashion.onnx", "serves version 1")
	sh.expect("rxvision server token", "rxj:server:")
}

// testReleaseUpgrade upgrades a host on which the previous version runs tasks.
func testReleaseUpgrade(t *testing.T, version string) {
	sh := bootDebian(t)
	defer sh.explainFailure()
	sh.expect("apt-get install -y /previous.deb && ! rxvision version | grep -F " + version)
	sh.follow("Start the services by hand")
	sh.follow("Change settings")
	sh.expect("echo '# mine' >>/etc/rxvision/server/00-defaults.hcl")
	tasks := sh.startTasks()

	sh.follow("Upgrade")
	for _, role := range packagedRoles {
		sh.expect("/proc/$(systemctl show -P MainPID rxvision-"+role+")/exe version", version)
	}
	sh.await(releaseAPI+`/v1/node/$(`+releaseAPI+`/v1/nodes | grep -oP '"ID":"\K[^"]+')`,
		`"rxvision.version":"`+version+`"`)
	sh.checkTasks(tasks)
	sh.expect("tail -n 1 /etc/rxvision/server/00-defaults.hcl", "# mine")
	sh.expect("rxvision model show fashion")

	// The new version can stop the old one's tasks, and serve the model that the old one stored.
	sh.expect("rxvision job stop sleep && rxvision job stop fashion")
	sh.await("! ps -p " + tasks)
	sh.expect("rxvision job run /usr/share/rxvision/jobs/examples/fashion.nomad.hcl")
	sh.await("rxvision infer fashion /usr/share/rxvision/boot.png", "Ankle boot")
}

// testReleaseImage runs the image with Podman, and the other architecture's files with QEMU.
func testReleaseImage(t *testing.T, version string) {
	engine := enginetest.Start(t, enginetest.Podman)
	sh := startGuideShell(t, engine.Command("bash", "-o", "pipefail"), t.TempDir())
	sh.expect(fmt.Sprintf("cd %q", releaseDir))
	sh.follow("Run the image")
	sh.expect(`podman run --rm --network none "$image" version`, version, "linux/"+runtime.GOARCH)
	sh.expect(`podman run --rm --network none "$image" tls ca create`) // the working directory is writable
	sh.expect(`podman image inspect --format '{{.User}}' "$image"`, "65532")

	arch, qemu := "arm64", "qemu-aarch64 -cpu cortex-a72"
	if runtime.GOARCH == arch {
		arch, qemu = "amd64", "qemu-x86_64"
	}
	sh.expect(`other=$(podman pull --quiet --arch ` + arch + ` oci-archive:"$(echo *_oci.tar)")`)
	sh.expect(`cp -a "$(podman image mount "$other")" /run/other && cd /run/other`)
	sh.expect(`emulate="` + qemu + ` -L $PWD usr/bin/rxvision"`)
	sh.expect(fmt.Sprintf("dpkg-deb --fsys-tarfile %q/*_%s.deb | tar -xO ./usr/lib/rxvision/bin/rxvision | "+
		"cmp - usr/bin/rxvision", releaseDir, arch))
	if arch == "arm64" {
		// ONNX Runtime needs a /proc/cpuinfo that describes the emulated processor. QEMU prefers files in its root.
		sh.expect(`for cpu in $(seq 0 $(($(nproc --all) - 1))); do
			printf '%s\t: %s\n' processor $cpu Features 'fp asimd' 'CPU implementer' 0x41 'CPU architecture' 8 \
				'CPU variant' 0x0 'CPU part' 0xd08 'CPU revision' 3
			echo
		done >proc/cpuinfo`)
	}
	sh.expect("$emulate version", version, "linux/"+arch)
	sh.run(guideStep{command: "$emulate serve --model m usr/share/rxvision/fashion.onnx", address: "127.0.0.1:8000"})
	sh.await(`printf '{"inputs":[{"name":"images","datatype":"FP32","shape":[1,1,28,28],"data":[%s0]}]}' `+
		`$(printf '0,%.0s' {1..783}) | $emulate infer m --address 127.0.0.1:8000 --tensors -`, `"logits"`)
	// An emulated program cannot start itself again, so the test starts the image decoder.
	sh.expect(`file=usr/share/rxvision/boot.png; { echo '{"MaxPixels":784,"Bytes":'$(stat -c %s $file)'}'; cat $file; }`+
		` | $emulate __rx-decode usr/lib/rxvision/lib/libvips.so.42 | grep -a Original`, `"Original":{"X":28,"Y":28}`)
}

// releaseAPI is the start of a command that calls the API of the guide's region. The path follows.
const releaseAPI = `curl -fsS --cacert $NOMAD_CACERT -H "X-Nomad-Token: $NOMAD_TOKEN" $NOMAD_ADDR`

// expect runs a command that must succeed and print the wanted lines.
func (sh *guideShell) expect(command string, want ...string) {
	sh.run(guideStep{command: command, want: want})
}

// await repeats a command until it succeeds and prints the wanted lines.
func (sh *guideShell) await(command string, want ...string) {
	sh.run(guideStep{command: command, want: want, retry: true})
}

// follow runs the first section of packageGuides that has the heading.
func (sh *guideShell) follow(heading string) {
	var text strings.Builder
	for _, guide := range packageGuides {
		text.WriteString(readGuideFile(sh.t, filepath.Join(root, guide)))
	}

	_, section, _ := strings.Cut(text.String(), "\n## "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	steps, err := parseGuide(section)
	if len(steps) == 0 {
		sh.t.Fatalf("%v have no commands under %q: %v", packageGuides, heading, err)
	}
	for _, step := range steps {
		sh.run(step)
	}
}

// explainFailure logs the end of the machine's journal if the test has failed.
func (sh *guideShell) explainFailure() {
	if sh.t.Failed() {
		_, log := sh.eval("journalctl --lines 100")
		sh.t.Log(readGuideFile(sh.t, log))
	}
}

// startTasks starts a raw_exec and an exec task. It returns their PIDs and that of the guide's model worker.
func (sh *guideShell) startTasks() string {
	sh.expect(`cat >/root/sleep.hcl <<EOF
job "sleep" {
  group "sleep" {
    task "raw" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["7001"]
      }
    }
    task "isolated" {
      driver = "exec"
      config {
        command = "/bin/sleep"
        args    = ["7002"]
      }
    }
  }
}
EOF`)
	sh.expect("rxvision job run --detach /root/sleep.hcl")
	sh.await("pgrep -fx '/bin/sleep 7001' && pgrep -fx '/bin/sleep 7002'")
	return sh.taskPIDs()
}

// taskPIDs returns the PIDs of the two sleeping tasks and of the worker, which listens on a port other than the
// services' ports.
func (sh *guideShell) taskPIDs() string {
	_, log := sh.eval(`{ pgrep -f '^/bin/sleep 700'; ss -Hltnp | grep -v ':\(76..\|808.\) ' | grep -oP 'pid=\K\d+'; } |
		sort -nu | paste -sd,`)
	pids := strings.TrimSpace(readGuideFile(sh.t, log))
	if strings.Count(pids, ",") != 2 {
		sh.t.Fatalf("the tasks have the PIDs %q, want three", pids)
	}
	return pids
}

// checkTasks waits until the agent manages its tasks again, and checks that they are still the same processes.
func (sh *guideShell) checkTasks(want string) {
	for _, job := range []string{"sleep", "fashion"} {
		// Only a connected agent that has restored the allocation can report its statistics.
		sh.await(releaseAPI+"/v1/client/allocation/$("+releaseAPI+"/v1/job/"+job+
			`/allocations | grep -oP '^\[\{"ID":"\K[^"]+')/stats`, "MemoryStats")
	}
	sh.await("rxvision infer fashion /usr/share/rxvision/boot.png", "Ankle boot")
	if got := sh.taskPIDs(); got != want {
		sh.t.Fatalf("the tasks have the PIDs %s, want %s", got, want)
	}
}

// bootDebian boots a minimal Debian with systemd, and returns a root shell in the directory with the release.
func bootDebian(t *testing.T) *guideShell {
	cache := releaseDir + "-cache"
	sh, _ := bootSystemd(t, cache+"/debian", t.TempDir(), "--private-network",
		"--bind-ro", releaseDir+":/release", "--bind-ro", cache+"/previous.deb:/previous.deb")
	sh.expect("cd /release")
	return sh
}

// bootSystemd runs testdata/boot.sh, and returns a root shell. The machine ends with the returned command.
func bootSystemd(t *testing.T, debian, disk string, options ...string) (*guideShell, *exec.Cmd) {
	scripts, err := os.MkdirTemp("/var/tmp", "rxvision-") // systemd empties /tmp when it boots
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(scripts) })

	// systemd takes over the cgroup in which it starts.
	cgroup := shellIn(t, root, `mktemp -d "$(findmnt -nf -t cgroup2 -o TARGET)/rxvision-test.XXXXXX"`)
	t.Cleanup(func() {
		if out, err := exec.Command("find", cgroup, "-depth", "-type", "d", "-delete").CombinedOutput(); err != nil {
			t.Errorf("remove the cgroup: %v: %s", err, out)
		}
	})
	boot := exec.CommandContext(t.Context(), "sh", "-ec", `echo $$ >"$0/cgroup.procs"; exec unshare --cgroup "$@"`, cgroup,
		"bash", filepath.Join(root, "test/e2e/testdata/boot.sh"), debian, disk, "--bind", scripts)
	boot.Args = append(boot.Args, options...)
	boot.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWPID, Pdeathsig: syscall.SIGKILL,
	}
	boot.Stderr = os.Stderr
	if err := boot.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = boot.Wait() }) // killed when the test's context ended, and the whole machine with it

	var systemd []byte
	for start := time.Now(); len(systemd) == 0; time.Sleep(guidePollInterval) {
		systemd, err = exec.Command("pgrep", "-x", "-P", fmt.Sprint(boot.Process.Pid), "systemd").Output()
		if err != nil && time.Since(start) > guideRetryTimeout {
			t.Fatalf("systemd did not start: %v", err)
		}
	}
	enter := []string{"--target", strings.TrimSpace(string(systemd)), "--mount", "--pid", "--net", "--uts", "--ipc"}
	cmd := exec.Command("nsenter", append(enter, "bash", "-o", "pipefail")...)
	cmd.Env = []string{"PATH=/usr/local/bin:/usr/sbin:/usr/bin", "HOME=/root", "DEBIAN_FRONTEND=noninteractive"}
	sh := startGuideShell(t, cmd, scripts)
	sh.await("systemctl is-active multi-user.target")
	return sh, boot
}
