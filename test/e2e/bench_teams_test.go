package e2e

import (
	"bytes"
	"image"
	"image/color"
	"image/jpeg"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestBenchTeams compares a team's private networks with the node's network, which teams had in release 0.4.0. Each
// build has a lab of three hosts, and the labs take turns.
func TestBenchTeams(t *testing.T) {
	rxtest.Require(t, rxtest.Part("bench-teams"), rxtest.Root)
	private, shared := newTeamLab(t, currentPackage), newTeamLab(t, previousPackage)
	figures := earlierFigures(t, "teams")

	const run = "rxvision run --dir code --memory 200 "
	const deploy = "rxvision model deploy fashion /usr/share/rxvision/fashion.onnx"
	const since = `awk "BEGIN { print \"figure\", $EPOCHREALTIME - $start }"`
	const load = `source /project/day/functions.sh; start=$EPOCHREALTIME; ` +
		`answers=$(call '8080/v1/models/fashion/classify#[1-1000]' --parallel --parallel-max 8 --no-progress-meter ` +
		`-H 'Content-Type: image/jpeg' --data-binary @/srv/shared/photo.jpg -w '\n%{http_code}\n' | grep -cx 200) && ` +
		`((answers == 1000)) && awk "BEGIN { print \"figure\", $answers / ($EPOCHREALTIME - $start) }"`
	for _, part := range []struct {
		name, setup, script string // the script prints "figure NUMBER"
		rounds              int
	}{
		{
			name: "first_line_seconds", setup: "true", rounds: 15,
			script: `echo "print('first', 'line', $RANDOM)" >code/main.py; sleep 1; start=$EPOCHREALTIME; ` + run +
				`-- python3 main.py | { grep -m1 'first line' && ` + since + `; cat; }`,
		},
		{
			name: "sweep_seconds", setup: "true", rounds: 5,
			script: `start=$EPOCHREALTIME; ` + run + `--sweep n=1..100 -- true {n} && ` + since,
		},
		{"photos_per_second", deploy, load, 7},
		{
			name: "all_reduce_mb_per_second", setup: "cp /project/all_reduce.py code", rounds: 5,
			script: run + "--memory 2G --nodes 2 --gpus 1 -- /usr/local/src/bin/python all_reduce.py",
		},
	} {
		t.Run(part.name, func(t *testing.T) {
			for _, l := range []*hostLab{private, shared} {
				l.server.expect(part.setup)
				l.figure(part.script) // fills the caches
			}

			var ours, theirs, ratios []float64
			for i := range part.rounds {
				ours = append(ours, private.figure(part.script))
				theirs = append(theirs, shared.figure(part.script))
				ratios = append(ratios, ours[i]/theirs[i])
			}

			for suffix, values := range map[string][]float64{"_rxvision": ours, "_peer": theirs, "_ratio": ratios} {
				slices.Sort(values)
				figures[part.name+suffix] = values[part.rounds/2]
			}
			t.Logf("MEASURED %.3f against %.3f; ratios %.2f", ours[part.rounds/2], theirs[part.rounds/2], ratios)
		})
	}
	writeFigures(t, "teams", figures)
}

// newTeamLab returns a running region whose commands apply to a team. Its tasks find PyTorch in /usr/local/src.
func newTeamLab(t *testing.T, deb string) *hostLab {
	l := newHostLab(t, deb)
	for _, h := range l.nodes {
		h.expect("mount --bind /files/torch /usr/local/src")
	}
	l.printed = l.server.output("rxvision server init", "The region is up.")
	l.joinNodes()
	l.workInTeam("vision")
	l.server.expect("mkdir code")

	photo := image.NewRGBA(image.Rect(0, 0, 640, 480))
	for y := range 480 {
		for x := range 640 {
			photo.Set(x, y, color.RGBA{uint8(x), uint8(x ^ y), uint8(x * y / 64), 255})
		}
	}
	var file bytes.Buffer
	rxtest.Must(t, jpeg.Encode(&file, photo, nil))
	rxtest.Must(t, os.WriteFile(filepath.Join(l.dir, "shared/photo.jpg"), file.Bytes(), 0o644))
	return l
}

// figure runs a script on the server's host, and returns the first number that it prints after "figure".
func (l *hostLab) figure(script string) float64 {
	text := l.find(l.server.output(script), `figure [\d.]+`)
	value, err := strconv.ParseFloat(strings.TrimPrefix(text, "figure "), 64)
	rxtest.Must(l.t, err)
	return value
}
