package e2e

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/rxvision/rxvision/internal/rxtest"
)

var referenceDuration = flag.Duration("reference.duration", time.Hour, "time under load at the recovered site")

// TestReferenceArchitecture runs `make platform` under continuous load through the CDN. Failed requests and wrong
// answers fail it. Times and sizes go to out/bench/reference.json, and the summary marks those that miss their targets.
func TestReferenceArchitecture(t *testing.T) {
	rxtest.Require(t, rxtest.Part("reference"))
	a := &architecture{t: t, outside: launchPlatform(t, "--reference"), figures: map[string]float64{}}
	t.Cleanup(func() { writeFigures(t, "reference", a.figures) })
	a.outside.dir = a.outside.shell("printenv PLATFORM")
	a.outside.token = a.outside.shell("printenv NOMAD_TOKEN")
	a.outside.trust("public-ca.pem", "east/region/ca.pem")
	a.enter("east", "198.18.0.11")
	a.checkIdleReplicas()
	start := time.Now()
	a.phaseStart = start
	a.startLoad()

	a.withoutFailures("a spot notice moves the training", a.moveTraining)
	a.withoutFailures("its result is evaluated and promoted from MLflow", func() { a.promote(2) })
	a.withoutFailures("the load scales the model", a.scale)
	a.withoutFailures("access is limited", a.checkAccess)
	a.withoutFailures("the CDN caches models", a.checkCDN)
	a.withoutFailures("the site is monitored", a.checkMonitoring)
	a.killEachProcess()
	a.withoutFailures("a standby is installed", a.addStandby)
	a.withoutFailures("a batch job starts", a.startBatch)
	lostTraining := a.loseSite()
	a.withoutFailures("the new site is completed", func() { a.completeSite(lostTraining) })
	a.withoutFailures("the batch job ends", a.finishBatch)
	a.withoutFailures("the history is read", a.checkHistory)
	a.withoutFailures("an untrained version is refused", a.refuseUntrained)
	a.withoutFailures("the load goes on", a.soak)

	succeeded, failed := a.load.since(start)
	t.Logf("MEASURED %d answers equal PyTorch's", len(succeeded))
	if i := slices.IndexFunc(failed, func(r shopRequest) bool { return errors.Is(r.err, errWrongAnswer) }); i >= 0 {
		t.Error(failed[i].err)
	}
	if !slices.ContainsFunc(succeeded, func(r shopRequest) bool { return r.cached }) {
		t.Error("no answer came from the response cache")
	}
}

// architecture is a running examples/reference.
type architecture struct {
	t        *testing.T
	outside  *platformJobs // as its clients see it
	site     *platformJobs // on the host of the active site
	first    int           // that site's first process
	deployer string        // token with the role model-deployer
	load     shopLoad
	writes   shopJournal // to the region's state, through the CDN of east
	figures  map[string]float64

	phaseStart time.Time
}

func (a *architecture) enter(name, address string) {
	a.first = a.number(a.outside.shell(`pgrep -of "^bash tools/platform/site.sh $PLATFORM ` + name + `"`))
	netns, err := os.Open(fmt.Sprintf("/proc/%d/ns/net", a.first))
	rxtest.Must(a.t, err)
	dir := filepath.Join(a.outside.dir, name)
	site := &platformJobs{
		t: a.t, exited: a.outside.exited, dir: dir, envFile: dir + "/cluster.env", netns: netns, host: address,
		token: a.outside.token,
	}
	site.consul = site.shell("printenv CONSUL_HTTP_TOKEN")
	site.trust("region/ca.pem")
	a.t.Cleanup(func() {
		if a.t.Failed() {
			site.printLogs()
		}
		netns.Close()
	})
	a.site = site
}

func (a *architecture) number(text string) int {
	a.t.Helper()
	n, err := strconv.Atoi(text)
	rxtest.Must(a.t, err)
	return n
}

// try runs a script in examples/reference, as a user of the active site.
func (a *architecture) try(script string) (string, error) {
	return a.outside.try("cd ../../examples/reference; NOMAD_CACERT=" + a.site.dir + "/region/ca.pem " +
		"NOMAD_ADDR=https://" + a.site.host + ":7646 CDN=https://" + a.site.host + "\n" + script)
}

func (a *architecture) run(script string) string {
	a.t.Helper()
	out, err := a.try(script)
	rxtest.Must(a.t, err)
	return out
}

// awaitOutput repeats a script until its output matches expr, and returns the last group of the match.
func (a *architecture) awaitOutput(script, expr string) string {
	a.t.Helper()
	var match []string
	a.outside.await(script+" to print "+expr, func() error {
		out, err := a.try(script)
		if match = regexp.MustCompile(expr).FindStringSubmatch(out); match == nil {
			time.Sleep(2 * time.Second) // the programs take long to start
			return errors.Join(err, errors.New(out))
		}
		return nil
	})
	return match[len(match)-1]
}

func (a *architecture) measure(name string, value, target float64) {
	a.figures[name] = value
	verdict := "meets"
	if value > target {
		verdict = "MISSES"
	}
	a.t.Logf("MEASURED %s: %.2f, which %s the target of %g", name, value, verdict, target)
}

func (a *architecture) startLoad() {
	a.deployer = a.run("nomad acl token create -role-name model-deployer -t '{{.SecretID}}'")
	a.load.token = a.run("nomad acl token create -policy shop -t '{{.SecretID}}'")
	a.load.client = a.outside.client
	a.load.cdn.Store(&a.site.host)
	a.load.perTick.Store(1)
	a.load.versions.Store(&[][]torchAnswer{a.torchAnswers(1)})

	l := &platformLoad{done: make(chan struct{})}
	a.t.Cleanup(l.running.Wait)
	sent := 0
	l.every(a.t, 100*time.Millisecond, func() {
		for range a.load.perTick.Load() {
			sent++
			n := sent
			l.running.Go(func() { a.load.record(n, a.load.infer) })
		}
	})
	a.count(&a.writes, "slow")
}

// count writes ascending numbers to a variable, one a second, through the CDN of the site that is active now.
func (a *architecture) count(journal *shopJournal, name string) {
	url := "https://" + a.site.host + "/v1/var/" + name + "?namespace=vision"
	a.keepWriting(journal, time.Second, func(r *shopRequest) error {
		_, err := a.outside.call(http.MethodPut, url, fmt.Appendf(nil, `{"Items":{"n":"%d"}}`, r.n))
		return err
	})
}

// keepWriting calls write with ascending numbers until the test ends.
func (a *architecture) keepWriting(journal *shopJournal, interval time.Duration, write func(*shopRequest) error) {
	l := &platformLoad{done: make(chan struct{})}
	a.t.Cleanup(l.running.Wait)
	n := 0
	l.every(a.t, interval, func() {
		n++
		journal.record(n, write)
	})
}

// mlflow returns a command that calls a route of MLflow.
func (a *architecture) mlflow(route string) string {
	return fmt.Sprintf(`curl -sS --fail-with-body --cacert "$NOMAD_CACERT" -H "Authorization: Bearer $NOMAD_TOKEN" `+
		`-H X-MLflow-Workspace:vision "https://%s:7649/%s" `, a.site.host, route)
}

// torchAnswers waits until MLflow has a version, and returns the answers in its run.
func (a *architecture) torchAnswers(version int) (answers []torchAnswer) {
	route := fmt.Sprint("api/2.0/mlflow/model-versions/get?name=products&version=", version)
	run := a.awaitOutput(a.mlflow(route), `"run_id": *"(\w+)"`)
	rxtest.Must(a.t, json.Unmarshal([]byte(a.run(a.mlflow("get-artifact?path=answers.json&run_uuid="+run))), &answers))
	return answers
}

// endPhase counts the requests that have ended since the previous phase did, so each request is in one phase.
func (a *architecture) endPhase(what string) (succeeded, failed []shopRequest) {
	start := a.phaseStart
	a.phaseStart = time.Now()
	succeeded, failed = a.load.since(start)
	isLater := func(r shopRequest) bool { return !r.ended.Before(a.phaseStart) }
	succeeded, failed = slices.DeleteFunc(succeeded, isLater), slices.DeleteFunc(failed, isLater)

	a.figures["failed requests while "+what] = float64(len(failed))
	a.t.Logf("MEASURED while %s: %d answers and %d failed requests in %s",
		what, len(succeeded), len(failed), a.phaseStart.Sub(start).Round(time.Second))
	return succeeded, failed
}

func (a *architecture) withoutFailures(what string, step func()) {
	step()
	a.awaitAnswers()
	a.endPhaseWithoutFailures(what)
}

func (a *architecture) endPhaseWithoutFailures(what string) {
	if _, failed := a.endPhase(what); len(failed) > 0 {
		a.t.Errorf("while %s, %d requests failed, first at %s: %v", what, len(failed), failed[0].ended, failed[0].err)
	}
}

// awaitAnswers waits for 30 answers in a row, and returns them.
func (a *architecture) awaitAnswers() (succeeded []shopRequest) {
	start := time.Now()
	a.outside.await("answers", func() error {
		var failed []shopRequest
		if succeeded, failed = a.load.since(start); len(failed) > 0 {
			start = time.Now()
			return failed[0].err
		} else if len(succeeded) < 30 {
			return fmt.Errorf("got %d", len(succeeded))
		}
		return nil
	})
	return succeeded
}

// awaitTraining waits until an allocation of a job has followed the previous one, and returns it with its first step.
func (a *architecture) awaitTraining(job, previous string) (alloc string, step int) {
	alloc = a.awaitOutput("nomad job allocs -json "+job+" | jq -r 'max_by(.CreateIndex).ID' | grep -v "+previous, ".+")
	return alloc, a.number(a.awaitOutput("nomad alloc logs "+alloc, `starting at step (\d+)`))
}

// train continues an earlier run in a new job, and returns its allocation once that has saved a checkpoint.
func (a *architecture) train(job, earlier string, steps int) string {
	a.run(fmt.Sprintf("./train.sh %s %d --resume %s --detach", job, steps, earlier))
	alloc, step := a.awaitTraining(job, "null")
	if step == 0 {
		a.t.Errorf("%s did not continue %s", job, earlier)
	}
	a.awaitOutput("nomad alloc logs "+alloc, "saved step")
	return alloc
}

func (a *architecture) nodeOf(alloc string) string {
	return a.run("nomad alloc status -t '{{.NodeName}}' " + alloc)
}

func (a *architecture) moveTraining() {
	first := a.train("train-2", "train-1", 400)
	a.run("touch " + a.site.dir + "/" + strings.TrimPrefix(a.nodeOf(first), "east-") + ".notice")

	second, resumed := a.awaitTraining("train-2", first)
	saved := a.number(a.awaitOutput("nomad alloc logs "+first, `(?s).*saved step (\d+)`))
	if resumed != saved || saved == 400 {
		a.t.Errorf("the training stopped at step %d and resumed at %d, want one step before its end", saved, resumed)
	}
	report := a.run(fmt.Sprintf("nomad alloc status %s; nomad alloc logs %[1]s; nomad alloc logs -stderr %[1]s", first))
	result{text: report}.has(a.t, "Exit Code: 143") // it was not killed
	if to := a.nodeOf(second); to == a.nodeOf(first) || !strings.Contains(to, "spot") {
		a.t.Errorf("the training moved to %s, want the other spot node", to)
	}
}

// moveAlias moves the alias in MLflow, as a model-deployer.
func (a *architecture) moveAlias(version int) {
	a.run("NOMAD_TOKEN=" + a.deployer + "; " + a.mlflow("api/2.0/mlflow/registered-models/alias") +
		fmt.Sprintf(`--json '{"name": "products", "alias": "champion", "version": "%d"}'`, version))
}

// promote moves the alias, and waits until only that version answers. Its evaluation must agree with PyTorch's.
func (a *architecture) promote(version int) {
	versions := append(slices.Clone(*a.load.versions.Load()), a.torchAnswers(version))
	a.load.versions.Store(&versions)
	a.moveAlias(version)

	a.outside.await("the new version's answers", func() error {
		if slices.ContainsFunc(a.awaitAnswers(), func(r shopRequest) bool { return r.version != version }) {
			return errors.New("an older version answers")
		}
		return nil
	})
	a.awaitOutput("NOMAD_TOKEN="+a.deployer+" nomad job deployments -latest products", "Status += successful")

	accuracy := a.awaitOutput(fmt.Sprint("rxvision job logs train-", version), `accuracy of ([\d.]+)`)
	result{text: a.run("rxvision model show products")}.matches(a.t, fmt.Sprintf(`(?m)^%d .*%s`, version, accuracy))
}

// refuseUntrained tries to promote a version whose last layer is random. Its answers would count as wrong.
func (a *architecture) refuseUntrained() {
	result{text: a.run("./train.sh train-4 0")}.has(a.t, "registered version 4")
	a.moveAlias(4)
	a.awaitOutput("rxvision model link products 2>&1 || true", `but version 4 has 0[.\d]* \(40 inputs, 0 failed\)`)
	a.awaitOutput("rxvision model link products 2>&1 || true", "champion +3 +3")
}

// The input of the batch job has batchCopies of the 300 sample photos, of which the sample model gets 280 right.
const batchCopies = 30

// startBatch starts a batch job, and suspends its worker once that has written rows. The site is then lost in the
// middle of the job, however fast the machine is.
func (a *architecture) startBatch() {
	a.run(fmt.Sprintf(`for i in {1..%d}; do install -D -t ~/catalog/$i ../fashion/images/*.png; done
		rxvision model push catalog ../fashion/fashion.onnx
		rxvision batch catalog ~/catalog ~/rows --name catalog --spot --node-pool spot --output-format jsonl --print >~/job
		nomad job run -detach ~/job`, batchCopies))
	alloc := a.awaitOutput("nomad job allocs -json catalog | jq -r '.[].ID'", ".+")
	a.outside.await("the first rows", func() error {
		const find = `find %s/spot-?/ -name input -prune -o -path '*%s*' -name 'part-*.jsonl' -print | grep -q .`
		_, err := a.try(fmt.Sprintf(find, a.site.dir, alloc))
		return err
	})
	workers := a.processes(`^\S*rxvision worker -model catalog`)
	if len(workers) == 0 {
		a.t.Fatal("the batch job has ended too early")
	}
	for pid := range workers {
		rxtest.Must(a.t, syscall.Kill(pid, syscall.SIGSTOP))
	}
	result{text: a.nodeOf(alloc)}.has(a.t, "east-spot")
	// An earlier attempt can get files but no rows, and a download refuses a folder that is not empty.
	a.awaitOutput("rm -rf ~/stored; rxvision job download catalog -o ~/stored && find ~/stored -name 'part-*'", "part-")
}

// finishBatch checks that the new site has kept the stored rows, and that each photo has exactly one.
func (a *architecture) finishBatch() {
	result{text: a.run("rxvision job wait catalog")}.matches(a.t, `[1-9]\d* computed, [1-9]\d* kept.*, 0 failed`)
	got := a.run(`rxvision job download catalog -o ~/result &>/dev/null
		find ~/result -name 'part-*.jsonl' -not -path '*/_rxvision/*' -exec cat {} + | jq -sc '[length,
			(map(.key) | unique | length), (map(select(.key[-5:-4] == (.index | tostring))) | length)]'`)
	if want := fmt.Sprintf("[%d,%[1]d,%d]", 300*batchCopies, 280*batchCopies); got != want {
		a.t.Errorf("the rows, their keys and the right ones are %s, want %s", got, want)
	}
}

// checkHistory reads the first training, which loseSite has purged, and whose node is lost.
func (a *architecture) checkHistory() {
	result{text: a.run("nomad job status train-1 2>&1 || true")}.has(a.t, "No job")
	result{text: a.run("rxvision job status train-1")}.has(a.t, "succeeded")
	result{text: a.run("rxvision job logs train-1")}.has(a.t, "registered version 1")
}

// checkIdleReplicas checks that the CPU time for loading the model has not counted as demand.
func (a *architecture) checkIdleReplicas() {
	a.awaitOutput("nomad job deployments -latest products", "Status += successful")
	time.Sleep(6 * time.Second) // three rounds of the autoscaler, which waits for the deployment
	if events := a.run("nomad job scaling-events -verbose products"); strings.Contains(events, "per allocation") {
		a.t.Errorf("loading the model has changed the count:\n%s", events)
	}
}

func (a *architecture) scale() {
	const replicas = `nomad operator api '/v1/job/products/scale?namespace=vision' | jq .TaskGroups.serve.Running`
	a.awaitOutput(replicas, `^2$`)
	start := time.Now()
	a.outside.await("more replicas", func() error {
		a.load.perTick.Store(3 + int64(time.Since(start)/(20*time.Second))) // a faster machine needs more
		time.Sleep(2 * time.Second)
		_, err := a.try(replicas + " | grep -vx 2")
		return err
	})
	a.load.perTick.Store(1)
	a.awaitOutput(replicas, `^2$`)
	a.t.Log(a.run("nomad job scaling-events -verbose products"))
}

func (a *architecture) checkAccess() {
	deployer := "export NOMAD_TOKEN=" + a.deployer + "; "
	for script, want := range map[string]string{
		deployer + "rxvision model promote products candidate 1; rxvision model show products": "candidate",
		deployer + "nomad job status":                        "products +service",
		deployer + "./train.sh other 1":                      "denied",
		deployer + "nomad job stop products":                 "403",
		deployer + "nomad var put other a=b":                 "403",
		deployer + "nomad node status":                       "403",
		deployer + "nomad acl token create -type management": "403",

		deployer + "rxvision model require products champion --remove": "denied",

		// The refusal must get through the load balancer, although the body is still being sent.
		deployer + "for i in {1..8}; do rxvision model push other ../fashion/*.onnx; done": `^(.*denied.*\n?){8}$`,

		`curl -s --cacert $CDN_CA -w '%{http_code}' -d x $CDN:9443/v1/models/products/classify`: "403$",

		"nomad quota status vision":                              `/ 50000 .*/ 40960 .*/ 81920`,
		`sed 's/"bridge"/"host"/' serve.nomad.hcl | nomad run -`: "closed",
	} {
		result{text: a.run(script + " 2>&1 || true")}.matches(a.t, want)
	}

	// Of all ports that listen, only the public ones are reachable, and they speak TLS.
	var open []string
	for port := range strings.FieldsSeq(a.site.shell(`ss -Hltn | awk '{sub(/.*:/, "", $4); print $4}' | sort -nu`)) {
		ctx, cancel := context.WithTimeout(a.t.Context(), 500*time.Millisecond)
		if conn, err := a.outside.dial(ctx, "tcp", a.site.host+":"+port); err == nil {
			open = append(open, port)
			rxtest.Must(a.t, tls.Client(conn, &tls.Config{RootCAs: a.outside.roots, ServerName: a.site.host}).Handshake())
			conn.Close()
		}
		cancel()
	}
	if want := []string{"443", "7646", "7649", "8443", "9443"}; !slices.Equal(open, want) {
		a.t.Errorf("the ports %v are open, want %v", open, want)
	}
}

func (a *architecture) checkCDN() {
	const get = `curl -sS --cacert $CDN_CA -D - -o ~/file `
	const sign = `url=$(rxvision model url products --cdn $CDN | grep -o 'https://\S*' | head -n 1); `
	a.run(sign + get + `"$url"`)
	result{text: a.run(sign + get + `"$url"; [[ $url = *$(sha256sum <~/file | cut -c -64)* ]]`)}.has(a.t, "cdn; hit")
	result{text: a.run(sign + get + `"${url%????}"`)}.has(a.t, "HTTP/2 403")
	result{text: a.run(get + `$CDN/ui/`)}.has(a.t, "HTTP/2 200", "content-security-policy")
	session := a.run(get + `-H "X-Nomad-Token: $NOMAD_TOKEN" $CDN/v1/console/session; cat ~/file`)
	result{text: session}.has(a.t, `"MLflowPort":"7649"`)
}

func (a *architecture) checkMonitoring() {
	a.site.checkScrapes()
	a.site.checkShippedLogs()
	a.awaitOutput(`rxvision logs 'job=products "worker is ready"'`, "INFO +.*products/")
	password := a.site.shell("vault kv get -field=password rxvision-kv/prometheus")
	for route, want := range map[string]string{"status/config": "scrape_interval: 15s", "rules": "RxvisionNoLeader"} {
		body, err := a.site.call(http.MethodGet, "https://rxvision:"+password+"@"+a.site.host+":7652/api/v1/"+route, nil)
		rxtest.Must(a.t, err)
		result{text: string(body)}.has(a.t, want)
	}
}

// processes returns the command lines of the active site's processes that match a pattern, by ID.
func (a *architecture) processes(pattern string) map[int]string {
	re := regexp.MustCompile(pattern)
	found := map[int]string{}
	for _, pid := range processTree(a.first) {
		text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // empty if the process has exited
		if line := strings.ReplaceAll(string(text), "\x00", " "); re.MatchString(line) {
			found[pid] = line
		}
	}
	return found
}

// soak reports the memory, in KiB, and the open files of our processes at the start and at the end of the duration.
// It measures their growth from a sixth of the duration on, when the caches are warm.
func (a *architecture) soak() {
	start := time.Now()
	a.count(&shopJournal{}, "soak")
	type gauge struct {
		pid  int
		name string
	}
	sample := func(after time.Duration) map[gauge]float64 {
		time.Sleep(time.Until(start.Add(after)))
		a.t.Log("sampling the processes after", time.Since(start).Round(time.Second))
		const samples = 30 // they even out garbage collections and health checks
		means := map[gauge]float64{}
		for range samples {
			for pid, line := range a.processes(`^(\S*/)?rxvision [a-z_]`) {
				role := strings.TrimPrefix(strings.Fields(line)[1], "__rx-")
				files, _ := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid)) // empty if the process has exited
				means[gauge{pid, "open files of " + role}] += float64(len(files)) / samples
				means[gauge{pid, "resident memory of " + role}] += float64(processStatus(pid, "VmRSS")) / samples
				means[gauge{pid, "anonymous memory of " + role}] += float64(processStatus(pid, "RssAnon")) / samples
			}
			time.Sleep(*referenceDuration / 60 / samples)
		}
		return means
	}

	first := sample(0)
	warm := sample(*referenceDuration / 6)
	worst := map[string]float64{}
	late := sample(*referenceDuration)
	byName := func(a, b gauge) int { return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(a.pid, b.pid)) }
	for _, g := range slices.SortedFunc(maps.Keys(late), byName) {
		if warm[g] > 0 {
			a.t.Logf("MEASURED %s, process %d: %.0f at the start, %.0f when warm, %.0f at the end",
				g.name, g.pid, first[g], warm[g], late[g])
			worst[g.name] = max(worst[g.name], late[g]/warm[g])
		}
	}
	for _, role := range []string{"server", "gateway", "agent", "worker"} {
		if worst["open files of "+role] == 0 {
			a.t.Errorf("no %s lasted from the first sample to the second", role)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(worst)) {
		a.measure("growth of the "+name, worst[name], 1.1)
	}
}

func (a *architecture) killEachProcess() {
	parts := slices.Concat([]platformPart{
		{"cdn", `^\S*/haproxy .*cdn\.cfg`},
		{"varnish", `^\S*/varnishd `},
		{"feast-redis", `^redis-server \S*:7659`},
		{"feast-server", `^\S*/python local/serve\.py`},
		{"feast-proxy", `^\S*/haproxy .*feast.*\.cfg`},
		{"mlflow", `^\S*/python \S*/mlflow server`},
		{"mlflow-proxy", `^\S*/haproxy .*mlflow\.cfg`},
		{"postgres-supervisor", `^\S*/rxvision recovery database run`},
	}, platformParts)

	for _, part := range parts {
		pattern := part.pattern
		switch part.name {
		case "worker":
			pattern = `^\S*rxvision worker -model`
		case "agent":
			pattern += `--name=east `
		case "server":
			var leader string
			rxtest.Must(a.t, a.site.get("https://"+a.site.host+":7646/v1/status/leader", &leader))
			pattern += ".*" + regexp.QuoteMeta(leader)
		}
		a.kill(part.name, pattern)
	}
}

// kill kills a parent process that matches a pattern, waits for its replacement, and checks the requests meanwhile.
func (a *architecture) kill(name, pattern string) {
	parents := func() []int {
		found := a.processes(pattern)
		isChild := func(pid int) bool { return found[processStatus(pid, "PPid")] != "" }
		return slices.DeleteFunc(slices.Collect(maps.Keys(found)), isChild)
	}
	before := parents()
	if len(before) == 0 {
		a.t.Errorf("no %s is running", name)
		return
	}
	victim := before[0]
	start := time.Now()
	rxtest.Must(a.t, syscall.Kill(victim, syscall.SIGKILL))
	a.site.await("a new "+name, func() error {
		if now := parents(); len(now) < len(before) || slices.Contains(now, victim) {
			return fmt.Errorf("the processes are %v", now)
		}
		return nil
	})
	a.site.awaitServices(map[string]int{"rxvision-mlflow?": 1, "rxvision-feast-server?": 1, "rxvision-feast-redis?": 1})
	healthy := time.Since(start)
	a.awaitAnswers()

	succeeded, failed := a.endPhase(name + " is killed")
	_, failedWrites := a.writes.since(start)
	a.t.Logf("MEASURED killed %s: %d writes failed; all parts were healthy after %.1f s",
		name, len(failedWrites), healthy.Seconds())
	if slices.Contains([]string{"cdn", "haproxy", "feast-redis"}, name) { // each request needs the only instance
		back := slices.IndexFunc(succeeded, func(r shopRequest) bool {
			return r.sent.After(start) && (len(failed) == 0 || r.sent.After(failed[len(failed)-1].sent))
		})
		a.measure("seconds without "+name, succeeded[back].ended.Sub(start).Seconds(), 10)
	} else if len(failed) > 0 {
		a.t.Errorf("%d requests failed while %s was killed: %v", len(failed), name, failed[0].err)
	}
}

func (a *architecture) addStandby() {
	a.run("site start-standby")
	// After a month, the agents' token no longer works.
	a.run(`rxvision node intro --ttl 1s | site run west vault kv put rxvision-kv/agent token=-
		site run west sh -c 'nomad job allocs -json rxvision-agents | jq -r ".[].ID" | xargs nomad alloc stop -detach'`)
	a.awaitOutput("rxvision recovery status", `(?s)standby at site west has replayed.*Missing +nothing`)
}

// database connects to the active site's PostgreSQL.
func (a *architecture) database() *pgx.Conn {
	password := a.site.shell("vault kv get -field=password rxvision-kv/postgres")
	config, err := pgx.ParseConfig(fmt.Sprintf("postgres://postgres:%s@%s:7650/jobs", password, a.site.host))
	rxtest.Must(a.t, err)
	config.DialFunc = a.site.dial
	conn, err := pgx.ConnectConfig(a.t.Context(), config)
	rxtest.Must(a.t, err)
	a.t.Cleanup(func() { conn.Close(context.Background()) })
	return conn
}

// loseSite destroys east during a training, follows the four steps of the guide, and returns the lost allocation.
func (a *architecture) loseSite() string {
	a.run("nomad job stop -purge -detach train-1")
	var rows shopJournal
	db := a.database()
	_, err := db.Exec(a.t.Context(), "CREATE TABLE writes (n int)")
	rxtest.Must(a.t, err)
	a.keepWriting(&rows, 200*time.Millisecond, func(r *shopRequest) error {
		_, err := db.Exec(a.t.Context(), "INSERT INTO writes VALUES ($1)", r.n)
		return err
	})
	training := a.train("train-3", "train-2", 800)
	var counters [10]shopJournal // on an overloaded machine, one writer would leave gaps of seconds
	for i := range counters {
		a.count(&counters[i], fmt.Sprint("counter", i))
		time.Sleep(100 * time.Millisecond)
	}
	a.awaitOutput("nomad alloc logs "+training, "saved step 550")
	a.endPhaseWithoutFailures("both sites run, with a training and many writes")
	loss := time.Now()
	rxtest.Must(a.t, syscall.Kill(a.first, syscall.SIGKILL))
	a.run(`tail --pid ` + strconv.Itoa(a.first) + ` -f /dev/null; rm -rf "$PLATFORM"/{east,private/s3/east}`)

	// 1. Infrastructure
	a.enter("west", "198.18.0.12")
	a.awaitOutput("site run west ./recover.sh $PLATFORM/west/region status || true", `west \(standby\)`)

	// 2. Data
	start := time.Now()
	a.t.Log(a.run("site run west ./recover.sh $PLATFORM/west/region promote --old-site-stopped"))

	// 3. Validation, and 4. Traffic
	a.awaitOutput(`curl -sS -m 5 --cacert $CDN_CA -H "X-Nomad-Token: $NOMAD_TOKEN" \
		--data-binary @../fashion/images/0000-9.png "$CDN:9443/v1/models/products/classify?seller_id=30"`, "Ankle boot")
	a.load.cdn.Store(&a.site.host)
	moved := time.Now()
	a.measure("seconds from the promotion to answers through the CDN", a.awaitAnswers()[0].ended.Sub(start).Seconds(), 60)
	a.outside.await("the end of the requests to east", a.load.noneBefore(moved))
	_, failed := a.endPhase("the site is lost")
	if i := slices.IndexFunc(failed, func(r shopRequest) bool { return r.sent.After(moved) }); i >= 0 {
		a.t.Errorf("a request to the new site failed: %v", failed[i].err)
	}

	var oldest time.Duration
	for i := range counters {
		kept := a.number(a.run(fmt.Sprint("nomad var get -item n counter", i)))
		oldest = max(oldest, counters[i].oldestLost(a.t, kept, loss))
	}
	a.measure("age of the oldest lost write to the state, in seconds", oldest.Seconds(), 1)

	var kept int
	rxtest.Must(a.t, a.database().QueryRow(a.t.Context(), "SELECT count(*) FROM writes").Scan(&kept))
	a.measure("age of the oldest lost write to PostgreSQL, in seconds", rows.oldestLost(a.t, kept, loss).Seconds(), 10)
	return training
}

// completeSite starts MLflow at west, and promotes the result of the training that the loss interrupted.
func (a *architecture) completeSite(lostTraining string) {
	a.run("site run west ./install.sh $PLATFORM/west/region " + a.site.host)
	// The script waits for MLflow before it reads its checkpoint.
	if _, step := a.awaitTraining("train-3", lostTraining); step <= 400 {
		a.t.Errorf("the training resumed at step %d, want a checkpoint after step 400", step)
	}
	a.awaitOutput("rxvision model link products", "champion +2 +2")
	a.torchAnswers(2) // an artifact from the lost bucket
	a.promote(3)
	a.t.Log(a.awaitOutput("rxvision recovery status", `(?s).*primary at site west.*Missing +nothing.*`))
}
