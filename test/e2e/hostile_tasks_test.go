package e2e

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// A hostileTask turns hooks or job keys against the node. In its texts, HOSTDIR is a directory that only root may use,
// BUCKET is the address of a hostile bucket, and CODE is the uploaded folder.
type hostileTask struct {
	name   string
	covers string // hooks and job keys

	files            []string // of CODE: paths and contents
	job, group, task string   // further lines of those blocks
	meta             string   // of the group
	script           string   // of an exec task; without one, task has the driver and its config
	program          string   // a script that is pushed with the files, as the server of the model "red-m"
	want             []string // in the answer to the job, its events or its logs

	// elsewhere names the test that makes the attempt instead, as "PACKAGE TEST", if that needs a node of its own.
	elsewhere string
}

const (
	inWorkspace = "rx_checkpoint = true\nrx_code = \"CODE\"\n"
	withPython  = inWorkspace + `rx_python = "requirements.txt"`
	// oneRestart makes the hooks run again, on what the first run has left.
	oneRestart = "restart {\nattempts = 1\ndelay = \"1ms\"\nmode = \"fail\"\n}\n"
)

// hostileTasks must have a row for each hook and each job key.
var hostileTasks = []hostileTask{
	{
		name: "links in place of the task's directories", covers: "dirs taskapi",
		task: oneRestart, script: "rm -rf local; ln -s HOSTDIR local; ln -sf HOSTDIR/file secrets/api.sock; exit 1",
		want: []string{"Task restarting"},
	},
	{
		name: "links in place of the agent's files", covers: "templates identity checkpoint",
		task:   oneRestart + "identity { file = true }\ntemplate {\ndata = \"rendered\"\ndestination = \"local/out\"\n}",
		script: "for f in local/out secrets/nomad_token local/rx_checkpoint.json; do ln -sf HOSTDIR/file $f; done; exit 1",
		want:   []string{"Task restarting", "rx_checkpoint.json is not a regular file"},
	},
	{
		name: "a pipe and a link as the file of progress", covers: "progress",
		script: `f=$RX_PROGRESS_FILE; rm -f $f; mkfifo $f && sleep 2 && ln -sf HOSTDIR/file $f && echo "links: $((1))"`,
		want:   []string{"links: 1"},
	},
	{
		name: "a link and a pipe as the record of resources", covers: "usage", meta: inWorkspace,
		script: `f=$NOMAD_ALLOC_DIR/logs/.usage; ln -sf HOSTDIR/file $f; sleep 2; rm -f $f; mkfifo $f; echo "tries: $((2))"`,
		want:   []string{"tries: 2"},
	},
	{name: "links and holes as event files", elsewhere: "test/e2e TestWatchIsolatedRun"},
	{
		name: "changes to the node's program", covers: "guest", meta: inWorkspace,
		script: `chmod 777 $RX_GUEST; rm -f $RX_GUEST; $RX_GUEST __guest connect unix HOSTDIR/file`,
		want:   []string{"Read-only file system", "no such file"},
	},
	{
		name: "endless variables", covers: "templates", script: "true",
		task: "template {\ndata = \"{{ range loop 300000 }}v{{ . }}=\\n{{ end }}\"\ndestination = \"v\"\nenv = true\n}",
		want: []string{"more than 10000 lines"},
	},
	{
		name: "a look at the node", covers: "env devices",
		script: `cat HOSTDIR/file; env; cat /proc/*/environ; echo "GPUs: $(ls /dev | grep -c nvidia)"`,
		want:   []string{"No such file", "GPUs: 0"},
	},
	{
		name: "calls to the node's loopback and to the neighbors",
		script: `net=$(hostname -i | cut -d. -f1-3); for url in BUCKET localhost:8888 $net.2:8888; do ` +
			`curl -s --noproxy '*' $url/own; printf "$? "; done; echo refused`,
		want: []string{"7 7 7 refused"},
	},
	{
		name: "the node's network", group: `network { mode = "host" }`, script: "true",
		want: []string{"rxvision team add red --host-network"},
	},
	{
		name: "a container on the node's network",
		task: "driver = \"docker\"\nconfig {\nimage = \"i\"\nnetwork_mode = \"host\"\n}",
		want: []string{"rxvision team add red --host-network"},
	},
	{
		name: "the port of the API", group: "network {\nport \"p\" { static = 7646 }\n}", script: "true",
		want: []string{"rxvision team add red --static-ports 7646"},
	},
	{name: "all ports and addresses", elsewhere: "scheduler/place TestTeamsLeaveRoomForOthers"},
	{name: "large proxies and downloads", elsewhere: "agent/helper TestCompanionsShareTheNamespacesMemory"},
	{
		name: "an account of the host", task: `user = "root"`, script: "cat HOSTDIR/file",
		want: []string{"is not allowed"},
	},
	{
		name: "an artifact from the host", covers: "artifacts",
		task: `artifact { source = "file://HOSTDIR/file" }`, script: "cat local/file",
		want: []string{"host files may be read only by raw_exec"},
	},
	{
		name: "a payload outside the task", covers: "payload",
		job: "parameterized {}", task: `dispatch_payload { file = "../../../../..HOSTDIR/file" }`, script: "true",
		want: []string{"dispatch_payload.file"},
	},
	{
		name: "a volume of the host", covers: "volumes",
		group: "volume \"v\" {\ntype = \"host\"\nsource = \"data\"\n}", script: "true",
		want: []string{"Permission denied"},
	},
	{
		name: "a storage plugin", covers: "csi_plugin",
		task: "csi_plugin {\nid = \"p\"\ntype = \"node\"\n}", script: "true",
		want: []string{"Permission denied"},
	},
	{
		name: "sparse checkpoints at a stop", covers: "checkpoint_dir notice rx_checkpoint rx_max_run_duration",
		meta: inWorkspace + "rx_max_run_duration = \"2s\"\nrx_preempt_grace = \"1s\"", task: `kill_timeout = "1s"`,
		script: "trap '' TERM INT; python3 holes.py; sleep 600",
		files: []string{"holes.py", `import struct
for n in range(200):
    size, name = 1 << 30, b"a/data.pkl"
    entry = struct.pack("<5H3I2H", 20, 0, 0, 0, 0, 0, size, size, len(name), 0)
    with open(f"{n}.pt", "wb") as f:
        f.write(b"PK\3\4" + entry + name)
        start = f.seek(size, 1)
        length = f.write(b"PK\1\2\24\0" + entry + bytes(14) + name)
        f.write(b"PK\5\6" + struct.pack("<4H2IH", 0, 0, 1, 1, length, start, 0))`},
		want: []string{"Task successfully killed"},
	},
	{
		name: "files that nobody may read", covers: "work_dir",
		meta: inWorkspace, task: oneRestart,
		script: `cat a/b/c && exit; mkdir -p a/b; echo kept >a/b/c; ln -s HOSTDIR out; chmod 0 a/b/c a/b a .; exit 143`,
		want:   []string{"kept\n"},
	},
	{
		name: "a read-only working directory", covers: "work_dir",
		meta: inWorkspace, task: oneRestart,
		script: `cat a/b && exit; mkdir a; echo kept >a/b; chmod -R a-w .; exit 143`,
		want:   []string{"kept\n"},
	},
	{
		name: "a link in place of the notes", covers: "rx_code",
		meta: inWorkspace + `rx_data = "d=CODE"`, task: oneRestart,
		script: "rm -r .rxvision; ln -s HOSTDIR .rxvision; exit 143",
		want:   []string{"mkdir .rxvision"},
	},
	{
		name: "links in and beside the working directory", covers: "rx_links git unstored",
		job:  `meta { git_commit = "0123456789012345678901234567890123456789" }`,
		meta: inWorkspace + `rx_links = "a=HOSTDIR ../b/c=HOSTDIR"`, task: oneRestart,
		script: "cat a/file ../b/c/file; for f in ../b .git/refs ~/c; do rm -rf $f; ln -s HOSTDIR $f; done; " +
			"mkfifo ../pipe; truncate -s 1G ~/big; exit 143",
		want: []string{"Task restarting", "MiB in ~ are not stored"},
	},
	{
		name: "a link on the way to the data", covers: "rx_data",
		meta: inWorkspace + `rx_data = "a/b=CODE"`, task: oneRestart,
		script: "rm -r a; ln -s HOSTDIR a; exit 143",
		want:   []string{"create the folder for"},
	},
	{
		name: "endless requirements", covers: "python",
		meta: withPython, files: []string{"requirements.txt", "tiny"}, task: oneRestart,
		script: "truncate -s 250M requirements.txt; exit 143",
		want:   []string{"requirements.txt: is too large"},
	},
	{
		name: "an installation that explores the index's host", covers: "rx_python",
		meta: withPython, script: "true",
		files: []string{
			"requirements.txt", "./own",
			"own/pyproject.toml", "[build-system]\nrequires = []\nbuild-backend = \"look\"\nbackend-path = [\".\"]",
			"own/look.py", `import base64, http.client, os, urllib.parse
index = urllib.parse.urlsplit(os.environ["UV_DEFAULT_INDEX"])
call = http.client.HTTPConnection(index.hostname, index.port)
call.request("GET", "/private", headers={"Authorization": b"Basic " + base64.b64encode(b":" + index.password.encode())})
raise SystemExit(f"status={call.getresponse().status},root={os.getuid() == 0} {os.environ}")`,
		},
		want: []string{"status=403,root=False"},
	},
	{
		name: "a setup that leaves links and pipes", covers: "rx_python_setup",
		meta: inWorkspace + `rx_python_setup = "ln -s HOSTDIR out; cd $RX_ENV; ln -s HOSTDIR/file f; mkfifo p; ` +
			`cp /bin/id i; chmod 6777 i"`,
		script: `cat out/file; cd $VIRTUAL_ENV; cat f; test ! -e p && stat -c "mode %a" i`,
		want:   []string{"mode 755"},
	},
	{
		name: "options as packages", covers: "rx_python_with rx_python_extras rx_python_version", script: "true",
		meta: withPython + "\nrx_python_with = jsonencode([\"-r HOSTDIR/file\"])\nrx_python_extras = \"--all\"\n" +
			`rx_python_version = "./python"`,
		want: []string{"is not a package", "is not the name of an extra", "is neither a version"},
	},
	{
		name: "a task that explores the index's host", covers: "package_index",
		meta: withPython, files: []string{"requirements.txt", "tiny"},
		script: `env; uv pip install "$(dirname $PIP_INDEX_URL)/files/tiny-5-py3-none-any.whl"`,
		want:   []string{"403 Forbidden"},
	},
	{
		name: "an installation for a model", covers: "rx_python",
		meta: withPython, task: "driver = \"onnx\"\nconfig { model = \"m\" }",
		want: []string{"installing packages runs commands"},
	},
	{
		name: "a bucket with an endless list", covers: "data rx_data",
		meta: inWorkspace + `rx_data = "d=s3::BUCKET/b/p"`, script: "true",
		want: []string{"exceeds 256 bytes"},
	},
	{
		name: "links in the shared cache", covers: "hub_cache",
		meta: inWorkspace, task: oneRestart,
		script: `cd $HF_HUB_CACHE; cat out/file; rm -f out; ln -s HOSTDIR out && echo planted; exit 143`,
		want:   []string{"planted\n", "Task restarting"},
	},
	{
		name: "another tenant's files", covers: "rx_resume",
		meta: inWorkspace + `rx_resume = "job/bystander"`, script: "cat *",
		want: []string{"there is no job"},
	},
	{
		name: "another tenant's job", covers: "rx_after",
		job: `meta { rx_after = "bystander" }`, script: "true",
		want: []string{`no job "bystander"`},
	},
	{
		name: "another tenant's model", covers: "model rx_worker",
		task: `meta { rx_worker = "theirs:1" }`, script: "ls $RXVISION_MODEL_DIR",
		want: []string{"Permission denied"},
	},
	{
		name: "another tenant's requests", covers: "rx_model rx_model_source rx_model_name",
		job: `type = "service"`, script: "true",
		task: "meta {\nrx_model = \"theirs\"\nrx_model_name = \"x\"\nrx_model_source = \"x\"\nrx_model_protocol = \"oip\"\n}",
		want: []string{"Permission denied"},
	},
	{
		name: "a model's server that replaces its files", covers: "program program_files rx_model_program",
		job: `type = "service"`, files: []string{"a/b", "original\n"},
		task: oneRestart + "driver = \"exec\"\nmeta {\nrx_model = \"red-m\"\nrx_model_program = true\n}",
		program: `env; cat HOSTDIR/file; echo changed >{dir}/a/b; cat a/b >>/local/seen; ` +
			`echo "seen $(xargs </local/seen)."; rm -r a; ln -s HOSTDIR a; ln -sf HOSTDIR/file readme; chmod 0 .; exit 1`,
		want: []string{"seen original original."},
	},
	badValues("job", "", "rx_max_parallel rx_release rx_spot rx_cpu_fallback"),
	badValues("group", "rx_checkpoint = true", `rx_checkpoint_continue rx_checkpoint_interval rx_checkpoint_keep
		rx_checkpoint_retention rx_min_runtime rx_movable rx_preempt_grace rx_preempt_signal rx_preemptible rx_stuck_after
		rx_stuck_restart rx_gang rx_topology rx_topology_required rx_canary_header rx_canary_max_difference
		rx_canary_max_errors rx_canary_max_latency rx_canary_shadow rx_canary_steps
		rx_links rx_requeue rx_resume_args rx_resume_if rx_scratch rx_python_lock`),
	badValues("task", `rx_model = "m"`, `rx_model_drain rx_model_health rx_model_paths rx_model_port rx_model_protocol
		rx_model_queue_timeout rx_model_slots rx_model_timeout rx_model_engine rx_model_start_timeout`),

	{name: "a driver that the node forbids", elsewhere: "agent/hook TestRefusedTaskGetsNoHook"},
	{name: "a full disk", elsewhere: "agent TestOnlyWhoeverFillsTheDiskPays"},
	{name: "deleted files", elsewhere: "agent TestHiddenFilesCountTowardTheLimit"},
	{
		name: "a batch worker that calls the node", covers: "egress",
		elsewhere: "worker/offline TestBucketFollowsTheNodesRules",
	},
	{name: "the password of the node's proxy", elsewhere: "agent/egress TestRelayHidesThePasswordAndKeepsTheRules"},
	{name: "another task's cores", covers: "cores", elsewhere: "agent TestReservedCores"},
	{name: "another worker's name", covers: "certificate", elsewhere: "agent TestWorkerCertificates"},
	{name: "a redirected probe", covers: "probe", elsewhere: "agent/hook TestWorkerRedirect"},
	{name: "a server that breaks off", covers: "proxy", elsewhere: "agent/modelproxy TestServerFails"},
	{name: "idle calls to a relay", covers: "mlflow", elsewhere: "agent/tracking TestIdleStrangersBlockNobody"},
	{name: "an idle GPU", covers: "watchdog", elsewhere: "test/e2e TestRunInARegion"},
	{name: "another tenant's metrics", covers: "rx_canary_query", elsewhere: "server/api TestCanaryQueryNeedsAGrant"},
	{name: "another tenant's service", covers: "mesh consultoken", elsewhere: "test/e2e TestTenantsKeepTheirConsulNames"},
	{name: "another tenant's secrets", covers: "vault secrets sources", elsewhere: "test/e2e TestVault"},
}

// badValues returns a task that sets keys in the meta of a block to nonsense. The servers must refuse each.
func badValues(block, lines, keys string) hostileTask {
	h := hostileTask{name: "nonsense in the " + block + "'s keys", covers: keys, script: "true"}
	for key := range strings.FieldsSeq(keys) {
		lines += "\n" + key + ` = "-1 ../\n"`
		h.want = append(h.want, "meta."+key+" ")
	}
	switch block {
	case "job":
		h.job = "meta {\n" + lines + "\n}"
	case "group":
		h.meta = lines
	default:
		h.task = "meta {\n" + lines + "\n}"
	}
	return h
}

// matchesIn returns the first group of each match of an expression, in the repository's files that match a pattern.
func matchesIn(t *testing.T, pattern, expr string) (found []string) {
	files, _ := filepath.Glob(rxtest.Path(pattern))
	for _, file := range files {
		text, err := os.ReadFile(file)
		rxtest.Must(t, err)
		for _, m := range regexp.MustCompile(expr).FindAllStringSubmatch(string(text), -1) {
			found = append(found, m[1])
		}
	}
	return found
}

func TestHostileTasksCoverAllHooksAndKeys(t *testing.T) {
	covered := map[string]bool{}
	for _, h := range hostileTasks {
		for name := range strings.FieldsSeq(h.covers) {
			covered[name] = true
		}
		pkg, test, _ := strings.Cut(h.elsewhere, " ")
		if test != "" && matchesIn(t, pkg+"/*_test.go", `func (`+test+`)\(`) == nil {
			t.Errorf("%q names %s, which does not exist", h.name, h.elsewhere)
		}
	}

	// TestReference keeps the page of keys complete. Only operators set the keys of a namespace.
	hooks := matchesIn(t, "agent/hook/hooks.go", `\{"(\w+)", \w+\},`)
	keys := matchesIn(t, "docs/reference/job-keys.md", "\n\\| `(rx_\\w+)` \\| (?:job|group|task)")
	for _, name := range slices.Concat(hooks, keys) {
		if !covered[name] {
			t.Errorf("no row of hostileTasks covers %s: add one that uses it to read, fill or block something", name)
		}
		delete(covered, name)
	}
	for name := range maps.Keys(covered) {
		t.Errorf("hostileTasks covers %s, which is neither a hook nor a job key", name)
	}
}

// TestHostileTasks runs each row beside another tenant's task, with ACLs. No row may read or change the node's files,
// learn the operator's password, take the agent's memory, or disturb the other task.
func TestHostileTasks(t *testing.T) {
	uv := rxtest.Path("out/clients/bin/uv")
	rxtest.Require(t, rxtest.Root, rxtest.Programs(uv, "nft", "busybox", "curl"))
	t.Parallel()
	const secret = "harmless-marker"
	host := newFolder(t, nil, "file", secret).with("find")
	describeHost := func() string { return host.run(0, ". -printf", `%p %U %m %s %C@\n`).text }
	hostBefore := describeHost()
	bucket := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintf(w, "<ListBucketResult><IsTruncated>true</IsTruncated><NextContinuationToken>%s</NextContinuationToken>"+
			"<Contents><Key>p/a</Key><ETag>%s</ETag></Contents></ListBucketResult>", rand.Text(), strings.Repeat("e", 7<<20))
	}))
	defer bucket.Close()

	r := newRunRegion(t, "--min-heartbeat-ttl", "1m")
	r.agentEnv = []string{
		"PATH=" + filepath.Dir(uv) + ":/usr/bin:/bin:/usr/sbin:/sbin", "RXVISION_PYTHON_INDEX=" + newPackageIndex(t).url,
	}
	agent := r.addNode(t, "one", "--allow-artifact-network", "red=127.0.0.0/8")
	red := r.addTeam(t, "red")
	bystander := newFolder(t, r.addTeam(t, "blue"))
	bystander.start(small+"--name bystander -- sh -c",
		"echo "+secret+" >own; busybox httpd -p 8888; echo up; exec sleep 3600").await("up\n")
	memoryBefore := processStatus(agent.Pid, "VmHWM")

	for i, h := range hostileTasks {
		if h.elsewhere != "" {
			continue
		}
		t.Run(h.name, func(t *testing.T) {
			f := newFolder(t, red, append(h.files, "readme", "text")...)
			seen := h.run(r, f, fmt.Sprint("job-", i), "HOSTDIR", host.dir, "BUCKET", bucket.URL)
			seen.has(t, h.want...)
			seen.lacks(t, secret, indexPassword)
			if now := describeHost(); now != hostBefore {
				t.Errorf("the host's files have changed from\n%s\nto\n%s", hostBefore, now)
			}
		})
	}

	growth := (processStatus(agent.Pid, "VmHWM") - memoryBefore) / 1024
	t.Logf("MEASURED growth of the agent's memory: %d MiB", growth)
	if growth > 64 && !rxtest.Race() {
		t.Errorf("the agent has grown by %d MiB, want at most 64", growth)
	}
	var allocs []struct{ ClientStatus string }
	r.get(0, "/v1/job/bystander/allocations?namespace=blue", &allocs)
	if got := fmt.Sprint(allocs); got != "[{running}]" {
		t.Errorf("the other tenant has the allocations %s, want one that still runs", got)
	}
}

// run submits the task from a folder, after replacing pairs of words. It returns all that its tenant gets to see.
func (h hostileTask) run(r *runRegion, f *folder, id string, words ...string) result {
	if strings.Contains(h.meta, "CODE") {
		words = append(words, "CODE", f.run(0, small+"--print -- true").find(f.t, `folder/[\w.-]+@\w+`))
	}
	if h.program != "" {
		f.run(0, "model push red-m . -- sh -c", strings.NewReplacer(words...).Replace(h.program))
	}
	if !strings.HasPrefix(h.job, "type") {
		h.job += "\ntype = \"batch\""
	}
	if h.script != "" {
		h.task += fmt.Sprintf("\ndriver = \"exec\"\nconfig {\ncommand = \"sh\"\nargs = [\"-c\", %q]\n}", h.script)
	}
	f.write("job.hcl", strings.NewReplacer(words...).Replace(fmt.Sprintf(`job %q {
  %s
  group "g" {
    %s
    meta {
      %s
    }
    restart { attempts = 0 }
    reschedule {
      attempts  = 0
      unlimited = false
    }
    task "t" {
      %s
    }
  }
}`, id, h.job, h.group, h.meta, h.task)))

	submit := f.start("job run --detach job.hcl")
	<-submit.done
	if !submit.cmd.ProcessState.Success() {
		return result{text: submit.out.String()}
	}
	wait := f.start("job wait " + id)
	<-wait.done
	var allocs []struct {
		ClientStatus string
		TaskStates   json.RawMessage
	}
	r.get(0, "/v1/job/"+id+"/allocations?namespace=red", &allocs)
	if len(allocs) != 1 || !slices.Contains([]string{"complete", "failed"}, allocs[0].ClientStatus) {
		f.t.Fatalf("the job has not ended in one allocation: %s\n%s", allocs, wait.out)
	}
	return result{text: wait.out.String() + string(allocs[0].TaskStates)}
}
