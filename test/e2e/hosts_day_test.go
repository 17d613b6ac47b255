package e2e

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// teamsDay follows two teams through a day in a new region. No host has Nomad, MLflow or Prometheus.
func teamsDay(t *testing.T) {
	d := &labDay{hostLab: newHostLab(t, currentPackage), tokens: map[string]string{}}
	defer d.explainFailure()

	for _, step := range []struct {
		name string
		do   func()
	}{
		{"install", d.install},
		{"MLflow", d.startMLflow},
		{"monitoring", d.startMonitoring},
		{"two teams", d.addTeams},
		{"a training and its preemption", d.train},
		{"ssh", d.enter},
		{"curves", d.compareCurves},
		{"a model and its key", d.deploy},
		{"a run logs to MLflow", d.track},
		{"the other team", d.trespass},
		{"the console", d.browse},
		{"second start of the add-ons", d.startAgain},
		{"loss of the node with Prometheus", d.loseNode},
		{"loss of the server and of MLflow's node", d.restoreMLflow},
	} {
		start := time.Now()
		step.do()
		d.note("%s: %.0f s", step.name, time.Since(start).Seconds())
	}
}

// A labDay is a lab whose administrator and members all type on the server's host.
type labDay struct {
	*hostLab
	tokens map[string]string // by person
}

const (
	dayRun    = "rxvision run --dir /project/day --memory 400 "
	dayTrack  = dayRun + "--with mlflow-skinny==3.18.2 -- python track.py "
	daySystem = " --namespace rxvision-system"
)

// connectToPackages lets the hosts download what this machine can, without any change to this machine's network.
func (d *labDay) connectToPackages() {
	uplink := exec.CommandContext(d.t.Context(), "slirp4netns", "--configure", "--disable-host-loopback",
		"--netns-type=path", filepath.Join(d.dir, "lan.net"), "uplink")
	uplink.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	rxtest.Must(d.t, uplink.Start())
	d.t.Cleanup(func() { _ = uplink.Wait() }) // killed when the test's context ended

	d.ip("lan", "address add 10.9.0.254/24 dev lan")
	d.ip("lan", "route add unreachable 172.25.0.0/16") // probes of the groups' addresses must stay in the lab
	shellIn(d.t, d.dir, `nsenter --net=lan.net sysctl -q net.ipv4.ip_forward=1 && nsenter --net=lan.net nft `+
		`'table ip lab { chain out { type nat hook postrouting priority 100; oifname uplink masquerade; }; }'`)
	shellIn(d.t, d.dir, "tar -chf shared/sources.tar --ignore-failed-read -C / "+
		"etc/ssl/certs/ca-certificates.crt etc/pip.conf 2>/dev/null")
	for _, h := range d.nodes {
		h.expect("tar -xf /srv/shared/sources.tar -C / && rm -f /etc/resolv.conf && " +
			"echo nameserver 10.0.2.3 >/etc/resolv.conf")
	}
}

func (d *labDay) install() {
	for _, h := range append(d.nodes[:], d.server) {
		h.expect("! command -v nomad consul vault mlflow prometheus prometheus-alertmanager")
	}
	d.connectToPackages()
	d.createRegion()
	d.server.expect("source /project/day/functions.sh")
}

func pgrepAddon(addon string) string { return "pgrep -f '^[^ ]*python3 .*run_" + addon + ".py'" }

// nodeOf returns the node on which an add-on runs.
func (d *labDay) nodeOf(addon string) *labHost {
	pgrep := pgrepAddon(addon)
	if exit, _ := d.nodes[0].eval(pgrep); exit == 0 {
		return d.nodes[0]
	}
	d.nodes[1].expect(pgrep)
	return d.nodes[1]
}

func (d *labDay) startMLflow() {
	d.server.expect("api console/session", `"MLflowPort":""`)
	d.server.expect("rxvision mlflow start", "MLflow is up at https://10.9.0.1:7649")
	d.server.expect("call 7649/", "<title>MLflow</title>")
}

func (d *labDay) startMonitoring() {
	s := d.server
	s.expect("systemd-run --quiet python3 /project/day/webhook.py")
	s.expect("api console/session", `"History":false`)
	s.expect("rxvision monitoring start --webhook http://10.9.0.1:8099/old", "are up.")
	s.expect("api console/session", `"History":true`)

	s.expect("systemd-run --quiet --setenv HOME=/root rxvision job forward monitoring 9090" + daySystem)
	for role, count := range map[string]int{"server": 1, "agent": 2, "gateway": 1} {
		s.await(fmt.Sprintf(`holds 'sum(up{job="rxvision-%s"}) == %d'`, role, count))
	}
}

func (d *labDay) startAgain() {
	s := d.server
	const allocs = `api 'allocations?namespace=rxvision-system' | grep -oE '"(ID|Restarts)":[^,]*' | sort`
	before := s.output(allocs)
	s.expect("rxvision mlflow start", "MLflow is up")
	s.expect("echo http://10.9.0.1:8099/new | rxvision monitoring start --webhook -", "are up.")
	s.expect("rxvision monitoring start | grep -v Nobody")
	if after := s.output(allocs); after != before {
		d.t.Errorf("the allocations were\n%s\nand now are\n%s", before, after)
	}

	s.expect("rxvision mlflow stop")
	s.await("! call 7649/")
	s.expect("rxvision mlflow start", "MLflow is up")
	d.wantTracked()

	earlier := strings.TrimSpace(s.output("date +%s"))
	s.expect("rxvision monitoring start --memory 900", "are up.")
	s.await("holds 'up @ " + earlier + "'")
}

func (d *labDay) loseNode() {
	h := d.nodeOf("monitoring")
	h.cutPower()
	d.server.await("cat /srv/shared/alerts.log", "/new firing RxvisionNodeSilent Node "+h.name+" ")
	d.note("the alerts:\n%s", d.server.output("cat /srv/shared/alerts.log"))
	h.powerOn()
	d.server.await("rxvision node status | grep -c ' ready  ' | grep -x 2")
}

// restoreMLflow leaves the backup as the only source of MLflow's data.
func (d *labDay) restoreMLflow() {
	s := d.server
	s.expect("rxvision mlflow start")
	s.await("rxvision recovery status")
	d.nodeOf("mlflow").cutPower()
	d.replaceServer()
	s.expect(d.find(d.printed, `rxvision server restore .*`), "last recovered write")
	s.expect("source /project/day/functions.sh && account ann")
	s.await("call 7649/health")
	d.wantTracked()
}
