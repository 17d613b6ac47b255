// Package bench measures a served model for `rxvision bench`; see Run. It prepares inference requests for package
// loadtest and reports the results. The benchmarks in rxlab use the same requests and reports.
package bench

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/internal/cli"
)

// Flags are the settings common to all benchmarks.
type Flags struct {
	Out    string        // JSON file for the figures; empty for none
	JSON   io.Writer     // also receives the figures; nil for none
	Commit string        // commit to record in the JSON file
	Each   time.Duration // duration of each measurement
}

// Register adds the flags to set.
func (f *Flags) Register(set *pflag.FlagSet) {
	set.StringVar(&f.Out, "out", "", "JSON file to write the results to (default: none)")
	set.StringVar(&f.Commit,
		"commit", "", "commit to record with the results (default: the commit this program was built from)")
	set.DurationVar(&f.Each, "each", 5*time.Second, "duration of each measurement")
}

// Figure is one measured value. Peer names another system that was measured in the same run for comparison, and
// PeerValue is that system's result. Target is optional.
type Figure struct {
	Metric    string  `json:"metric"`
	Value     float64 `json:"value"`
	Unit      string  `json:"unit"`
	Peer      string  `json:"peer,omitempty"`
	PeerValue float64 `json:"peer_value,omitempty"`
	Spread    Spread  `json:"spread,omitzero"`
	Target    Goal    `json:"-"`
}

// Spread holds the lowest and the highest ratio to a peer, over the turns of a comparison.
type Spread struct {
	Lowest  float64 `json:"lowest"`
	Highest float64 `json:"highest"`
}

// SpreadOf compares two series with one value for each turn. A single turn has no spread, and returns the zero value.
func SpreadOf[T float64 | time.Duration](ours, peers []T) Spread {
	var ratios []float64
	for i := range min(len(ours), len(peers)) {
		if peers[i] != 0 {
			ratios = append(ratios, float64(ours[i])/float64(peers[i]))
		}
	}
	if len(ratios) < 2 {
		return Spread{}
	}
	return Spread{slices.Min(ratios), slices.Max(ratios)}
}

// String formats the spread. It calls the comparison a tie unless one side has won every turn.
func (s Spread) String() string {
	text := fmt.Sprintf("%.3g to %.3g", s.Lowest, s.Highest)
	if s.Lowest <= 1 && s.Highest >= 1 {
		text += ", a tie"
	}
	return text
}

// MarshalJSON adds the keys "target" and "met" to a figure that has a target.
func (f Figure) MarshalJSON() ([]byte, error) {
	type fields Figure // without this method
	if !f.HasTarget() {
		return json.Marshal(fields(f))
	}
	return json.Marshal(struct {
		fields
		Target string `json:"target"`
		Met    bool   `json:"met"`
	}{fields(f), f.Target.String(), f.Met()})
}

// Milliseconds returns a duration as a Figure.
func Milliseconds(metric string, d time.Duration) Figure {
	return Figure{Metric: metric, Value: float64(d.Microseconds()) / 1000, Unit: "ms"}
}

// Report collects and prints a benchmark's figures.
type Report struct {
	Out     io.Writer
	Figures []Figure
}

// Add records a figure and prints it.
func (r *Report) Add(f Figure) {
	r.Figures = append(r.Figures, f)
	line := fmt.Sprintf("%-52s %12.1f %-10s", f.Metric, f.Value, f.Unit)
	if f.Peer != "" {
		line += fmt.Sprintf(" %s %.1f, ratio %.2f", f.Peer, f.PeerValue, f.Value/f.PeerValue)
	}
	if f.Spread != (Spread{}) {
		line += " (" + f.Spread.String() + ")"
	}
	fmt.Fprintln(r.Out, strings.TrimRight(line, " "))
}

// reportFile is the JSON form of a Report.
type reportFile struct {
	Machine string   `json:"machine"`
	Commit  string   `json:"commit"`
	Figures []Figure `json:"figures"`
}

// Save ends a benchmark. It writes the figures to the file named by --out, if there is one, and prints the missed
// targets.
func (r *Report) Save(b Flags) error {
	defer r.printMisses()
	report := reportFile{Machine: Machine(), Commit: cmp.Or(b.Commit, cli.Build().Commit), Figures: r.Figures}
	if b.JSON != nil {
		if err := cli.PrintJSON(b.JSON, report); err != nil {
			return err
		}
	}
	if b.Out == "" {
		return nil
	}
	text, err := json.MarshalIndent(report, "", "  ")
	if err != nil {
		return err
	}
	fmt.Fprintln(r.Out, "figures:", b.Out)
	return WriteFile(b.Out, text)
}

// printMisses lists the figures that miss their targets. It prints nothing if no figure has a target.
func (r *Report) printMisses() {
	targets := 0
	var misses []Figure
	for _, f := range r.Figures {
		if f.HasTarget() {
			targets++
		}
		if !f.Met() {
			misses = append(misses, f)
		}
	}
	if targets == 0 {
		return
	}

	fmt.Fprintf(r.Out, "missed targets: %d of %d\n", len(misses), targets)
	for _, f := range misses {
		line := fmt.Sprintf("  %s: %.6g %s", f.Metric, f.Value, f.Unit)
		line = strings.TrimRight(line, " ") + ", target " + f.Target.String()
		if f.Peer != "" {
			line += fmt.Sprintf(" (%s: %.6g)", f.Peer, f.PeerValue)
		}
		fmt.Fprintln(r.Out, line)
	}
}

// WriteFile writes text and a newline to path, creating its directory if necessary.
func WriteFile(path string, text []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	return os.WriteFile(path, append(text, '\n'), 0o644)
}

// Machine describes this machine's CPUs and operating system.
func Machine() string {
	name := runtime.GOARCH
	if b, err := os.ReadFile("/proc/cpuinfo"); err == nil {
		for line := range strings.Lines(string(b)) {
			if k, v, ok := strings.Cut(line, ":"); ok && strings.TrimSpace(k) == "model name" {
				name = strings.TrimSpace(v)
				break
			}
		}
	}
	return fmt.Sprintf("%s, %d processors, %s", name, runtime.NumCPU(), runtime.GOOS)
}

// OwnCPU returns the CPU time used by this process.
func OwnCPU() (time.Duration, error) {
	var own syscall.Rusage
	err := syscall.Getrusage(syscall.RUSAGE_SELF, &own)
	return time.Duration(own.Utime.Nano() + own.Stime.Nano()), err
}

// FormatRate formats a rate with about three significant digits.
func FormatRate(v float64) string {
	if v < 100 {
		return fmt.Sprintf("%.1f", v)
	}
	return fmt.Sprintf("%.0f", v)
}

// FormatMillis formats a duration in milliseconds with about three significant digits.
func FormatMillis(d time.Duration) string {
	switch ms := float64(d) / float64(time.Millisecond); {
	case ms < 1:
		return fmt.Sprintf("%.3f", ms)
	case ms < 100:
		return fmt.Sprintf("%.1f", ms)
	default:
		return fmt.Sprintf("%.0f", ms)
	}
}

// FormatShape formats a shape, using ? for variable dimensions.
func FormatShape(shape []int64) string {
	var dims []string
	for _, d := range shape {
		dims = append(dims, strings.Replace(strconv.FormatInt(d, 10), "-1", "?", 1))
	}
	return cmp.Or(strings.Join(dims, "x"), "scalar")
}
