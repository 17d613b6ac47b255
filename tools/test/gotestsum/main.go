// Command gotestsum completes the summary of gotestsum, which this module pins. It reads the events of `go test -json`
// from standard input, and prints the measurements and the skipped tests. Tests that package rxtest leaves to another
// tier are counted, but are not skips.
//
// It fails if no test ran. With CI=true, it also fails on any skip that the file in its argument does not list. That
// way a missing dependency cannot pass for a green run.
package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"strings"
)

const modulePrefix = "github.com/rxvision/rxvision/"

var (
	// measurement matches a measurement, printed directly or through testing.T.Log.
	measurement = regexp.MustCompile(`(?m)^\s*(?:\S+\.go:\d+: )?((?:MEASURED|FIRST_ANSWER) .*)`)
	// framing matches the lines that package testing prints around a test's output.
	framing = regexp.MustCompile(`(?m)^\s*(=== |--- SKIP).*`)
	// listedSkip matches a line of the form `package TestName # reason`.
	listedSkip = regexp.MustCompile(`(?m)^([^#\s]+ \S+) # \S`)
)

func main() {
	skips, err := os.ReadFile(os.Args[1])
	if err == nil {
		err = summarize(os.Stdin, os.Stdout, string(skips), os.Getenv("CI") == "true")
	}
	if err != nil {
		fmt.Println(err)
		os.Exit(1)
	}
}

func summarize(in io.Reader, out io.Writer, skips string, strict bool) error {
	outputs := map[string][]byte{} // by "package TestName"
	counts := map[string]int{}     // by result
	unlisted := 0
	lines := bufio.NewScanner(in)
	lines.Buffer(nil, 16<<20)
	for lines.Scan() {
		var e struct{ Action, Package, Test, Output string }
		if err := json.Unmarshal(lines.Bytes(), &e); err != nil {
			return fmt.Errorf("go test printed a line that is not an event: %s", lines.Text())
		}
		name := strings.TrimPrefix(e.Package, modulePrefix) + " " + e.Test
		outputs[name] = append(outputs[name], e.Output...)
		if e.Action != "pass" && e.Action != "fail" && e.Action != "skip" {
			continue
		}

		output := string(outputs[name])
		delete(outputs, name)
		printMeasurements(out, output)
		if e.Test == "" {
			continue
		}
		if e.Action == "skip" && strings.Contains(output, "OTHER_TIER ") {
			e.Action = "other tier"
		}
		counts[e.Action]++
		if e.Action != "skip" {
			continue
		}
		reason := skipReason(output)
		if strict && !isListed(skips, name) {
			unlisted++
			reason += "  <- not listed in the file of allowed skips"
		}
		fmt.Fprintf(out, "skipped %s: %s\n", name, reason)
	}
	for _, unfinished := range outputs {
		printMeasurements(out, string(unfinished))
	}

	fmt.Fprintf(out, "%d passed, %d failed, %d skipped; %d tests belong to other tiers\n",
		counts["pass"], counts["fail"], counts["skip"], counts["other tier"])
	switch {
	case unlisted > 0:
		return fmt.Errorf("%d skips are not listed: install the missing dependencies, or list them with a reason", unlisted)
	case counts["pass"]+counts["fail"]+counts["skip"] == 0:
		return errors.New("no test ran")
	}
	return lines.Err()
}

// skipReason returns the last line that a skipped test has printed.
func skipReason(output string) string {
	text := strings.TrimSpace(framing.ReplaceAllString(output, ""))
	return strings.TrimSpace(text[strings.LastIndexByte(text, '\n')+1:])
}

// printMeasurements prints nothing in the quick tier, whose tests are too short and crowded to measure anything.
func printMeasurements(out io.Writer, output string) {
	if os.Getenv("RXVISION_TEST_TIER") == "quick" {
		return
	}
	for _, m := range measurement.FindAllStringSubmatch(output, -1) {
		fmt.Fprintln(out, m[1])
	}
}

// isListed reports whether skips lists a test or one of its parents.
func isListed(skips, name string) bool {
	for _, m := range listedSkip.FindAllStringSubmatch(skips, -1) {
		if strings.HasPrefix(name+"/", m[1]+"/") {
			return true
		}
	}
	return false
}
