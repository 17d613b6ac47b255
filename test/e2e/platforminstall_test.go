package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// checkPreconditions runs the installer with several faults at once. It must report all of them.
func (p *platformJobs) checkPreconditions() {
	out := p.shell(`unset NOMAD_VAR_blobs
		export NOMAD_VAR_datacenters='["nowhere"]' VAULT_TOKEN=wrong CONSUL_HTTP_TOKEN=anonymous
		if ./install.sh "$HOME/refused" localhost; then exit 1; fi`)
	for _, want := range []string{
		"set NOMAD_VAR_blobs", "no node can run servers.nomad.hcl", "no node can run redis.nomad.hcl", "Failed to place",
		"cannot use Vault", "cannot use Consul", "nothing was changed",
	} {
		if !strings.Contains(out, want) {
			p.t.Errorf("the installer printed:\n%s\nwant %q", out, want)
		}
	}
}

// checkSecondInstall runs the installer again. It must keep the tokens and rules that it has created in Consul.
func (p *platformJobs) checkSecondInstall() {
	const list = `for name in server agent gateway; do vault kv get -field=token rxvision-kv/consul-$name | sha256sum; done
		consul acl binding-rule list`
	before := p.shell(list)
	p.shell("./install.sh " + p.dir + "/region localhost")
	if after := p.shell(list); after != before {
		p.t.Errorf("the second installation changed:\n%s\nto:\n%s", before, after)
	}
}

// checkRoleBinding checks that Vault refuses the servers' role to another job, and to their name in another namespace.
func (p *platformJobs) checkRoleBinding() {
	p.shell("nomad namespace apply other")
	for _, c := range []struct{ namespace, job, claim string }{
		{"default", "borrower", "nomad_job_id"}, {"other", "rxvision-servers", "nomad_namespace"},
	} {
		file := write(p.t, "borrower.nomad.hcl", fmt.Sprintf(`job %q {
  namespace = %q
  task "t" {
    driver = "raw_exec"
    vault { role = "rxvision-server" }
    config { command = "true" }
  }
}`, c.job, c.namespace))
		p.shell("nomad job run -detach " + file)
		p.await("Vault to refuse the job "+c.job, func() error {
			out, err := p.try("nomad job allocs -json -namespace " + c.namespace + " " + c.job)
			if err == nil && !regexp.MustCompile(c.claim+`\S* does not match`).MatchString(out) {
				err = fmt.Errorf("its allocations are %s", out)
			}
			return err
		})
		p.shell("nomad job stop -detach -purge -namespace " + c.namespace + " " + c.job)
	}
}

// watchMemory follows the peak memory of the platform's tasks. The returned function logs the peaks, and checks that
// each leaves a quarter of the task's memory free.
func (p *platformJobs) watchMemory() (check func()) {
	patterns := map[string]string{"drill": `^\S*/rxvision\S* recovery drill `}
	for _, part := range platformParts {
		if !slices.Contains([]string{"worker", "consul", "vault", "nomad"}, part.name) {
			patterns[part.name] = part.pattern
		}
	}
	compiled := map[string]*regexp.Regexp{}
	for task, pattern := range patterns {
		compiled[task] = regexp.MustCompile(pattern)
	}

	peaks := map[string]int{} // in KiB
	l := &platformLoad{done: make(chan struct{})}
	l.every(p.t, 2*time.Second, func() {
		for _, pid := range p.find("") {
			line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid)) // empty if the process has exited
			for task, re := range compiled {
				if re.MatchString(strings.ReplaceAll(string(line), "\x00", " ")) {
					peaks[task] = max(peaks[task], peakMemory(pid))
				}
			}
		}
	})
	p.t.Cleanup(l.running.Wait)

	return func() {
		l.stop()
		limits := p.memoryLimits()
		for _, task := range slices.Sorted(maps.Keys(patterns)) {
			peak := peaks[task] >> 10
			p.t.Logf("MEASURED %s: peak memory %d of %d MiB", task, peak, limits[task])
			if limits[task] == 0 || peak > limits[task]*3/4 {
				p.t.Errorf("%s used %d MiB, want at most three quarters of its %d MiB", task, peak, limits[task])
			}
		}
	}
}

// memoryLimits returns the memory of the platform's tasks in MiB, by their names.
func (p *platformJobs) memoryLimits() (limits map[string]int) {
	out := p.shell(`for job in $(nomad operator api /v1/jobs | jq -r '.[] | select(.ParentID == "").ID'); do
		nomad operator api "/v1/job/$job"; done | jq -s '[.[].TaskGroups[].Tasks[] | {(.Name): .Resources.MemoryMB}] | add'`)
	if err := json.Unmarshal([]byte(out), &limits); err != nil {
		p.t.Fatalf("%s: %v", out, err)
	}
	return limits
}

// peakMemory returns the sum of the peak resident sizes of a process and its descendants, in KiB. Pages that they
// share count several times.
func peakMemory(first int) (total int) {
	for _, pid := range processTree(first) {
		total += processStatus(pid, "VmHWM")
	}
	return total
}

// processStatus returns a number from the status of a process, or 0 if the process has exited. Sizes are in KiB.
func processStatus(pid int, field string) (n int) {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if _, rest, ok := strings.Cut(string(status), field+":"); ok {
		n, _ = strconv.Atoi(strings.Fields(rest)[0]) // the kernel writes a number
	}
	return n
}

// processTree returns some processes and their descendants, each once.
func processTree(pids ...int) []int {
	children := map[int][]int{}
	entries, _ := os.ReadDir("/proc")
	for _, entry := range entries {
		if child, err := strconv.Atoi(entry.Name()); err == nil {
			parent := processStatus(child, "PPid")
			children[parent] = append(children[parent], child)
		}
	}

	tree := slices.Clone(pids)
	for i := 0; i < len(tree); i++ {
		for _, child := range children[tree[i]] {
			if !slices.Contains(pids, child) {
				tree = append(tree, child)
			}
		}
	}
	return tree
}
