package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	nomadapi "github.com/hashicorp/nomad/api"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// importSecret is the value of every variable in these tests. No output and no record may contain it.
const importSecret = "correct-horse-battery"

// importTest is one scenario of an import between two clusters that it may share with others.
type importTest struct {
	t            *testing.T
	region       *region
	theirs, ours *nomadapi.Client
	from         string
	env          []string // for rxvision import
	namespace    string   // selected, unless empty
	dir          string   // holds the record and the tasks' files
}

func importClient(t *testing.T, url, token, namespace string, via *http.Client) *nomadapi.Client {
	client, err := nomadapi.NewClient(&nomadapi.Config{
		Address: url, SecretID: token, Namespace: namespace, HttpClient: via,
	})
	if err != nil {
		t.Fatal(err)
	}
	return client
}

func newImportTest(t *testing.T, r *region, from, token, namespace string) *importTest {
	s := &importTest{
		t: t, region: r, from: from, namespace: namespace, dir: t.TempDir(), env: []string{"RXVISION_FROM_TOKEN=" + token},
		theirs: importClient(t, from, token, namespace, http.DefaultClient),
		ours:   importClient(t, r.url(0), r.token, namespace, r.http),
	}
	if namespace != "" {
		s.put(s.theirs, "/v1/namespace", `{"Name": %q}`, namespace)
	}
	return s
}

func (s *importTest) check(_ any, err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *importTest) await(what string, ok func() bool) {
	s.t.Helper()
	(&platform{t: s.t}).await(what, ok)
}

func (s *importTest) put(c *nomadapi.Client, path, format string, args ...any) {
	s.t.Helper()
	s.check(c.Raw().Write(path, json.RawMessage(fmt.Sprintf(format, args...)), nil, nil))
}

func (s *importTest) exists(c *nomadapi.Client, path string) bool {
	s.t.Helper()
	_, err := c.Raw().Query(path, new(any), nil)
	if err != nil && !strings.Contains(err.Error(), "code: 404") {
		s.t.Fatal(err)
	}
	return err == nil
}

func (s *importTest) command(args ...string) (*exec.Cmd, *output) {
	args = append([]string{"import", "nomad", "--from", s.from}, args...)
	if s.namespace != "" && !slices.Contains(args, "--purge") {
		args = append(args, "--namespace", s.namespace)
	}
	out := &output{}
	cmd := exec.CommandContext(s.t.Context(), binary, args...)
	cmd.Dir = s.dir
	cmd.Env = slices.Concat(os.Environ(), s.region.clientEnv(0), s.env, []string{raceOptions})
	cmd.Stdout = out
	cmd.Stderr = out
	return cmd, out
}

// run runs the import and checks its exit code. It also checks that no secret is printed or recorded.
func (s *importTest) run(code int, args ...string) result {
	s.t.Helper()
	cmd, out := s.command(args...)
	if err := cmd.Run(); cmd.ProcessState.ExitCode() != code {
		s.t.Fatalf("import %q: %v, want exit code %d:\n%s", args, err, code, out)
	}
	written := out.String() + s.read("nomad-import.jsonl")
	for _, secret := range []string{importSecret, s.region.token, strings.TrimPrefix(s.env[0], "RXVISION_FROM_TOKEN=")} {
		if secret != "" && strings.Contains(written, secret) {
			s.t.Errorf("the output or the record contains the secret %q", secret)
		}
	}
	return result{out.String(), code}
}

// begin starts the import and waits until it prints the text. The returned function sends a signal, unless it is 0,
// and waits for the exit.
func (s *importTest) begin(text string, args ...string) func(syscall.Signal) result {
	s.t.Helper()
	cmd, out := s.command(args...)
	s.check(nil, cmd.Start())
	s.await("the import prints "+text, func() bool { return strings.Contains(out.String(), text) })
	return func(signal syscall.Signal) result {
		if signal != 0 {
			s.check(nil, cmd.Process.Signal(signal))
		}
		_ = cmd.Wait() // the result has the exit code
		return result{out.String(), cmd.ProcessState.ExitCode()}
	}
}

func (s *importTest) read(name string) string {
	b, _ := os.ReadFile(filepath.Join(s.dir, name)) // a missing file is empty
	return string(b)
}

// touch creates a file that the tasks look for, and returns a function that removes it.
func (s *importTest) touch(name string) func() {
	s.check(nil, os.WriteFile(filepath.Join(s.dir, name), nil, 0o600))
	return func() { s.check(nil, os.Remove(filepath.Join(s.dir, name))) }
}

// importedJob logs each start and stop in JOB.log, with the name of the cluster. It fails if JOB.fail-CLUSTER exists,
// and does not start while JOB.hold-CLUSTER exists. The last three arguments go into the job, the group and the task.
const importedJob = `job %[1]q {
  %[3]s
  group "g" {
    restart {
      attempts = 0
      mode     = "fail"
    }
    %[4]s
    task "gate" {
      driver = "raw_exec"
      lifecycle { hook = "prestart" }
      resources {
        cpu    = 10
        memory = 32
      }
      config {
        command = "/bin/sh"
        args    = ["-c", <<EOF
case $NOMAD_TASK_DIR in *NomadClient*) c=nomad;; *) c=rxvision;; esac
echo $c > $NOMAD_ALLOC_DIR/cluster
while test -e %[2]s.hold-$c; do sleep 0.1; done
test ! -e %[2]s.fail-$c
EOF
        ]
      }
    }
    task "t" {
      driver      = "raw_exec"
      kill_signal = "SIGTERM"
      resources {
        cpu    = 10
        memory = 32
      }
      config {
        command = "/bin/sh"
        args    = ["-c", <<EOF
c=$(cat $NOMAD_ALLOC_DIR/cluster)
trap 'echo stop-$c >> %[2]s.log; kill $!; exit' TERM
echo start-$c$WORD >> %[2]s.log
sleep 3600 & wait
EOF
        ]
      }
      %[5]s
    }
  }
}`

const quickUpdate = `update { min_healthy_time = "500ms" }`

func (s *importTest) submit(c *nomadapi.Client, id, inJob, inGroup, inTask string) {
	s.t.Helper()
	source := fmt.Sprintf(importedJob, id, filepath.Join(s.dir, id), inJob, inGroup, inTask)
	job, err := s.theirs.Jobs().ParseHCL(source, false)
	s.check(nil, err)
	_, _, err = c.Jobs().Register(job, nil)
	s.check(nil, err)
}

// diary waits until a job has logged as many events as given, and compares them.
func (s *importTest) diary(id, want string) {
	s.t.Helper()
	events := func() []string { return strings.Fields(s.read(id + ".log")) }
	s.await(id+" logs "+want, func() bool { return len(events()) >= len(strings.Fields(want)) })
	if got := strings.Join(events(), " "); got != want {
		s.t.Fatalf("%s logged %q, want %q", id, got, want)
	}
}

// expect checks whether a job is running, stopped or absent in each cluster.
func (s *importTest) expect(id, inNomad, inRxvision string) {
	s.t.Helper()
	for c, want := range map[*nomadapi.Client]string{s.theirs: inNomad, s.ours: inRxvision} {
		got := "absent"
		if s.exists(c, "/v1/job/"+id) {
			job, _, err := c.Jobs().Info(id, nil)
			s.check(nil, err)
			got = map[bool]string{false: "running", true: "stopped"}[*job.Stop]
		}
		if got != want {
			s.t.Fatalf("job %s is %s at %s, want %s", id, got, c.Address(), want)
		}
	}
}

// TestImportNomad imports from a real Nomad agent into a region. Both have ACLs on.
func TestImportNomad(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	from := startNomadAgent(t).url
	r := newRegion(t, 1, 1)
	r.start()
	r.bootstrapACL()
	startComparedAgent(r)
	var token *nomadapi.ACLToken
	r.await("Nomad's ACLs are bootstrapped", func() bool {
		token, _, _ = importClient(t, from, "", "", http.DefaultClient).ACLTokens().Bootstrap(nil)
		return token != nil
	})
	all := newImportTest(t, r, from, token.SecretID, "")
	for _, c := range []*nomadapi.Client{all.theirs, all.ours} {
		r.await("the node is ready", func() bool {
			nodes, _, err := c.Nodes().List(nil)
			return err == nil && len(nodes) == 1 && nodes[0].Status == "ready"
		})
	}
	importObjects(all)
	var wg sync.WaitGroup
	for namespace, scenario := range map[string]func(*importTest){
		"service": importService, "port": importStaticPort, "failure": importFailure, "killed": importKilled,
		"interrupted": importInterrupted, "changed": importChanged, "types": importTypes, "system": importSystem,
		"refused": importRefused,
	} {
		wg.Go(func() {
			t.Run(namespace, func(t *testing.T) { scenario(newImportTest(t, r, from, token.SecretID, namespace)) })
		})
	}
	wg.Wait()
	t.Run("pending", func(t *testing.T) { importPending(newImportTest(t, r, from, token.SecretID, "pending")) })
}

// importPending purges before the scheduler has processed the stop of a job. It pauses the region, so it runs alone.
func importPending(s *importTest) {
	const scheduler = "/v1/operator/scheduler/configuration"
	s.submit(s.theirs, "idle", "", "count = 0", "")
	s.run(0, "--job", "idle", "--apply")
	s.put(s.ours, scheduler, `{"PauseEvalBroker": true}`)
	s.run(0, "--undo")
	s.run(1, "--undo", "--purge", "--timeout", "1s").has(s.t, "waiting until it has ended in rxvision: evaluation")

	s.put(s.ours, scheduler, `{"PauseEvalBroker": false}`)
	s.run(0, "--undo", "--purge").has(s.t, "namespace pending: deleted from rxvision")
}

// importObjects copies a whole region that has no jobs, and removes the copies.
func importObjects(s *importTest) {
	t := s.t
	const rules = `{"Name": %q, "Rules": "namespace \"shop\" { policy = \"read\" }"}`
	s.put(s.theirs, "/v1/namespace", `{"Name": "shop", "Meta": {"team": "a"}}`)
	s.put(s.theirs, "/v1/node/pools", `{"Name": "gpu", "Description": "large"}`)
	s.put(s.theirs, "/v1/acl/policy/reader", rules, "reader")
	s.put(s.theirs, "/v1/acl/policy/anonymous", rules, "anonymous")
	s.put(s.theirs, "/v1/acl/role", `{"Name": "staff", "Policies": [{"Name": "reader"}]}`)
	for _, path := range []string{"db/main?namespace=shop", "edited", "taken", "nomad/jobs/rxvision-agents"} {
		s.put(s.theirs, "/v1/var/"+path, `{"Items": {"password": %q}}`, importSecret)
	}
	s.put(s.ours, "/v1/var/taken", `{"Items": {"password": "%s-2"}}`, importSecret)

	s.run(0).matches(t, `^copy +node pool gpu$`, `^copy +namespace shop$`, `^done +namespace default$`,
		`^copy +policy reader$`, `^skip +policy anonymous$`, `^copy +role staff$`, `^copy +variable shop/db/main$`,
		`^differs +variable default/taken\n.*different: Items$`, `^skip +variable default/nomad/jobs/rxvision-agents$`,
		`Nomad has no quotas`, `^6 to copy, 0 to move, 1 done, 2 skipped, 1 different, 0 refused`)
	s.run(0, "--json").has(t, `"Action": "differs"`)
	if files, err := os.ReadDir(s.dir); err != nil || len(files) > 0 {
		t.Errorf("the preview wrote %v (%v)", files, err)
	}
	s.run(1, "--apply").has(t, "nothing was changed", "--partial")
	s.run(1, "--namespace", "shoop", "--job", "web").has(t, `no such namespace`, `"shop"`, `--job "web"`)
	s.run(1, "--address", strings.Replace(s.from, "127.0.0.1", "localhost", 1), "--record", "other").
		has(t, "is not an rxvision server")

	reader, _, err := s.theirs.ACLTokens().Create(&nomadapi.ACLToken{Type: "client", Policies: []string{"reader"}}, nil)
	s.check(nil, err)
	limited := []string{"--from-token-file", write(t, "token", reader.SecretID+"\n")}
	s.run(0, limited...).has(t, "omits what it cannot read")
	s.run(1, append(limited, "--apply", "--partial")...).has(t, "the token for Nomad is not a management token")
	for _, token := range []string{"", s.region.token} {
		s.run(1, "--from-token-file", write(t, "token", token)).has(t, "needs a valid token: set RXVISION_FROM_TOKEN")
	}
	copies := []string{
		"/v1/node/pool/gpu", "/v1/namespace/shop", "/v1/acl/policy/reader", "/v1/acl/role/name/staff",
		"/v1/var/db/main?namespace=shop",
	}
	expect := func(want bool, paths ...string) {
		t.Helper()
		for _, path := range paths {
			if s.exists(s.ours, path) != want {
				t.Errorf("%s exists: %t, want %t", path, !want, want)
			}
		}
	}
	expect(false, copies...)

	s.run(0, "--apply", "--partial")
	expect(true, copies...)
	expect(false, "/v1/acl/policy/anonymous")
	s.run(0).has(t, "0 to copy, 0 to move, 7 done, 2 skipped, 1 different")

	s.put(s.ours, "/v1/var/edited", `{"Items": {"password": "new"}}`)
	s.run(1, "--undo", "--purge").has(t, "variable default/edited is kept")
	expect(false, copies...)
	expect(true, "/v1/var/edited", "/v1/var/taken")
}

// importService moves a service with its variable, and returns it after Nomad has deleted it.
func importService(s *importTest) {
	s.put(s.theirs, "/v1/var/nomad/jobs/web", `{"Items": {"word": "+variable", "password": %q}}`, importSecret)
	s.put(s.theirs, "/v1/var/nomad/jobs/other", `{"Items": {"password": %q}}`, importSecret)
	for _, job := range []string{"web", "other"} {
		s.put(s.theirs, "/v1/acl/policy/"+job, `{"Name": %[1]q, "Rules": "node { policy = \"read\" }",
			"JobACL": {"Namespace": "service", "JobID": %[1]q}}`, job)
	}
	s.submit(s.theirs, "other", "", "count = 0", "")
	s.submit(s.theirs, "web", quickUpdate, "", `template {
		data = "WORD={{ with nomadVar \"nomad/jobs/web\" }}{{ .word }}{{ end }}"
		destination = "secrets/env"
		env = true
	}`)
	events := "start-nomad+variable"
	s.diary("web", events)
	before, _, err := s.theirs.Jobs().Info("web", nil)
	s.check(nil, err)
	s.run(0).matches(s.t, `^move +job service/web\n +runs in both clusters`)
	s.expect("web", "running", "absent")

	s.run(0, "--job", "web", "--apply").matches(s.t, `healthy in rxvision\n.*stopped in Nomad\n.*moved`)
	events += " start-rxvision+variable stop-nomad"
	s.diary("web", events)
	s.expect("web", "stopped", "running")
	s.expect("other", "running", "absent")
	if s.exists(s.ours, "/v1/var/nomad/jobs/other") || s.exists(s.ours, "/v1/acl/policy/other") {
		s.t.Error("the variable or the policy of a job that was not selected was copied")
	}
	s.check(s.ours.Raw().Query("/v1/acl/policy/web", new(any), nil))
	s.run(0, "--job", "web", "--apply").matches(s.t, `^done +job service/web$`)

	_, _, err = s.theirs.Jobs().Deregister("web", true, nil)
	s.check(nil, err)
	s.put(s.ours, "/v1/job/web/scale", `{"Count": 0, "Target": {"Group": "g"}}`)
	s.diary("web", events+" stop-rxvision")
	s.run(0, "--undo").has(s.t, "Nomad gets the version from before the import")
	s.diary("web", events+" stop-rxvision start-nomad+variable")
	s.expect("web", "running", "stopped")
	plan, _, err := s.theirs.Jobs().Plan(before, true, nil)
	s.check(nil, err)
	if plan.Diff.Type != "None" {
		s.t.Errorf("the returned job differs from the original: %+v", plan.Diff)
	}
	s.run(0, "--undo", "--purge")
	if s.exists(s.ours, "/v1/namespace/service") {
		s.t.Error("--purge kept the namespace")
	}
}

func (s *importTest) staticPort() string {
	return fmt.Sprintf("network {\nport \"p\" { static = %s }\n}", freePort(s.t))
}

// importStaticPort moves a job that must never run twice. The first attempt to return it fails, and the second
// must not wait for the reschedule delay.
func importStaticPort(s *importTest) {
	s.submit(s.theirs, "db", quickUpdate+"\nreschedule {\ndelay = \"1h\"\n}", s.staticPort(), "")
	s.diary("db", "start-nomad")
	s.run(0, "--apply").has(s.t, "stops in Nomad first")
	events := "start-nomad stop-nomad start-rxvision"
	s.diary("db", events)

	repair := s.touch("db.fail-nomad")
	s.run(1, "--undo").has(s.t, "failed in Nomad", "it runs in rxvision")
	events += " stop-rxvision start-rxvision"
	s.diary("db", events)
	s.expect("db", "stopped", "running")
	repair()
	s.run(0, "--undo", "--timeout", "2m")
	s.diary("db", events+" stop-rxvision start-nomad")
}

// importFailure tries to move jobs that fail or hang in rxvision.
func importFailure(s *importTest) {
	s.submit(s.theirs, "a", quickUpdate, "", "")
	s.submit(s.theirs, "b", quickUpdate, s.staticPort(), "")
	s.diary("a", "start-nomad")
	s.diary("b", "start-nomad")
	release := s.touch("a.hold-rxvision")
	s.touch("a.fail-rxvision")
	s.touch("b.fail-rxvision")
	s.run(1, "--apply", "--timeout", "100ms").has(s.t, "timed out after 100ms", "0 of 1 healthy", "it runs in Nomad")
	s.expect("a", "running", "stopped")
	s.expect("b", "running", "absent")

	release()
	s.run(1, "--apply", "--partial").matches(s.t, `job failure/a: failed in rxvision.*it runs in Nomad`,
		`job failure/b: failed in rxvision: allocation \w+: task gate: Exit Code: 1.*it runs in Nomad`)
	s.diary("a", "start-nomad")
	s.diary("b", "start-nomad stop-nomad start-nomad")
	s.expect("a", "running", "stopped")
	s.expect("b", "running", "stopped")
}

// importKilled resumes a move and a return after kill -9.
func importKilled(s *importTest) {
	s.submit(s.theirs, "web", quickUpdate, "", "")
	s.diary("web", "start-nomad")
	release := s.touch("web.hold-rxvision")
	end := s.begin("registered in rxvision", "--apply")
	s.run(1, "--undo").has(s.t, "another import is using it")
	end(syscall.SIGKILL)
	s.run(0).matches(s.t, `^resume +job killed/web$`)
	release()
	s.run(0, "--apply")
	s.diary("web", "start-nomad start-rxvision stop-nomad")

	release = s.touch("web.hold-nomad")
	s.begin("registered in Nomad", "--undo")(syscall.SIGKILL)
	s.run(1, "--apply").has(s.t, "its return to Nomad was interrupted")
	release()
	s.run(0, "--undo")
	s.diary("web", "start-nomad start-rxvision stop-nomad start-nomad stop-rxvision")
}

// importInterrupted undoes a move that was interrupted while the job ran nowhere.
func importInterrupted(s *importTest) {
	s.submit(s.theirs, "web", quickUpdate, "", "")
	s.diary("web", "start-nomad")
	s.touch("web.hold-rxvision")
	s.begin("registered in rxvision", "--apply", "--stop-first")(syscall.SIGINT).
		has(s.t, "run the command again to continue, or use --undo")
	s.expect("web", "stopped", "running")
	s.run(0, "--undo")
	s.diary("web", "start-nomad stop-nomad start-nomad")
	s.expect("web", "running", "stopped")
}

// importChanged submits a new version to Nomad during the move. That version must not be lost.
func importChanged(s *importTest) {
	s.submit(s.theirs, "web", quickUpdate, "", "")
	release := s.touch("web.hold-rxvision")
	end := s.begin("registered in rxvision", "--apply")
	s.submit(s.theirs, "web", quickUpdate+"\npriority = 51", "", "")
	release()
	end(0).has(s.t, "someone has changed the job in Nomad during the move; it runs in Nomad")
	s.expect("web", "running", "stopped")

	// A change in rxvision keeps an interrupted move from continuing.
	s.touch("web.hold-rxvision")
	s.begin("registered in rxvision", "--apply")(syscall.SIGKILL)
	s.submit(s.ours, "web", quickUpdate+"\npriority = 52", "", "")
	s.run(1, "--apply").has(s.t, "it has changed in rxvision since (Priority)")
	s.run(0, "--undo")
	s.expect("web", "running", "stopped")
}

// importTypes moves periodic and parameterized jobs, and leaves batch jobs and children in Nomad.
func importTypes(s *importTest) {
	const batch = "type = \"batch\"\n"
	s.submit(s.theirs, "once", batch, "", "")
	s.submit(s.theirs, "rxvision-agents", "", "count = 0", "")
	s.submit(s.theirs, "odd/explain", "", "count = 0", "") // ends like one of rxvision's routes
	s.submit(s.theirs, "sticky", "", "count = 0\nephemeral_disk { sticky = true }", "")
	s.submit(s.theirs, "work", batch+"parameterized {}", "", `dispatch_payload { file = "in" }`)
	s.submit(s.theirs, "yearly", batch+"periodic {\ncron = \"0 0 1 1 * 2099\"\nprohibit_overlap = true\n}", "", "")
	_, _, err := s.theirs.Jobs().PeriodicForce("yearly", nil)
	s.check(nil, err)
	s.diary("yearly", "start-nomad")

	end := s.begin("types/yearly: stopped in Nomad", "--apply")
	s.expect("work", "stopped", "running")
	s.expect("yearly", "stopped", "absent")
	children, _, err := s.theirs.Jobs().PrefixList("yearly/")
	s.check(nil, err)
	_, _, err = s.theirs.Jobs().Deregister(children[0].ID, false, nil)
	s.check(nil, err)
	end(0).matches(s.t, `^skip +job types/once\n.*batch job`, `^skip +job types/rxvision-agents$`,
		`^skip +job types/sticky\n.*not copied`, `3 to move`, `^Done`)
	s.expect("yearly", "stopped", "running")
	s.expect("once", "running", "absent")
	s.put(s.ours, "/v1/job/work/dispatch", `{"JobID": "work"}`)
	s.diary("work", "start-rxvision")

	_, _, err = s.ours.Jobs().Deregister("work", false, nil)
	s.check(nil, err)
	s.run(0, "--undo").has(s.t, "types/work: skipped")
	s.expect("yearly", "running", "stopped")
	s.expect("work", "stopped", "stopped")
	s.run(0, "--undo", "--job", "work")
	s.expect("work", "running", "stopped")
}

// importSystem moves a system job, which has no deployment.
func importSystem(s *importTest) {
	s.submit(s.theirs, "logs", "type = \"system\"\n"+quickUpdate, "", "")
	s.diary("logs", "start-nomad")
	s.run(0, "--apply").matches(s.t, `^skip +job system/logs\n.*name it with --job`)
	s.run(0, "--apply", "--job", "logs")
	s.diary("logs", "start-nomad stop-nomad start-rxvision")
	s.run(0, "--undo")
	s.diary("logs", "start-nomad stop-nomad start-rxvision stop-rxvision start-nomad")
}

// importRefused previews jobs that rxvision cannot take.
func importRefused(s *importTest) {
	const nowhere = "constraint {\nattribute = \"${meta.rack}\"\nvalue = \"7\"\n}\n"
	s.put(s.ours, "/v1/namespace", `{"Name": "refused"}`)
	s.submit(s.theirs, "invalid", "meta { rx_nonsense = 1 }", "count = 0", "")
	s.submit(s.theirs, "nowhere", nowhere, "", "")
	s.submit(s.theirs, "nowhere-later", nowhere+"type = \"batch\"\nparameterized {}", "", "")
	s.submit(s.theirs, "taken", "", "count = 0", "")
	s.submit(s.ours, "taken", "priority = 7", "count = 0", "")
	s.submit(s.theirs, "taken/summary", "", "count = 0", "")
	s.submit(s.theirs, "taken/evaluate", "", "count = 0", "")
	s.submit(s.theirs, "warned", "update { max_parallel = 5 }", "", "")
	s.put(s.theirs, "/v1/jobs", `{"Job": {"ID": "gpu", "Namespace": "refused", "TaskGroups": [{"Name": "g", "Count": 0,
		"Tasks": [{"Name": "t", "Driver": "docker", "Config": {"image": "i", "runtime": "nvidia"}}]}]}}`)
	s.run(1, "--apply").matches(s.t, `^refuse +job refused/gpu\n .* device "nvidia/gpu" \{ count = 1 \}`,
		`^refuse +job refused/invalid\n +meta.rx_nonsense: `,
		`^refuse +job refused/nowhere\n +group g cannot be placed: .*meta.rack`,
		`^refuse +job refused/nowhere-later\n +group g cannot be placed`,
		`^differs +job refused/taken\n +already runs in rxvision with other content \(Priority\)`,
		`^refuse +job refused/taken/summary$`, `^move +job refused/warned\n +warning: .*max_parallel`,
		`^refuse +job refused/taken/evaluate$`, `nothing was changed`)
	s.expect("taken", "running", "running")

	s.put(s.theirs, "/v1/namespace", `{"Name": "refused", "Capabilities": {"DisabledTaskDrivers": ["raw_exec"]}}`)
	s.run(0, "--job", "warned").matches(s.t, `^differs +namespace refused\n.*Capabilities`, `has no way back.*raw_exec`)
}

// TestImportQuotas imports from a second rxvision over TLS, because only Nomad Enterprise has quotas.
func TestImportQuotas(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	source := newRegion(t, 1, 1)
	source.start()
	source.bootstrapACL()
	r := newRegion(t, 1, 1)
	r.start()
	r.bootstrapACL()
	s := newImportTest(t, r, source.url(0), source.token, "")
	s.theirs = importClient(t, s.from, source.token, "", source.http)
	const quota = `{"Name": %q, "Limits": [{"Region": "global", "RegionLimit": {
		"CPU": %d, "Devices": [{"Name": "nvidia/gpu", "Count": 2}]}}]}`
	s.put(s.theirs, "/v1/quota", quota, "small", 500)
	s.put(s.theirs, "/v1/quota", quota, "large", 900)
	s.put(s.ours, "/v1/quota", quota, "large", 901)
	s.put(s.theirs, "/v1/namespace", `{"Name": "lab", "Quota": "small"}`)

	s.run(1).has(t, "certificate signed by unknown authority")
	s.env = append(s.env, "RXVISION_FROM_CA_CERT="+source.path("ca.pem"))
	s.run(0).matches(t, `^copy +quota small$`, `^differs +quota large\n.*Limits$`)
	s.run(0, "--namespace", "lab", "--apply")
	s.run(0, "--namespace", "lab").has(t, "0 to copy, 0 to move, 2 done")
	copied, _, err := s.ours.Quotas().Info("small", nil)
	s.check(nil, err)
	if limit := copied.Limits[0].RegionLimit; *limit.CPU != 500 || *limit.Devices[0].Count != 2 {
		t.Errorf("the copied limit is %+v", limit)
	}
	s.run(0, "--undo", "--purge")
	if s.exists(s.ours, "/v1/quota/small") || !s.exists(s.ours, "/v1/quota/large") {
		t.Error("--purge must delete exactly the quota that was copied")
	}
}

// TestImportAcceptsStoredJobs registers the jobs of testdata/parity.txt that both accept in a real Nomad server, which
// fills in defaults and adds constraints and tasks. The import must accept what Nomad has made of them. ACLs are off.
func TestImportAcceptsStoredJobs(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	table, err := os.ReadFile("testdata/parity.txt")
	if err != nil {
		t.Fatal(err)
	}
	from := startNomadServer(t)
	theirs := jobsClient(t, from)
	p := newPlatform(t)
	p.start()
	p.await("Nomad has a leader", func() bool {
		_, err := planSource(theirs, parityJob("job", ""))
		return err == nil
	})
	args := []string{"import", "nomad", "--from", from, "--json", "--record", filepath.Join(t.TempDir(), "none")}
	for i, line := range strings.Split(string(table), "\n") {
		verdict, rest, _ := strings.Cut(line, " ")
		accepted := verdict == "ok" || verdict == "warn"
		sampled := i%8 == 0 || rxtest.InLongTier()
		if !accepted || !sampled || strings.Contains(rest, "terminating") { // Nomad would write to Consul
			continue
		}
		scope, snippet, _ := strings.Cut(rest, " ")
		job, err := theirs.ParseHCL(parityJob(scope, snippet), false)
		if err != nil {
			t.Fatal(err)
		}
		job.ID = new(fmt.Sprint("line-", i+1))
		if _, _, err := theirs.Register(job, nil); err != nil {
			t.Errorf("parity.txt:%d: %v", i+1, err)
			continue
		}
		args = append(args, "--job", *job.ID)
	}
	var plan struct {
		Items []struct {
			ID, Action string
			Notes      []string
		}
	}
	if err := json.Unmarshal([]byte(p.rxvision(0, args...).text), &plan); err != nil {
		t.Fatal(err)
	}
	actions := map[string]int{}
	for _, it := range plan.Items {
		actions[it.Action]++
		notes := strings.Join(it.Notes, "\n")
		if it.Action == "refuse" && !strings.Contains(notes, "cannot be placed") {
			t.Errorf("parity.txt, %s: %s", it.ID, notes)
		}
	}
	if actions["move"] < 5 {
		t.Errorf("too few jobs can move: %v", actions)
	}
}
