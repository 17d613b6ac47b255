package imagetest

import (
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

var (
	imageFlag       = flag.String("image", "", "image that TestBoot starts; set by TestImages")
	acceleratorFlag = flag.String("accelerator", "tcg", "QEMU's accelerator for TestBoot")
)

// TestBoot starts an image as an agent of a region on the host.
func TestBoot(t *testing.T) {
	rxtest.Require(t, rxtest.Part("image"))
	if *imageFlag == "" {
		t.Skip("helper: TestImages runs it in a network namespace")
	}
	output(t, command(t, ".", "sh", "-ec", "ip link set lo up; ip address add $0 dev lo; ip address add $1 dev lo",
		metadataAddress, serverAddress))
	disk := inRepo(t, "out/image/"+*imageFlag+"/disk.qcow2")
	s := &site{dir: t.TempDir()}
	s.startServer(t)
	s.startMetadata(t)
	began := time.Now()
	s.boot(t, disk, *acceleratorFlag)
	t.Logf("MEASURED power-on to SSH: %.0f s", time.Since(began).Seconds())

	// The first-boot service is waiting for these files, which stand in for Secrets Manager.
	s.upload(t, filepath.Join(s.dir, "ca.pem"), "/root/secrets/ca", "644")
	s.upload(t, s.write(t, "intro", output(t, s.rxvision(t, "node", "intro"))), "/root/secrets/agent", "600")
	nodes := await(t, `"Status":"ready"`, func() *exec.Cmd { return s.api(t, "GET", "/v1/nodes") })
	t.Logf("MEASURED power-on to a ready node: %.0f s", time.Since(began).Seconds())

	t.Run("node", func(t *testing.T) {
		id := regexp.MustCompile(`"ID":"([^"]+)"`).FindStringSubmatch(nodes)[1]
		node := await(t, `"driver.docker":"1"`, func() *exec.Cmd { return s.api(t, "GET", "/v1/node/"+id) })
		for _, want := range []string{
			`"Name":"` + instanceID, `"Datacenter":"qemu"`, `"cloud.instance":"` + instanceID, `"cloud.group":"test-nodes"`,
		} {
			if !strings.Contains(node, want) {
				t.Errorf("the node lacks %s:\n%s", want, node)
			}
		}
		s.expect(t, "systemctl is-system-running --wait || { systemctl --failed; false; }")
		s.expect(t, "hostname; df -BG --output=size /", instanceID, "20G")
	})
	t.Run("sealed", func(t *testing.T) { testSealed(t, disk) })
	t.Run("hardened", s.testHardened)
	t.Run("tasks", s.testTasks)
	if *imageFlag == "gpu" {
		t.Run("gpu", s.testGPU)
	} else {
		t.Run("cgroups", s.testCgroups)
	}
}

func (s *site) write(t *testing.T, name, text string) string {
	t.Helper()
	path := filepath.Join(s.dir, name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// testSealed reads the disk as it was before its first boot. Hosts must not share an identity.
func testSealed(t *testing.T, disk string) {
	dir := t.TempDir()
	output(t, command(t, dir, "qemu-img", "convert", "-O", "raw", disk, "raw"))
	debugfs := func(request string) string {
		return output(t, command(t, dir, "debugfs", "-R", request, "raw?offset=1048576"))
	}
	passwords := debugfs("cat /etc/shadow")
	if !strings.Contains(passwords, "root:*:") || strings.Contains(passwords, "$") {
		t.Errorf("want no passwords:\n%s", passwords)
	}
	if id := debugfs("cat /etc/machine-id"); id != "" {
		t.Errorf("the image has the machine ID %s", id)
	}
	for path, unwanted := range map[string]string{
		"/etc/ssh": "ssh_host_", "/root": ".ssh", "/home/admin": ".ssh", "/var/lib/systemd": "random-seed",
		"/var/tmp": "rxvision", "/etc/docker": "key.json", "/var/lib": "rxvision", "/usr/bin": "cloud-init",
		"/usr/sbin": "policy-rc.d",
	} {
		// Deleted entries have the inode number 0.
		present := regexp.MustCompile(`(?m)^/[1-9].*/` + regexp.QuoteMeta(unwanted))
		if list := debugfs("ls -p " + path); list == "" || present.MatchString(list) {
			t.Errorf("want %s without %s:\n%s", path, unwanted, list)
		}
	}
}

func (s *site) testHardened(t *testing.T) {
	s.expect(t, "sshd -T",
		"permitrootlogin no", "passwordauthentication no", "authorizedkeysfile none", "allowusers admin")
	s.expect(t, `file=/etc/sysctl.d/99-rxvision.conf
		diff <(grep = $file) <(sysctl $(awk '$2 == "=" { print $1 }' $file))`)
	// Only sshd listens on every address. The DHCP client and the agent use the host's own.
	s.expect(t, `diff <(ss -Htuln | awk '$5 ~ /^(0.0.0.0|\*|\[::\]):/ { print $1, $5 }' | sort) - \
		<<<$'tcp 0.0.0.0:22\ntcp [::]:22'`)
	s.expect(t, "systemctl is-active systemd-timesyncd apt-daily.timer apt-daily-upgrade.timer")
	s.expect(t, "timedatectl show-timesync", "SystemNTPServers=169.254.169.123")
	s.expect(t, `apt-config dump APT::Periodic
		apt-config dump --format '%v%n' --no-empty Unattended-Upgrade::Origins-Pattern | sed 's/.*,//' |
			diff - <(echo label=Debian-Security)`, `Unattended-Upgrade "1"`)
	s.expect(t, `for user in rxvision-{server,gateway,autoscaler}; do
		systemd-run --quiet --pipe --slice metadata --uid $user rxvision-metadata instance-id
	done`, strings.Repeat(instanceID, 3))
	s.expect(t, `for user in root rxvision-gateway; do
		systemd-run --quiet --pipe --uid $user curl -s `+metadataAddress+` || echo -n "refused $? "
	done`, "refused 7 refused 7")
	s.expect(t, `systemctl show --value --property Slice rxvision-{server,gateway,autoscaler,agent,renew} | xargs`,
		strings.Repeat("metadata.slice ", 4)+"metadata.slice")
}

// testTasks checks that a task cannot exceed its memory or reach the metadata service.
func (s *site) testTasks(t *testing.T) {
	run := func(name, script, want string) {
		file := s.write(t, name+".hcl", `job "`+name+`" {
			type = "batch"
			group "g" {
				restart { attempts = 0 }
				reschedule { attempts = 0 }
				task "t" {
					driver = "exec"
					config {
						command = "/bin/sh"
						args    = ["-c", "`+script+`"]
					}
					resources { memory = 64 }
				}
			}
		}`)
		output(t, s.rxvision(t, "job", "run", "--detach", file))
		allocs := await(t, `"State":"dead"`, func() *exec.Cmd { return s.api(t, "GET", "/v1/job/"+name+"/allocations") })
		if !strings.Contains(allocs, want) {
			t.Errorf("job %s: want %q in\n%s", name, want, allocs)
		}
	}
	run("fits", "head -c 16M /dev/zero | tail -c 16M >/dev/null", `"ClientStatus":"complete"`)
	run("exceeds", "head -c 128M /dev/zero | tail -c 128M >/dev/null", "exceeding its memory limit")
	// curl exits with 7 if the connection is refused.
	run("reaches-server", "curl -sk https://"+serverAddress+":7646", `"ClientStatus":"complete"`)
	run("reaches-metadata", "curl -s "+metadataAddress, "Exit Code: 7")
}

// testGPU checks what nvidia.sh did with the stand-in packages, and serves a model with ONNX Runtime's CUDA build.
func (s *site) testGPU(t *testing.T) {
	s.expect(t, "dpkg-query --show 'nvidia-*'",
		"nvidia-driver-cuda\t580.1.1-1", "nvidia-container-toolkit-base\t1.19.1-1")
	s.expect(t, "apt-mark showhold", "nvidia-driver-cuda", "nvidia-kernel-open-dkms", "linux-image-cloud-amd64")
	s.expect(t, "cat /var/run/cdi/nvidia.yaml", "nvidia.com/gpu")

	model := inRepo(t, "examples/fashion/fashion.onnx")
	await(t, "", func() *exec.Cmd { return s.rxvision(t, "model", "push", "fashion", model) })
	job := string(read(t, inRepo(t, "jobs/examples/fashion.nomad.hcl")))
	job = strings.NewReplacer(`"2m"`, `"20m"`, `"5m"`, `"30m"`).Replace(job) // deadlines
	output(t, s.rxvision(t, "job", "run", "--detach", s.write(t, "fashion.hcl", job)))
	await(t, `"Healthy":true`, func() *exec.Cmd { return s.api(t, "GET", "/v1/job/fashion/allocations") })
	s.expect(t, "grep -hs libonnxruntime /proc/[0-9]*/maps || true", "/usr/lib/rxvision/lib/cuda/")
}

// testCgroups runs the tests that need all of cgroup v2, or project quotas.
func (s *site) testCgroups(t *testing.T) {
	for program, flags := range map[string]string{
		// This one test needs a host without controllers.
		"proc.test":  "-test.skip '^TestRejectedLimitsLeaveNoCgroup$'",
		"agent.test": "-test.run '^(TestMemoryLimit|TestDiskQuotas)$'",
	} {
		path := "/usr/local/bin/" + program
		s.upload(t, inRepo(t, "out/image/"+program), path, "755")
		out := output(t, s.ssh(t, "cd /; RXVISION_TEST_TIER=integration "+path+" -test.v -test.timeout 0 "+flags))
		if strings.Contains(out, "--- SKIP") || !strings.Contains(out, "--- PASS: TestMemoryLimit ") {
			t.Errorf("%s skipped a test:\n%s", program, out)
		}
		t.Logf("MEASURED %s: %d tests passed", program, strings.Count(out, "\n--- PASS"))
	}
}
