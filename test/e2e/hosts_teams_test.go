package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// This file has the teams' steps of teamsDay. Ann is in the team vision, and Bob in speech.

const (
	dayCurves   = "api 'runs/curves/fit?namespace=vision'"
	dayClassify = "call 8080/v1/models/vision-fashion/classify -H 'Content-Type: image/png' " +
		"--data-binary @/usr/share/rxvision/boot.png"
	dayDenied = "Permission denied"
)

func (d *labDay) addTeams() {
	s := d.server
	for person, team := range map[string]string{"ann": "vision", "bob": "speech"} {
		s.expect("rxvision team add " + team + " --gpus 1")
		printed := s.output("rxvision user add " + person + " --team " + team)
		d.tokens[person] = d.find(printed, `\w{8}-[\w-]{27}`)
		s.expect("account " + person)
		s.expect(fmt.Sprintf("echo %s | as %s %s", d.tokens[person], person, d.find(printed, `rxvision login .*`)))
	}
	s.expect("! rxvision team add rxvision-system", "reserved")
}

// train starts a run, and preempts it with the administrator's runs on both GPUs.
func (d *labDay) train() {
	s := d.server
	s.expect("as ann " + dayRun + "--name fit --gpus 1 --detach --with tensorboardX==2.6.5 -- python fit.py")
	s.await("as ann "+dayCurves, ",99]")
	s.await("as ann rxvision checkpoint list fit", "step-60.pkl")

	s.expect(dayRun + "--name urgent --gpus 1 --priority 80 --detach -- sleep 3600")
	s.expect(dayRun + "--gpus 1 --priority 80 -- true")
	s.expect("rxvision job stop urgent")
	s.await("as ann "+dayCurves+" | tee /srv/shared/live.json", ",199]")
	s.expect("as ann rxvision job status fit | grep -i preempt")
}

func (d *labDay) enter() {
	s := d.server
	s.expect("as ann rxvision job ssh-setup")
	s.expect(`as ann ssh fit.rx 'python -c "import tensorboardX" && ls fit.py && echo $CUDA_VISIBLE_DEVICES'`,
		"fit.py", "GPU-")
	s.expect("as ann ssh fit.rx 'test $(id -u) != 0 && ! test -e /srv/shared'")
	s.expect("as ann scp /usr/share/rxvision/fashion.onnx fit.rx:model.onnx")

	s.expect("as bob rxvision job ssh-setup")
	s.expect("! as bob ssh fit.rx true")
	s.expect("! as bob env NOMAD_NAMESPACE=vision ssh fit.rx true")
	s.expect("! as bob rxvision job shell fit --namespace vision -- true", dayDenied)

	s.eval("as ann ssh fit.rx touch done") // the run may end before the session
	s.expect("as ann rxvision job wait fit", "has succeeded")
	s.expect("as ann rxvision job shell fit -- ls", "model.onnx")
}

func (d *labDay) compareCurves() {
	s := d.server
	s.expect("as ann api 'job/fit/items?namespace=vision&metrics=true' | grep -v Warning", `"loss"`)
	s.expect("as ann rxvision job download fit -o fit")
	s.await("as ann "+dayCurves+" | tee /srv/shared/stored.json", `"Loading":false,"Ended":true`)
	for _, kind := range []string{"live", "stored"} {
		d.note("%s curve: %s", kind, shellIn(d.t, d.dir, fmt.Sprintf("%q -B %q shared/ann/fit shared/%s.json",
			rxtest.Path("out/tools/tensorboard/bin/python"), rxtest.Path("test/e2e/testdata/hosts/day/compare.py"), kind)))
	}
}

func (d *labDay) deploy() {
	s := d.server
	s.expect("as ann rxvision model deploy vision-fashion fit/model.onnx")
	s.expect("key=$(as ann rxvision key create shop --model vision-fashion --expires 1d --rate 10/s)")
	s.await("KEY=$key "+dayClassify, "Ankle boot")
	s.expect("! KEY=$key api 'jobs?namespace=vision'", dayDenied)
	s.expect("! as bob rxvision key revoke shop")
	s.expect("KEY=$key "+dayClassify, "Ankle boot")
	s.await("as ann rxvision cost --by key", "shop")

	s.expect("as ann rxvision key revoke shop")
	s.await("(KEY=$key " + dayClassify + " || true) 2>&1 | grep -E 'error: 40[13]'")
}

func (d *labDay) track() {
	d.server.expect("as ann " + dayTrack + "write")
	d.wantTracked()
}

func (d *labDay) wantTracked() {
	d.server.expect("as ann "+dayTrack+"read", "runs: 1", "{'accuracy': 0.875} 8000000")
}

// trespass lets Bob try all that Ann has done, and what only the administrator may do.
func (d *labDay) trespass() {
	s := d.server
	for _, command := range []string{
		"rxvision job status fit --namespace vision",
		"rxvision job logs fit --namespace vision",
		"rxvision job download fit --namespace vision",
		"rxvision job stop fit --namespace vision",
		dayRun + "--namespace vision -- true",
		dayCurves,
		"api 'runs/file/fit?namespace=vision&path=model.onnx'",
		"rxvision model deploy vision-fashion /usr/share/rxvision/fashion.onnx",
		"rxvision key create stolen --model vision-fashion",
		"rxvision user add bob --team vision",
		"call '7649/api/2.0/mlflow/experiments/get-by-name?experiment_name=day' -H 'X-Mlflow-Workspace: vision'",
		"rxvision mlflow start",
		"rxvision mlflow stop",
		"rxvision monitoring start --webhook http://10.9.0.1:8099/bob",
		"rxvision job forward monitoring 19090:9090" + daySystem,
		"rxvision checkpoint get mlflow" + daySystem,
		"api 'var/nomad/jobs/monitoring?namespace=rxvision-system'",
		"api operator/metrics",
		"api operator/metrics/targets",
	} {
		if exit, log := s.eval("as bob " + command); exit == 0 || !strings.Contains(readGuideFile(d.t, log), dayDenied) {
			d.t.Errorf("Bob's %s: exit code %d, want a refusal:\n%s", command, exit, readGuideFile(d.t, log))
		}
	}
	s.expect("! as bob "+dayClassify, "403")

	for _, list := range []string{"jobs", "runs", "history", "models", "keys", "costs", "console/overview"} {
		s.expect("seen=$(as bob api '" + list + `?namespace=*') && ! grep -wE 'vision|fit|ann|shop' <<<"$seen"`)
	}
	s.expect("as bob "+dayTrack+"read", "runs: 0")

	// Two ranks with a GPU each are on both nodes. The runs have the names of the add-ons, which must not matter.
	addresses := "127.0.0.1 10.9.0.2 10.9.0.3"
	for _, addon := range []string{"mlflow", "monitoring"} {
		own := d.nodeOf(addon).output("nsenter --net --target $(" + pgrepAddon(addon) + ") hostname -I")
		addresses += " " + strings.TrimSpace(own)
	}
	s.expect("rxvision team add speech --gpus 2")
	s.expect("as bob " + dayRun + "--name mlflow --nodes 2 --gpus 1 -- python3 probe.py " + addresses)
	onHost := "as bob " + dayRun + "--name monitoring --host-network --nodes 2 --gpus 1 -- python3 probe.py " + addresses
	s.expect(d.find(s.output("! "+onHost), `rxvision team add [\w -]+`))
	s.expect(onHost)
	s.expect("rxvision team add speech --host-network=false")
}

// browse leaves pictures of the pages in out/hosts.
func (d *labDay) browse() {
	s := d.server
	const hasTraffic = ` api 'console/traffic?period=1h' | grep -E '"Requests":\[[^]]*[1-9]'`
	s.await("as ann " + dayClassify + " && as ann" + hasTraffic)
	s.expect("! as bob" + hasTraffic)
	s.await(`holds 'nv_inference_request_success{model="vision-fashion"} > 0'`)

	browser := exec.CommandContext(d.t.Context(), "nsenter", "--net="+filepath.Join(d.dir, "lan.net"),
		"node_modules/.bin/playwright", "test", "--config", "browser", "hosts.spec")
	browser.Dir = rxtest.Path("server/console")
	browser.Env = append(os.Environ(), "TOKEN_ann="+d.tokens["ann"], "TOKEN_bob="+d.tokens["bob"])
	if out, err := browser.CombinedOutput(); err != nil {
		d.t.Errorf("Chromium: %v\n%s", err, out)
	}
}
