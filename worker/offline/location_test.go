package offline

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/rxvision/rxvision/agent/unprivileged/data"
	"github.com/rxvision/rxvision/agent/unprivileged/download"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/checkpoints/checkpointtest"
)

// startBucket starts the bucket "bkt". The environment names its server by a URL with a path, and the result without.
func startBucket(t *testing.T) (_ *blob.Objects, endpoint string) {
	address := s3test.Start(t, "bkt")
	_, endpoint, _ = strings.Cut(address, "endpoint=")
	server, err := url.Parse(endpoint)
	rxtest.Must(t, err)
	front := httptest.NewServer(http.StripPrefix("/store", httputil.NewSingleHostReverseProxy(server)))
	t.Cleanup(front.Close)
	t.Setenv("AWS_ENDPOINT_URL", front.URL+"/store")

	objects, err := blob.OpenObjects(t.Context(), address, nil)
	rxtest.Must(t, err)
	return objects, endpoint
}

// TestLocations is the conformance suite of cluster.Location: each kind names the same files, for each reader.
func TestLocations(t *testing.T) {
	t.Chdir(t.TempDir())
	objects, endpoint := startBucket(t)
	region := checkpointtest.New(t, 1)
	run := region.Place()[0]
	run.Start()
	files := fstest.MapFS{}
	for name, text := range map[string]string{
		"my photos/a": "1", "my photos/d/b+c": "2", "my photos 2/sibling": "3", "my%20photos/literal": "4",
	} {
		files[name] = &fstest.MapFile{Data: []byte(text)}
		rxtest.Must(t, objects.Put(t.Context(), name, []byte(text)))
		run.Write(name, text)
	}
	run.Exit()
	rxtest.Must(t, os.CopyFS("local", files))
	upload, err := region.Service.StoreFolder(t.Context(), "default", "photos", files)
	rxtest.Must(t, err)
	job := cluster.JobPrefix + region.Set().Key.JobID

	const photos = "[a=1 d/b+c=2]"
	for name, tc := range map[string]struct{ source, want string }{
		"local":             {"local/my photos", photos},
		"upload":            {upload + "/my%20photos", photos},
		"bucket":            {"s3://bkt/my%20photos", photos},
		"bucket and server": {"s3::" + endpoint + "/bkt/my%20photos/", photos},
		"escaped percent":   {"s3://bkt/my%2520photos", "[literal=4]"},
		"run":               {job + "/my%20photos/", photos},
		"item":              {job + "/" + region.Set().Key.Group + "/my%20photos", photos},
		"checkpoint":        {job + "/my%20photos@" + region.Set().Head().ID(), photos},
		"file of a run":     {job + "/my%20photos/d/b+c", "[b+c=2]"},
		"missing in a run":  {job + "/my", job + ` has no folder or file "my"`},
	} {
		l, err := region.State().Snapshot().Locate("default", tc.source)
		rxtest.Must(t, err)
		check := func(t *testing.T, got string) {
			if !strings.Contains(got, tc.want) {
				t.Errorf("%s: got %s, want %s", tc.source, got, tc.want)
			}
		}
		if !l.Stored() {
			t.Run(name+" for a worker", func(t *testing.T) { check(t, readAsWorker(t, tc.source)) })
		}
		if l.Kind != cluster.LocationLocal {
			t.Run(name+" for a node", func(t *testing.T) { check(t, readAsNode(t, region, l)) })
		}
	}
}

func readAsWorker(t *testing.T, location string) string {
	s, err := openSource(t.Context(), location, nil, nil)
	rxtest.Must(t, err)
	defer s.close()

	var files []string
	rxtest.Must(t, s.files(t.Context(), func(f file) error {
		text, err := s.read(t.Context(), f)
		files = append(files, f.name+"="+string(text))
		return err
	}))
	return fmt.Sprint(files)
}

// storedTrees provides all trees of a region, as the servers provide those that a job names.
type storedTrees struct{ *checkpointtest.Region }

func (s storedTrees) Input(_ context.Context, ref string) (*cluster.StoredCheckpoint, tree.Source, error) {
	key, c, err := s.State().Snapshot().Input("default", ref)
	return c, func(ctx context.Context, name string) ([]byte, error) { return s.Service.Get(ctx, key, name) }, err
}

// readAsNode fetches a location as the data of a task. It returns the files, or a permanent error.
func readAsNode(t *testing.T, region *checkpointtest.Region, l cluster.Location) string {
	v := data.Version{Notice: func(string) {}}
	var err error
	if l.Stored() {
		v.Source = data.Stored(storedTrees{region}, l.Root(), l.Path)
	} else {
		env := map[string]string{}
		for _, name := range cluster.BucketVariables {
			env[name] = os.Getenv(name)
		}
		v.Source, err = download.OpenBucket(l, env, new(http.Transport), func() {})
		rxtest.Must(t, err)
	}
	if _, err = v.List(t.Context(), http.NoBody); cluster.CodeOf(err) == cluster.CodeInvalid {
		return err.Error()
	}
	rxtest.Must(t, err)

	t.Chdir(t.TempDir())
	dir, err := taskfs.Open(".")
	rxtest.Must(t, err)
	defer dir.Close()
	_, _, err = v.Plan(t.Context(), dir, http.NoBody)
	rxtest.Must(t, err)
	rxtest.Must(t, v.Fetch(t.Context(), io.Discard))
	return readAsWorker(t, ".")
}

func TestOutputWithLiteralEscapesResumes(t *testing.T) {
	j := newJob(t)
	objects, _ := startBucket(t)
	rxtest.Must(t, objects.Put(t.Context(), "my%20in/a.jsonl", []byte(`{"x": [1, 2]}`)))
	spec := j.Spec
	spec.Input = "s3://bkt/my%20in"
	spec.Output = "s3://bkt/my%20out"

	// This writes what 0.3.0 wrote for that spec.
	j.Source = spec.Input
	j.Input = "s3://bkt/my%2520in"
	j.Output = "s3://bkt/my%2520out"
	j.literal = true
	j.Layout = 0
	j.expect("1 computed")

	j.Spec = spec
	j.literal = false
	j.expect("0 computed, 1 kept")

	rxtest.Must(t, objects.Put(t.Context(), "my in/a.jsonl", []byte("{\"x\": [1, 2]}\n{\"x\": [3, 4]}")))
	j.Output = "s3://bkt/new"
	j.expect("2 computed")
	j.expect("0 computed, 2 kept")
}
