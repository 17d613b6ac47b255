package e2e

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestHosts runs a small lab. The hosts are containers with systemd, and their GPUs are a stand-in for NVML. A power
// cut kills a host's processes, but does not lose the kernel's unwritten pages.
func TestHosts(t *testing.T) {
	rxtest.Require(t, rxtest.Part("hosts"), rxtest.Root)
	t.Run("month", firstMonth)
	t.Run("day", teamsDay)
	t.Run("upgrade", upgradeFromPrevious)
}

// firstMonth follows an administrator who types only commands that the program or the installation guide prints.
func firstMonth(t *testing.T) {
	l := newHostLab(t, currentPackage)
	defer l.explainFailure()

	for _, step := range []struct {
		name string
		do   func()
	}{
		{"install", l.install},
		{"upgrade of the agent", l.upgradeAgent},
		{"reboot", l.reboot},
		{"power cut and busy GPU", l.cutPower},
		{"new address of a node", l.renumberNode},
		{"new address of the server", l.renumberServer},
		{"loss of the server's disk", l.restore},
		{"growth to three servers", l.grow},
		{"change of leader", l.changeLeader},
	} {
		start := time.Now()
		step.do()
		l.awaitProgress()
		l.note("%s: %.0f s; %s", step.name, time.Since(start).Seconds(), l.answers())
	}
	l.finish()
}

// A hostLab has a server and two GPU hosts on one network. All mount the folder /srv/shared.
type hostLab struct {
	t       *testing.T
	dir     string
	deb     string // the package that new hosts install
	team    string // to which the administrator's commands apply, or ""
	server  *labHost
	nodes   [2]*labHost
	printed string // by `server init`
	report  string
	counted int // bytes of the load's log that have been reported
}

// A labHost keeps its disk and its network interface across boots. Its shell is nil while it is off.
type labHost struct {
	*guideShell
	lab        *hostLab
	name, disk string
	machine    *exec.Cmd
}

const (
	labInfer    = "rxvision infer fashion /usr/share/rxvision/boot.png"
	labTraining = "'^[^ ]*python3 train.py'" // for pgrep

	currentPackage  = "/files/rxvision.deb"
	previousPackage = "/files/previous.deb"
)

func newHostLab(t *testing.T, deb string) *hostLab {
	l := &hostLab{t: t, deb: deb, dir: t.TempDir()}
	for _, name := range []string{"lan", "server", "a", "b"} {
		shellIn(t, l.dir, fmt.Sprintf("touch %[1]s.net && unshare --net=%[1]s.net ip link set lo up", name))
		t.Cleanup(func() { _ = exec.Command("umount", filepath.Join(l.dir, name+".net")).Run() })
	}
	shellIn(t, l.dir, "mkdir -m 755 shared && touch shared/load.log")
	l.ip("lan", "link add lan up type bridge")

	l.server = l.addHost("server", 1)
	l.nodes = [2]*labHost{l.addHost("a", 2), l.addHost("b", 3)}
	return l
}

// note adds a line to the story's report in out/hosts.
func (l *hostLab) note(format string, args ...any) {
	l.t.Logf(format, args...)
	l.report += fmt.Sprintf(format+"\n", args...)
	path := rxtest.Path("out/hosts/" + filepath.Base(l.t.Name()) + ".txt")
	rxtest.Must(l.t, os.WriteFile(path, []byte(l.report), 0o644))
}

// ip runs commands of ip(8) in a network namespace.
func (l *hostLab) ip(namespace string, commands ...string) {
	for _, command := range commands {
		shellIn(l.t, l.dir, "nsenter --net="+namespace+".net ip "+command)
	}
}

func (l *hostLab) addHost(name string, number int) *labHost {
	h := &labHost{lab: l, name: name}
	l.ip("lan", fmt.Sprintf("link add to-%[1]s master lan type veth peer name eth0 netns ./%[1]s.net", name))
	h.setAddress(number)
	h.useGPU(300) // a desktop
	h.replaceDisk(number)
	return h
}

func (h *labHost) setAddress(number int) {
	h.lab.ip(h.name, "address flush dev eth0", fmt.Sprintf("address add 10.9.0.%d/24 dev eth0", number),
		"link set eth0 up", "route replace default via 10.9.0.254")
}

// useGPU sets the memory that processes outside rxvision use on the host's GPU.
func (h *labHost) useGPU(mib int) {
	path := filepath.Join(h.lab.dir, "shared", h.name+".gpus")
	text := fmt.Sprintf("driver 580.10\ncuda 13000\ncount 1\n0.uuid GPU-%s\n0.name NVIDIA RTX 3090\n0.mem 24576\n"+
		"0.used %d\n0.pci 00000000:01:00.0\n", h.name, mib)
	rxtest.Must(h.lab.t, os.WriteFile(path+".new", []byte(text), 0o644))
	rxtest.Must(h.lab.t, os.Rename(path+".new", path))
}

// replaceDisk boots a new Debian, and installs the package. Some other system users come first, as on any real host.
func (h *labHost) replaceDisk(otherUsers int) {
	h.disk = h.lab.t.TempDir()
	rxtest.Must(h.lab.t, os.Mkdir(filepath.Join(h.disk, "data"), 0o755))
	h.powerOn()
	h.expect(fmt.Sprintf("for i in $(seq %d); do useradd --system other$i; done", otherUsers))
	h.expect("echo " + h.name + " >/etc/hostname && hostname " + h.name)
	h.expect("apt-get install -y " + h.lab.deb)
	h.expect(`printf '[Service]\nEnvironment=RXVISION_NVML_LIBRARY=/files/nvml.so RX_FAKE_NVML=/srv/shared/%s.gpus\n' ` +
		`$(hostname) | install -D -m 644 /dev/stdin /etc/systemd/system/rxvision-agent.service.d/gpu.conf`)
	h.expect("systemctl daemon-reload")
}

func (h *labHost) powerOn() {
	l := h.lab
	l.ip("lan", "link set to-"+h.name+" up")
	h.guideShell, h.machine = bootSystemd(l.t, rxtest.Path("out/hosts/debian"), h.disk,
		"--network-namespace-path", filepath.Join(l.dir, h.name+".net"),
		"--bind", h.disk+"/data:/var/lib/rxvision", // the agent makes overlays of its own there
		"--bind", l.dir+"/shared:/srv/shared",
		"--bind-ro", rxtest.Path("out/hosts/files")+":/files",
		"--bind-ro", rxtest.Path("test/e2e/testdata/hosts")+":/project")
	h.expect("cd /root")
	if l.team != "" {
		h.expect("export NOMAD_NAMESPACE=" + l.team)
	}
}

// reboot shuts the host down in good order, and leaves it off until powerOn.
func (h *labHost) reboot() {
	h.expect("systemctl start --no-block reboot.target")
	h.awaitOff()
}

func (h *labHost) cutPower() {
	h.lab.ip("lan", "link set to-"+h.name+" down") // its peers get no word
	rxtest.Must(h.t, h.machine.Process.Kill())
	h.awaitOff()
}

func (h *labHost) awaitOff() {
	_ = h.stdin.(io.Closer).Close()
	_ = h.machine.Wait() // a reboot has an exit code of its own
	h.guideShell = nil
}

// output is like expect, and returns what the command has printed.
func (h *labHost) output(command string, want ...string) string {
	h.expect(command, want...)
	return readGuideFile(h.t, h.logs[command])
}

// find returns the first match in a command's output.
func (l *hostLab) find(output, pattern string) string { return result{text: output}.find(l.t, pattern) }

func (l *hostLab) explainFailure() {
	for _, h := range append(l.nodes[:], l.server) {
		if h.guideShell != nil {
			h.explainFailure()
		}
	}
	if l.t.Failed() && l.server.guideShell != nil {
		_, log := l.server.eval("rxvision job status train; rxvision job explain train; rxvision node status")
		l.t.Log(readGuideFile(l.t, log))
	}
}

func (l *hostLab) createRegion() {
	s := l.server
	l.printed = s.output("rxvision server init --backup file:///srv/shared/backup", "The region is up.")
	s.expect("mv " + l.find(l.printed, `/\S+recovery\S+`) + " /srv/shared/")
	l.joinNodes()
}

func (l *hostLab) joinNodes() {
	for _, h := range l.nodes {
		h.expect("echo "+l.find(l.printed, `rxj:\S+`)+" | "+l.find(l.printed, `rxvision agent join .*`), "has joined")
	}
}

// workInTeam adds a team, and makes the later commands on the server's host apply to it.
func (l *hostLab) workInTeam(name string) {
	l.team = name
	l.server.expect("rxvision team add " + name + " --gpus 2")
	l.server.expect("export NOMAD_NAMESPACE=" + name)
}

func (l *hostLab) install() {
	l.createRegion()
	l.workInTeam("vision")

	s := l.server
	s.expect("rxvision model deploy fashion /usr/share/rxvision/fashion.onnx --replicas 2")
	s.expect("rxvision run --dir /project --memory 200 --name calm -- python3 train.py --fast")
	s.expect("rxvision run --dir /project --memory 200 --name train --gpus 1 --detach " +
		"--resume-args '--resume {checkpoint}' -- python3 train.py")
	l.startLoad()
}

// startLoad sends photos from the server's host, until that goes down.
func (l *hostLab) startLoad() {
	l.server.await(labInfer, "Ankle boot")
	l.server.expect(`systemd-run --quiet --property After=rxvision-gateway.service --setenv HOME=/root sh -c '` +
		`while sleep 0.2; do ` + labInfer + ` 2>>/srv/shared/errors.log | grep -q "Ankle boot" ` +
		`&& echo right || echo failed; ` +
		`done >>/srv/shared/load.log'`)
}

// answers describes the load since the last call.
func (l *hostLab) answers() string {
	text := l.newAnswers()
	l.counted += len(text)
	return fmt.Sprintf("%d right answers, %d failed", strings.Count(text, "right"), strings.Count(text, "failed"))
}

func (l *hostLab) newAnswers() string {
	return readGuideFile(l.t, filepath.Join(l.dir, "shared/load.log"))[l.counted:]
}

func (l *hostLab) wantNoFailedAnswer() {
	if strings.Contains(l.newAnswers(), "failed") {
		l.t.Errorf("requests have failed: %s\n%s", l.answers(), readGuideFile(l.t, l.dir+"/shared/errors.log"))
	}
}

// awaitProgress waits until both nodes take work, the model answers, and the training stores a new state.
func (l *hostLab) awaitProgress() {
	s := l.server
	s.await("rxvision node status | grep -c ' ready  ' | grep -x 2")
	s.await(labInfer, "Ankle boot")
	s.await("before=$(rxvision checkpoint list train)")
	s.await(`now=$(rxvision checkpoint list train) && [[ $now != "$before" && $now = *last.pkl* ]]`)
}

// trainer returns the node on which the training runs, and the other one.
func (l *hostLab) trainer() (busy, idle *labHost) {
	if exit, _ := l.nodes[0].eval("pgrep -f " + labTraining); exit == 0 {
		return l.nodes[0], l.nodes[1]
	}
	return l.nodes[1], l.nodes[0]
}

func (l *hostLab) upgradeAgent() {
	h, _ := l.trainer()
	pid := strings.TrimSpace(h.output("pgrep -f " + labTraining))
	h.expect("dpkg -i " + currentPackage)
	l.awaitProgress()
	h.expect("pgrep -f " + labTraining + " | grep -x " + pid)
	l.wantNoFailedAnswer()
}

func (l *hostLab) reboot() {
	h, other := l.trainer()
	h.reboot()
	other.await("pgrep -f " + labTraining)
	h.powerOn()
	l.wantNoFailedAnswer()
}

func (l *hostLab) cutPower() {
	h, other := l.trainer()
	other.useGPU(23000)
	h.cutPower()
	l.server.await("rxvision job explain train | xargs -d '\\n' | tr -s ' '", "in use outside rxvision")
	other.expect("! pgrep -f " + labTraining)
	l.server.await("n=$(wc -l </srv/shared/load.log) && sleep 1 && (($(wc -l </srv/shared/load.log) > n))")
	l.wantNoFailedAnswer() // the request that was on its way has been retried while the host is still off

	other.useGPU(300)
	other.await("pgrep -f " + labTraining)
	h.powerOn()
}

// renumberNode also makes the training and the model depend on the renumbered node.
func (l *hostLab) renumberNode() {
	h, moved := l.trainer()
	moved.reboot()
	moved.setAddress(22)
	moved.powerOn()
	l.awaitProgress()

	h.reboot()
	moved.await("pgrep -f " + labTraining)
	l.server.await(labInfer, "Ankle boot")
	h.powerOn()
}

func (l *hostLab) renumberServer() {
	s := l.server
	s.reboot()
	s.setAddress(11)
	s.powerOn()
	s.await("journalctl --boot -u rxvision-server", "rxvision server init")
	printed := s.output("rxvision server init", "new address")
	for _, h := range l.nodes {
		h.expect(l.find(printed, `rxvision agent join .*`))
	}
	l.startLoad()
}

// replaceServer leaves the server's host with a new disk and the recovery file.
func (l *hostLab) replaceServer() {
	l.server.cutPower()
	l.server.replaceDisk(5)
	l.server.expect("cp /srv/shared/*recovery* .")
}

func (l *hostLab) restore() {
	s := l.server
	s.await("rxvision recovery status")
	l.replaceServer()

	start := time.Now()
	s.expect(l.find(l.printed, `rxvision server restore .*`), "last recovered write")
	s.await(labInfer, "Ankle boot")
	l.note("from `server restore` to the first answer: %.1f s", time.Since(start).Seconds())
	l.startLoad()

	// The next attempt needs the code and the files from the restored server.
	l.awaitProgress()
	h, other := l.trainer()
	h.reboot()
	other.await("pgrep -f " + labTraining)
	h.powerOn()
}

func (l *hostLab) grow() {
	s := l.server
	s.expect(l.find(s.output("! rxvision server token"), `rxvision server init --blobs .*`))
	for _, h := range l.nodes {
		printed := s.output("rxvision server token")
		h.expect("echo " + l.find(printed, `rxj:\S+`) + " | " + l.find(printed, `rxvision server join .*`))
	}
}

func (l *hostLab) changeLeader() {
	l.server.reboot()
	h := l.nodes[0]
	h.expect("touch since")
	h.await("find /srv/shared/backup -type f -newer since | grep .")
	l.server.powerOn()
	l.startLoad()
}

// finishTraining checks that the interrupted training ends with the weights of an undisturbed one, and never started
// over. It returns the log of the attempts.
func (l *hostLab) finishTraining() string {
	h, _ := l.trainer()
	h.expect("pkill -USR1 -f " + labTraining)

	s := l.server
	s.expect("rxvision job wait train", "has succeeded")
	s.expect("rxvision job status train", "because its host shut down")
	s.expect("rxvision job download train -o train && rxvision job download calm -o calm")
	s.expect("cmp train/weights.txt calm/weights.txt")
	s.await("rxvision recovery status")

	attempts := s.output("cat train/attempts.log")
	l.note("the attempts:\n%s", attempts)
	if n := strings.Count(attempts, "started at step 0 "); n != 1 {
		l.t.Errorf("the training started from zero %d times, want once", n)
	}
	return attempts
}

func (l *hostLab) finish() {
	attempts := l.finishTraining()
	reboots := regexp.MustCompile(`stopped at step (\d+)\nstarted at step (\d+)`).FindAllStringSubmatch(attempts, -1)
	if len(reboots) != 3 {
		l.t.Errorf("the training saved at %d reboots, want 3", len(reboots))
	}
	for _, steps := range reboots {
		if steps[1] != steps[2] {
			l.t.Errorf("a reboot at step %s led back to step %s", steps[1], steps[2])
		}
	}
}
