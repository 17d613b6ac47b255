package teamcmd

import (
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client/apitype"
)

// In these tables, a zero result stands for an error.

func TestParseLifetime(t *testing.T) {
	for text, want := range map[string]time.Duration{
		"30d": 720 * time.Hour, "90m": 90 * time.Minute, "30": 0, "0d": 0, "-1h": 0, "999999d": 0, "never": 0,
	} {
		if got, err := parseLifetime(text); got != want || (err != nil) != (want == 0) {
			t.Errorf("%q: got %s and error %v, want %s", text, got, err, want)
		}
	}
}

func TestParseRate(t *testing.T) {
	for text, want := range map[string]int64{"10/s": 600, "30/m": 30, "10": 0, "0/s": 0, "1/h": 0, "0.5/s": 0} {
		if got, err := parseRate(text); got != want || (err != nil) != (want == 0) {
			t.Errorf("%q: got %d and error %v, want %d", text, got, err, want)
		}
	}
}

func TestReadValue(t *testing.T) {
	for input, want := range map[string]string{
		"a\n": "a", "a\r\n": "a", " a\nb \n\n": " a\nb \n", "\n": "", "\xff": "", strings.Repeat("a", 1<<17): "",
	} {
		cmd := new(cobra.Command)
		cmd.SetIn(strings.NewReader(input))
		if got, err := readValue(cmd, "NAME"); got != want || (err != nil) != (want == "") {
			t.Errorf("%.20q: got %q and error %v, want %q", input, got, err, want)
		}
	}
}

func TestFindKey(t *testing.T) {
	keys := []apitype.Key{
		{AccessorID: "1", Name: "4"},
		{AccessorID: "2", Name: "twice"},
		{AccessorID: "3", Name: "twice"},
		{AccessorID: "4", Name: "once"},
	}
	for text, want := range map[string]string{"once": "4", "4": "4", "twice": "", "none": ""} {
		if got, err := findKey(keys, text); got.AccessorID != want || (err != nil) != (want == "") {
			t.Errorf("%q: got %q and error %v, want %q", text, got.AccessorID, err, want)
		}
	}
}
