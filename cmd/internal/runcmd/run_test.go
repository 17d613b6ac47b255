package runcmd

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/cmdtest"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/batch"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// enterProject changes to a new folder with code, data, and the output of an earlier batch job.
func enterProject(t *testing.T) {
	t.Helper()
	t.Chdir(t.TempDir())
	rxtest.Must(t, os.CopyFS(".", fstest.MapFS{
		"train.py": {}, "photos/a.jpg": {}, "reviews.jsonl": {}, "delta/_delta_log/0.json": {},
		"done/" + batch.SettingsFile: {Data: []byte(`{"workers":"3"}`)},
	}))
}

func TestRefusedBeforeAnyRequest(t *testing.T) {
	enterProject(t)
	commands := map[string]func() *cobra.Command{"run": New, "batch": NewBatch}

	for _, tc := range []struct{ line, want string }{
		{"run --env RXVISION_TEST_UNSET true", "a variable that is set here"},
		{"run --data gs://bucket/photos true", "expected a folder, s3://BUCKET/PREFIX"},
		{"run --data photos=s3://bucket/other true", `the code also has "photos"`},
		{"run --mount train.py/a=lab true", `the code also has "train.py"`},
		{"run --mount lab:/data true", "use [PATH=]VOLUME"},
		{"run --mount /mnt/lab true", "the name of a host volume"},
		{"batch m photos new --workers 0", "--workers 0: use 1 to"},
		{"batch m photos new --detach", "--detach needs an OUTPUT in a bucket"},
		{"batch m photos new.jsonl", "add --output-format jsonl"},
		{"batch m reviews.jsonl photos", "photos has other files"},
		{"batch m done ./done/", "INPUT and OUTPUT are the same folder"},
		{"batch m train.py new", "neither a folder nor a table"},
		{"batch m delta new", "the format Delta Lake"},
	} {
		t.Run(tc.line, func(t *testing.T) {
			args := slices.Insert(strings.Fields(tc.line), 1, "--address", "127.0.0.1:1")
			code, out := cmdtest.RunCombined(t, commands[args[0]], args...)
			if code != cli.ExitError || !strings.Contains(out, tc.want) {
				t.Errorf("got exit code %d with %q, want an error with %q", code, out, tc.want)
			}
		})
	}
}

func TestEnvWarnsOfSecrets(t *testing.T) {
	t.Setenv("HF_TOKEN", "hidden")
	var notices strings.Builder
	env, err := ReadEnv([]string{"ARGS=a=b", "MAX_TOKENS=", "HF_TOKEN"}, &attach.Printer{Err: &notices})
	rxtest.Must(t, err)

	if want := map[string]string{"ARGS": "a=b", "MAX_TOKENS": "", "HF_TOKEN": "hidden"}; !maps.Equal(env, want) {
		t.Errorf("got %v, want %v", env, want)
	}
	const want = "==> warning: all who may read the job can read HF_TOKEN; --secrets keeps it out of the job\n"
	if notices.String() != want {
		t.Errorf("got %q, want %q", &notices, want)
	}
}

func TestReadData(t *testing.T) {
	enterProject(t)
	rxtest.Must(t, os.MkdirAll("job/here", 0o700))
	beside, _ := filepath.Abs("../beside")
	rxtest.Must(t, os.Mkdir(beside, 0o700))

	for _, tc := range []struct {
		flag, name, source string
		local              bool
	}{
		{"./photos/", "photos", "", true},
		{"train=photos#v2", "train", "#v2", true},
		{"s3://bucket/year=2026/photos", "photos", "s3://bucket/year=2026/photos", false},
		{"job/prepare@7", "prepare", "job/prepare@7", false},
		{"job/here", "job/here", "", true},
		{"../beside/", "../beside", "", true},
		{beside, "beside", "", true},
		{"./a/b/=photos", "a/b", "", true},
		{"p=s3://b/my photos", "p", "s3://b/my%20photos", false},
	} {
		t.Run(tc.flag, func(t *testing.T) {
			got, uploads, err := readData([]string{tc.flag}, ".")
			rxtest.Must(t, err)

			want := []cluster.DataSource{{Name: tc.name, Source: tc.source}}
			if !slices.Equal(got, want) {
				t.Errorf("got %v, want %v", got, want)
			}
			if local := len(uploads) > 0; local != tc.local {
				t.Errorf("got local = %t, want %t", local, tc.local)
			}
		})
	}
}

func TestBatchLocations(t *testing.T) {
	enterProject(t)
	rxtest.Must(t, os.Symlink("photos", "link"))

	for line, want := range map[string]apitype.BatchRequest{
		"photos done":       {Input: "photos", Source: "../photos", Previous: "done"},
		"link new/rows":     {Input: "photos", Source: "../../photos"},
		"reviews.jsonl new": {Input: "table", Table: "reviews.jsonl", Source: "../reviews.jsonl"},
		"job/a/b s3://b/o":  {Input: "job/a/b", Output: "s3://b/o"},
	} {
		t.Run(line, func(t *testing.T) {
			input, output, _ := strings.Cut(line, " ")
			var got apitype.BatchRequest
			previous, err := readOutput(&got, output)
			rxtest.Must(t, err)
			uploads, cleanUp, err := readInput(&got, input, output)
			defer cleanUp()
			rxtest.Must(t, err)

			for _, u := range append(previous, uploads...) {
				*u.location = u.folder.Name()
			}
			if !reflect.DeepEqual(got, want) {
				t.Errorf("got %+v, want %+v", got, want)
			}
		})
	}
}

func TestResourceFlags(t *testing.T) {
	for line, want := range map[string]string{
		"":                                `{}`,
		"--gpu 0.5 --pool a --spot":       `{"GPUs":0.5,"NodePool":"a","Spot":true}`,
		"--gpus 0 --spot=false":           `{"GPUs":0,"Spot":false}`,
		"--memory 512 --cpu 100":          `{"CPU":100,"MemoryMiB":512}`,
		"--memory 16G --gpu-memory 1.5Gi": `{"GPUMemoryMiB":1536,"MemoryMiB":16384}`,
		"--memory auto":                   `{"MemoryMiB":0}`,
		"--memory 1.5":                    "use an amount such as 16G",
		"--memory 17179869184":            "use an amount such as 16G",
		"--gpus NaN":                      "use a share of one GPU",
	} {
		t.Run(line, func(t *testing.T) {
			var req apitype.JobRequest
			flags := new(cobra.Command).Flags()
			AddResourceFlags(flags, &req, "")
			err := flags.Parse(strings.Fields(line))

			got, _ := json.Marshal(req.Resources)
			if !strings.Contains(fmt.Sprint(string(got), err), want) {
				t.Errorf("got %s (%v), want %s", got, err, want)
			}
		})
	}
}
