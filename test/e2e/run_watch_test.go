package e2e

import (
	"os"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestWatchIsolatedRun looks at a run that also plants links and an endless file, as each of two tenants.
func TestWatchIsolatedRun(t *testing.T) {
	rxtest.Require(t, rxtest.Root, rxtest.Programs("curl"))
	t.Parallel()
	r := newRunRegion(t, "--min-heartbeat-ttl", "1m")
	r.agentFlags, r.agentEnv = fakeGPUs(t)
	r.addNode(t, "one")
	red, blue := newFolder(t, r.addTenant("red", "")), newFolder(t, r.addTenant("blue", ""))
	get := func(f *folder, route string) result {
		const curl = `curl -si ${NOMAD_CACERT:+--cacert $NOMAD_CACERT} -H "X-Nomad-Token: $NOMAD_TOKEN" "$NOMAD_ADDR$0"`
		return f.with("sh").run(0, "-c", curl, "/v1/runs/"+route+"&namespace=red")
	}

	events, err := os.ReadFile(rxtest.Path("server/runs/testdata/logs/resumed/events.out.tfevents.0"))
	rxtest.Must(t, err)
	red.write("events", string(events), "train.sh", `cp events a.tfevents; echo '<script>' >page.html
ln -s /etc/passwd b.tfevents; ln -s /etc etc; ln -s ../main/secrets secrets; truncate -s 100G c.tfevents
echo up; exec sleep 600`)
	red.run(0, small+"--name older -- true")
	red.start(small + "--name watched --gpus 1 -- sh train.sh").await("up\n")

	check := func(t *testing.T) {
		rxtest.Await(t, "the curves and the use of resources", func() bool {
			hasGPU := strings.Contains(get(red, "usage/watched?").text, "GPUPercent")
			return hasGPU && strings.Contains(get(red, "curves/watched?").text, "is damaged")
		})
		var listed result
		rxtest.Await(t, "the metrics", func() bool {
			listed = red.run(0, "job runs")
			return strings.Contains(listed.text, "train/loss")
		})
		listed.matches(t, `^watched +[^ -].* 1 +\w+ +sh train.sh +.*train/loss 0.083333\nolder `)
		red.run(0, "job runs succeeded").lacks(t, "watched")
		get(red, "files/watched?").has(t, "page.html")
		get(red, "file/watched?limit=99&path=page.html").has(t, "<script>", "octet-stream", "attachment", "sandbox")
		for _, path := range []string{"b.tfevents", "etc/passwd", "etc", "secrets", "../main"} {
			get(red, "file/watched?limit=99&path="+path).matches(t, `^HTTP\S+ 40\d`)
			get(red, "files/watched?path="+path).matches(t, `^HTTP\S+ 40\d`)
		}

		blue.run(0, "job runs --namespace *").lacks(t, "watched")
		for _, kind := range []string{"curves", "usage", "files", "file"} {
			get(blue, kind+"/watched?limit=9&path=page.html").has(t, "Permission denied")
		}
	}
	t.Run("running", check)

	red.run(0, "job stop watched")
	<-red.start("job wait watched").done
	t.Run("stopped", check)

	red.run(0, "job stop --purge watched")
	t.Run("in the history", check)

	red.run(0, "job download watched *.html -o got")
	red.run(0, "job download watched *.html a.* -o got").has(t, "last download: 1 file")
	red.expectFile("got/page.html", "<script>\n")
}
