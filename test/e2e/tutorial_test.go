package e2e

import (
	"context"
	"math"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// tutorialGuide is run by TestTutorial, because the sandbox of TestGuides cannot download packages.
const tutorialGuide = "tutorial.md"

// dependsOnCPU matches the parts of the tutorial's output that may differ between machines: the figures, and the
// answer of the broken version. checkTutorialScores checks what the page concludes from them.
var dependsOnCPU = regexp.MustCompile(`\d+\.\d+|Pullover`)

// TestTutorial runs the tutorial's commands, and saves its pictures in out/console. In place of `make run`, which
// TestReadme covers, it starts the same platform without root and on free ports.
func TestTutorial(t *testing.T) {
	rxtest.Require(t, rxtest.Part("tutorial"))
	p := newRootlessPlatform(t, "--demo")
	p.env = append(p.env, "PATH=/usr/local/bin:/usr/bin:/bin") // an installed micromamba saves a download from GitHub
	p.start()

	page := readGuideFile(t, rxtest.Path("docs/start/"+tutorialGuide))
	steps, err := parseGuide(strings.ReplaceAll(page, "127.0.0.1:8080", p.addrs["gateway-addr"]))
	rxtest.Must(t, err)
	if command, _, _ := strings.Cut(steps[0].command, "#"); strings.TrimSpace(command) != "make run" {
		t.Fatalf("the first command is %q, want make run", command)
	}

	ctx, cancel := context.WithTimeout(t.Context(), guideTimeout)
	defer cancel()
	shell := exec.CommandContext(ctx, "bash", "-o", "pipefail")
	shell.Dir = root
	shell.Env = append(guideEnv(t), "NOMAD_ADDR="+p.http(), "RXVISION_GATEWAY="+p.addrs["gateway-addr"])
	sh := startGuideShell(t, shell, t.TempDir())

	var transcript strings.Builder
	for _, step := range steps[1:] {
		for i, line := range step.want {
			step.want[i] = dependsOnCPU.ReplaceAllString(line, "...")
		}
		sh.run(step)
		out := readGuideFile(t, sh.logs[step.command])
		t.Log(out)
		transcript.WriteString(out)
	}
	checkTutorialScores(t, result{text: transcript.String()})

	sh.run(guideStep{command: "cd server/console && node_modules/.bin/playwright test --config browser tutorial.spec"})
}

// checkTutorialScores checks that versions 1 and 3 are as accurate as in training, and that version 2 is far worse.
func checkTutorialScores(t *testing.T, transcript result) {
	accuracyAfter := func(pattern string) float64 {
		words := strings.Fields(transcript.find(t, pattern+`\S+ +accuracy [\d.]+`))
		value, err := strconv.ParseFloat(words[len(words)-1], 64)
		rxtest.Must(t, err)
		return value
	}

	const tolerance = 0.015 // rounding may change the answer for one picture in 100
	for version, lastEpoch := range map[string]string{"1": "10", "3": "30"} {
		got := accuracyAfter("evaluate-clothes-" + version)
		want := accuracyAfter("epoch " + lastEpoch + ": loss ")
		if math.Abs(got-want) > tolerance {
			t.Errorf("version %s has an accuracy of %v, want %v as in training", version, got, want)
		}
	}
	if got := accuracyAfter("evaluate-clothes-2"); got > 0.45 {
		t.Errorf("version 2 has an accuracy of %v, want at most 0.45", got)
	}
}
