package driver

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.uber.org/goleak"

	"github.com/rxvision/rxvision/agent/unprivileged"
	"github.com/rxvision/rxvision/internal/interpolate"
	"github.com/rxvision/rxvision/internal/proc"
)

// TestMain lets the test binary double as a fake model server when its first argument is "worker".
func TestMain(m *testing.M) {
	proc.Main()
	unprivileged.Main(nil)
	interpolate.Main()
	if len(os.Args) > 1 && os.Args[1] == "worker" {
		args := os.Args[1:]
		spare := slices.Contains(args, "-spare")
		if spare {
			var err error
			if args, err = proc.Await(); err != nil {
				os.Exit(0)
			}
		}
		os.Exit(fakeWorker(args[1:], spare))
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		for _, mount := range []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified"} {
			_ = os.Remove(filepath.Join(mount, testCgroup)) // fails if a test left something in it
		}
		os.Exit(code)
	}))
}

// testCgroup separates the tasks of this test process from others on the machine.
var testCgroup = fmt.Sprintf("rxvision-test-%d.slice", os.Getpid())

func flagValue(args []string, name string) string {
	if i := slices.Index(args, name); i >= 0 && i+1 < len(args) {
		return args[i+1]
	}
	return ""
}

// cacheNames lists the artifact cache entries that are visible to this process.
func cacheNames() (names []string) {
	entries, _ := os.ReadDir(os.Getenv("TEST_CACHE"))
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

// filesIn reads all files under dir.
func filesIn(dir string) map[string]string {
	files := map[string]string{}
	_ = fs.WalkDir(os.DirFS(dir), ".", func(path string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			text, _ := os.ReadFile(filepath.Join(dir, path))
			files[path] = string(text)
		}
		return nil
	})
	return files
}

// fakeWorker serves /v2/health/ready and a workerReport. With -check it instead prints a result selected by the
// contents of the model file or ensemble configuration.
func fakeWorker(args []string, spare bool) int {
	file := flagValue(args, "-file")
	if file == "" {
		file = filepath.Join(flagValue(args, "-repository"), flagValue(args, "-model"), "config.pbtxt")
	}
	model, err := os.ReadFile(file)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	if dir := flagValue(args, "-prepare"); dir != "" {
		return fakePrepare(string(model), dir)
	}
	if slices.Contains(args, "-check") {
		switch text := string(model); {
		case strings.HasPrefix(text, "refuse:"):
			_ = json.NewEncoder(os.Stdout).Encode(map[string]string{"error": strings.TrimPrefix(text, "refuse:")})
			return 3
		case text == "who":
			_ = json.NewEncoder(os.Stdout).Encode(map[string]string{
				"error": fmt.Sprintf("uid %d, cache %v", os.Getuid(), cacheNames()),
			})
			return 3
		case text == "flood":
			for range 100_000 {
				fmt.Println("so much to say")
			}
			return 0
		case text == "garble":
			fmt.Println("not json")
			return 0
		}
		fmt.Println(`{"platform":"onnxruntime_onnx","inputs":[{"name":"x","datatype":"FP32","shape":[-1,4]}],` +
			`"outputs":[{"name":"y","datatype":"FP32","shape":[-1,2]}],"properties":{"labels":"a,b"}}`)
		return 0
	}
	mux := http.NewServeMux()
	mux.HandleFunc("/v2/health/ready", func(http.ResponseWriter, *http.Request) {})
	mux.HandleFunc("/self", func(w http.ResponseWriter, _ *http.Request) {
		dir := cmp.Or(flagValue(args, "-repository"), filepath.Dir(file))
		_ = json.NewEncoder(w).Encode(workerReport{args, os.Environ(), spare, os.Getuid(), filesIn(dir), cacheNames()})
	})
	fmt.Fprintln(os.Stderr, http.ListenAndServe(flagValue(args, "-listen"), mux))
	return 1
}
