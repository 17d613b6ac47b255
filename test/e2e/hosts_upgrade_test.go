package e2e

import (
	"strings"
	"testing"
)

// upgradeFromPrevious upgrades a busy region of the previous release, one host at a time.
func upgradeFromPrevious(t *testing.T) {
	l := newHostLab(t, previousPackage)
	defer l.explainFailure()

	l.fillOldRegion()
	l.upgradeHosts()
	l.closeOldTeam()
	l.useOldRecords()
	l.restoreUpgraded()
}

// fillOldRegion creates a team, a login, a secret, a deployment, a finished run and a running one.
func (l *hostLab) fillOldRegion() {
	s := l.server
	l.printed = s.output("rxvision server init", "The region is up.")
	l.joinNodes()
	s.expect("cp /usr/bin/rxvision /usr/local/bin/old-rxvision")

	s.expect("source /project/day/functions.sh && account ann")
	l.workInTeam("vision")
	added := s.output("rxvision user add ann --team vision")
	s.expect("echo " + l.find(added, `\w{8}-[\w-]{27}`) + " | as ann " + l.find(added, `rxvision login .*`))
	s.expect(`api var/hub -X PUT -d '{"Items": {"token": "kept-secret"}}'`)

	s.expect("rxvision model deploy fashion /usr/share/rxvision/fashion.onnx --replicas 2")
	s.expect("rxvision run --dir /project --memory 200 --name calm -- python3 train.py --fast")
	s.expect("rxvision run --dir /project --memory 200 --name train --gpus 1 --detach -- " +
		`sh -c 'exec python3 train.py $(test -e last.pkl && echo --resume last.pkl)'`)
	l.awaitProgress()
}

// upgradeHosts checks that the tasks stay the same processes, and that an agent's upgrade loses no request.
func (l *hostLab) upgradeHosts() {
	const tasks = `{ pgrep -f ` + labTraining + `; ss -Hltnp 'sport >= 20000' | grep -oP 'pid=\K\d+'; } | sort -u`
	for _, h := range l.nodes {
		h.expect(tasks + " >tasks.before")
	}

	s := l.server
	s.expect("apt-get install -y " + currentPackage)
	l.awaitProgress()
	l.startLoad()
	s.expect("rxvision run --dir /project --memory 200 -- echo on an old agent", "on an old agent")

	version := strings.TrimSpace(s.output("rxvision version"))
	for _, h := range l.nodes {
		h.expect("apt-get install -y " + currentPackage)
		h.await("/proc/$(systemctl show -P MainPID rxvision-agent)/exe version", version)
		l.awaitProgress()
	}
	for _, h := range l.nodes {
		h.expect(tasks + " | diff tasks.before -")
	}
	l.wantNoFailedAnswer()
	l.note("upgrade: %s", l.answers())
}

// closeOldTeam follows the console's advice. The later steps replace the team's replicas and its training.
func (l *hostLab) closeOldTeam() {
	s := l.server
	advice := l.find(s.output("api console/overview"), `rxvision team add [\w -]+`)
	s.expect(advice, "Its network is private.", `job "train" stays on the node's network`)
	s.expect(l.find(s.output("api console/overview"), `rxvision queue [\w -]+`), "follows the fair-share policy")
	s.expect("seen=$(api console/overview) && [[ $seen != *'team add'* && $seen != *'rxvision queue'* ]]")
	s.expect("as ann rxvision job shell calm -- hostname -I", "172.25.")
}

// useOldRecords applies the new commands to what the old version has stored and started.
func (l *hostLab) useOldRecords() {
	s := l.server
	s.expect("api var/hub", "kept-secret")
	s.expect("as ann rxvision job runs", "calm")
	s.expect("as ann rxvision job logs calm", "started at step 0")
	s.expect("as ann rxvision job shell train -- ls", "last.pkl")
	s.expect("as ann old-rxvision run --dir /project --memory 200 -- echo from an old CLI", "from an old CLI")
	s.expect("rxvision run --dir /project --memory 200 --resume calm -- ls", "weights.txt")

	s.expect("{ seq 9; echo 'Ankle boot, again'; } >labels.txt")
	s.expect("rxvision model deploy fashion /usr/share/rxvision/fashion.onnx --labels labels.txt", "serves version 2")
	s.expect(labInfer, "again")
	s.expect("rxvision model rollback fashion production", "version 1")
	s.await(labInfer + " | grep -v again")
	l.wantNoFailedAnswer()
	l.note("rollout and rollback: %s", l.answers())
}

// restoreUpgraded turns the backup on, loses the server, and lets the old training finish on the other node.
func (l *hostLab) restoreUpgraded() {
	s := l.server
	l.printed = s.output("rxvision server init --backup file:///srv/shared/backup")
	s.expect("mv " + l.find(l.printed, `/\S+recovery\S+`) + " /srv/shared/")
	l.deb = currentPackage
	l.restore()
	l.awaitProgress()
	s.expect("rxvision job shell train -- hostname -I", "172.25.")
	l.finishTraining()
}
