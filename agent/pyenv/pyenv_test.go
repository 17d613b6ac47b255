package pyenv

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestCondaUsesOnlyTheOperatorsChannels(t *testing.T) {
	s := Sources{Channels: []string{"conda-forge", "https://mirror/lab"}}
	for _, test := range []struct{ channels, specs, want string }{
		{"lab nodefaults", "a", "[--channel=https://mirror/lab --channel=conda-forge a] [] <nil>"},
		{"https://other/lab forge", "", "[--channel=conda-forge --channel=https://mirror/lab] [https://other/lab forge]"},
		{"", "lab::a=1", " https://mirror/lab::a=1]"},
		{"other", "other::a", "does not use the channel of other::a"},
	} {
		got := fmt.Sprint(s.condaArgs(strings.Fields(test.channels), strings.Fields(test.specs)))
		if !strings.Contains(got, test.want) {
			t.Errorf("%q with %q: got %s, want %s", test.specs, test.channels, got, test.want)
		}
	}
}

func TestCheckChannels(t *testing.T) {
	for channel, valid := range map[string]bool{
		"conda-forge": true, "https://mirror/lab": true, "": false, "https://u:p@mirror/lab": false,
		"https://mirror/t/token/lab": false,
	} {
		if err := CheckChannels([]string{channel}); (err == nil) != valid {
			t.Errorf("%q: got %v, want valid = %t", channel, err, valid)
		}
	}
}

func TestOnlyThePinnedToolIsCopied(t *testing.T) {
	pinned := tool{name: "uv", digests: []string{fmt.Sprintf("%x", sha256.Sum256([]byte("pinned")))}}
	other, right, target := t.TempDir(), t.TempDir(), t.TempDir()
	rxtest.Must(t, os.WriteFile(filepath.Join(other, "uv"), []byte("another version"), 0o755))
	t.Setenv("PATH", other+":"+right)
	if pinned.copyFromPath(target) {
		t.Fatal("another version was accepted")
	}

	rxtest.Must(t, os.WriteFile(filepath.Join(right, "uv"), []byte("pinned"), 0o755))
	if !pinned.copyFromPath(target) {
		t.Fatal("the pinned version was not found behind another one")
	}
	if got, _ := os.ReadFile(filepath.Join(target, "bin/uv")); string(got) != "pinned" {
		t.Errorf("got the program %q, want the pinned one", got)
	}
}

func TestCheckTorch(t *testing.T) {
	for _, test := range []struct{ version, cuda, driver, want string }{
		{"", "", "12.4", "<nil>"},
		{"2", "", "12.4", "has no CUDA"},
		{"2", "12.8", "12.4", "<nil>"},
		{"2", "9.2", "12.4", "<nil>"},
		{"2", "13.0", "12.4", "install a build of PyTorch for CUDA 12."},
		{"2", "13.0", "", "<nil>"},
	} {
		got := fmt.Sprint(CheckTorch(helper.Torch{Version: test.version, CUDA: test.cuda}, test.driver))
		if !strings.Contains(got, test.want) {
			t.Errorf("%+v: got %s", test, got)
		}
	}
}

func TestLockLeavesOutTheProjectItself(t *testing.T) {
	const folder = "[[packages]]\nname = %q\n[packages.directory]\npath = %q"
	own, vendored := fmt.Sprintf(folder, "app", "."), fmt.Sprintf(folder, "lib", "vendor/lib")
	if got := string(pylock([]helper.Package{{Lock: own}, {Lock: vendored}})); strings.Contains(got, own) ||
		!strings.Contains(got, vendored) {
		t.Errorf("got\n%s\nwant only the package lib", got)
	}
	if got := string(pylock([]helper.Package{{Lock: own}})); !strings.Contains(got, "packages = []") {
		t.Errorf("got\n%s\nwant an empty list, which the format requires", got)
	}
}

func TestCondaPackagesMustMatchTheirLock(t *testing.T) {
	locked := map[string]string{"a": "1"}
	if err := checkCondaDigests(locked, locked); err != nil {
		t.Error(err)
	}
	for _, installed := range []map[string]string{{"a": "2"}, {"a": "1", "b": "1"}, {"a": "1", "b": ""}} {
		if checkCondaDigests(installed, locked) == nil {
			t.Errorf("%v is accepted", installed)
		}
	}
}
