package feast

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/rxvision/rxvision/gateway/feast/feasttest"
	_ "github.com/rxvision/rxvision/internal/blob/s3store" // registers s3://
	"github.com/rxvision/rxvision/internal/protowalk"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func writeFile(t *testing.T, dir, name, text string) string {
	path := filepath.Join(dir, name)
	rxtest.Must(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func hasView(p *Project, name string) bool {
	_, err := p.Features([]string{name + ":rate"})
	return err == nil
}

// warnings returns all warnings of the first project, one per line.
func warnings(t *testing.T, ps *Projects, details bool) string {
	catalog, err := ps.Catalog(t.Context(), func(_, _ string) bool { return true }, details)
	rxtest.Must(t, err)
	all := catalog.Projects[0].Warnings
	for _, v := range catalog.Projects[0].Views {
		for _, text := range v.Warnings {
			all = append(all, v.Name+": "+text)
		}
	}
	return strings.Join(all, "\n")
}

func contains(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("%q is missing from:\n%s", part, text)
		}
	}
}

func TestRegistryChanges(t *testing.T) {
	dir := feasttest.Repository(t, "sqlite")
	good := string(feasttest.File(t, "registry.db"))
	rxtest.Must(t, os.Remove(filepath.Join(dir, "registry.db")))
	cfg := Config{Servers: startServer(t, feasttest.Server(t)), DataDir: t.TempDir()}
	ps, p := open(t, dir, cfg)
	expect(t, p, readRate, "503 the registry of Feast project \"shop\" has not loaded; `rxvision feature list` shows why")
	contains(t, warnings(t, ps, true), "the project has not loaded: registry: open "+dir)
	if text := warnings(t, ps, false); strings.Contains(text, dir) {
		t.Errorf("a caller without operator:read sees a path: %s", text)
	}

	t.Run("appears", func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan struct{})
		go func() { defer close(done); ps.Run(ctx) }()
		writeFile(t, dir, "registry.db", good)
		rxtest.Await(t, "the registry has loaded", func() bool { return hasView(p, "stats") })
		cancel()
		<-done
		expect(t, p, readRate, rates)
	})

	t.Run("is cut short or damaged", func(t *testing.T) {
		bad := []string{"", "not a registry", strings.ReplaceAll(good, "shop", "else"), good[:len(good)/2]}
		for rest := good; ; { // a file that ends between two fields is a valid message
			f, next, _ := protowalk.Cut(rest)
			if f.Number >= registryProjectMetadata {
				break
			}
			rest = next
			bad = append(bad, good[:len(good)-len(rest)])
		}
		before := p.current.Load()
		for _, text := range bad {
			writeFile(t, dir, "registry.db", text)
			p.Reload(t.Context())
			if p.current.Load() != before || p.problem.Load() == nil {
				t.Fatalf("a registry of %d bytes was accepted", len(text))
			}
		}
		expect(t, p, readRate, rates)
		contains(t, warnings(t, ps, true), "the last good definitions are in use, because loading fails: registry: it is")
	})

	t.Run("is unavailable at a start", func(t *testing.T) {
		_, restarted := open(t, dir, cfg)
		expect(t, restarted, readRate, rates)
		other := t.TempDir()
		writeFile(t, other, "feature_store.yaml", "project: shop\nregistry: registry.db")
		if _, p := open(t, other, cfg); hasView(p, "stats") {
			t.Error("the copy stands in for another registry")
		}
	})

	t.Run("renames a view", func(t *testing.T) {
		writeFile(t, dir, "registry.db", strings.ReplaceAll(good, "stats", "facts"))
		p.Reload(t.Context())
		expect(t, p, readRate, `404 unknown feature view "stats" in project "shop"`)
		if n := testutil.CollectAndCount(ps, "rxvision_gateway_feature_values_total"); n != 0 {
			t.Errorf("the removed view still has %d series", n)
		}
		if !hasView(p, "facts") || p.problem.Load() != nil {
			t.Errorf("the new view is missing: %s", warnings(t, ps, true))
		}
	})
}

func TestRegistriesElsewhere(t *testing.T) {
	registry := feasttest.File(t, "registry.db")
	load := func(t *testing.T, setting string) {
		file := writeFile(t, t.TempDir(), "f.yaml", "project: shop\nregistry: "+setting)
		ps, p := open(t, file, Config{DefinitionsOnly: true})
		if !hasView(p, "stats") {
			t.Errorf("the registry has not loaded: %s", warnings(t, ps, true))
		}
	}

	t.Run("S3", func(t *testing.T) {
		bucket := s3mem.New()
		rxtest.Must(t, bucket.CreateBucket("feast"))
		_, err := bucket.PutObject("feast", "a/registry.db", nil, bytes.NewReader(registry), int64(len(registry)), nil)
		rxtest.Must(t, err)
		server := httptest.NewServer(gofakes3.New(bucket).Server())
		defer server.Close()
		t.Setenv("FEAST_S3_ENDPOINT_URL", server.URL)
		for _, name := range []string{"AWS_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"} {
			t.Setenv(name, "test")
		}
		load(t, "s3://feast/a/registry.db")
	})

	t.Run("remote", func(t *testing.T) {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		rxtest.Must(t, err)
		server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			var reply emptypb.Empty
			reply.ProtoReflect().SetUnknown(registry)
			return stream.SendMsg(&reply)
		}))
		go func() { _ = server.Serve(l) }()
		defer server.Stop()
		load(t, fmt.Sprintf("{registry_type: remote, path: %q}", l.Addr()))
	})
}

func TestBadSettings(t *testing.T) {
	const start = "project: shop\nregistry: r.db\n"
	redis := func(connection string) string {
		return start + "online_store: {type: redis, connection_string: '" + connection + "'}"
	}
	t.Setenv("RX_TEST_GONE_FILE", "/nonexistent")
	for _, tc := range []struct {
		yaml    string
		servers []string
		want    string
	}{
		{yaml: "", want: "project: expected a name"},
		{yaml: "project: a/b\nregistry: r.db", want: "project: expected a name"},
		{yaml: "project: shop", want: "registry: expected a path"},
		{yaml: start + "online_store: {skip_dedup: hunter2}", want: "a value of the wrong type, at line 3"},
		{yaml: start + "online_store: *hunter2", want: "invalid YAML"},
		{yaml: start + "entity_key_serialization_version: 4", want: "version 4 is not supported"},
		{yaml: redis("a:1,password=${RX_TEST_UNSET}"), want: "neither RX_TEST_UNSET nor RX_TEST_UNSET_FILE"},
		{yaml: redis("a:1,password=${RX_TEST_GONE}"), want: "RX_TEST_GONE_FILE: open /nonexistent"},
		{yaml: redis("redis://:hunter2@a:1"), want: "connection_string: expected HOST:PORT"},
		{yaml: redis("a:1,db=hunter2"), want: "db: expected a number"},
		{yaml: redis("a:1,ssl=true,ssl_ca_certs=/nonexistent"), want: "ssl_ca_certs: "},
		{yaml: start + "online_store: {type: postgres, password: hunter2}", want: "expected host, database and user"},
		{
			yaml: start + "online_store: {type: postgres, host: a, database: b, user: c, password: hunter2, port: x}",
			want: "invalid port",
		},
		{yaml: "project: shop\nregistry: {registry_type: sql, path: 'mysql://a:hunter2@b/c'}", want: "feast serve_registry"},
		{yaml: "project: shop\nregistry: {registry_type: sql, path: 'postgresql://a:%hunter2@b/c'}", want: "not a valid URL"},
		{yaml: "project: shop\nregistry: postgresql://a:hunter2@b/c", want: "set registry_type: sql"},
		{yaml: start, servers: []string{"http://a:hunter2@b"}, want: "without credentials"},
		{yaml: start, servers: []string{"other=http://b"}, want: `no --feature-store has the project "other"`},
		{yaml: start, servers: []string{"http://a", "shop=http://b"}, want: `project "shop" has two servers`},
	} {
		err := Config{Files: []string{writeFile(t, t.TempDir(), "f.yaml", tc.yaml)}, Servers: tc.servers}.Check()
		if err == nil || !strings.Contains(err.Error(), tc.want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s\ngot %v, want %q without the password", tc.yaml, err, tc.want)
		}
	}

	good := writeFile(t, t.TempDir(), "f.yaml", start+"offline_store: {type: x, password: '${RX_TEST_UNSET}'}")
	rxtest.Must(t, Config{Files: []string{good}}.Check())
	contains(t, fmt.Sprint(Config{Files: []string{good, good}}.Check()), `project "shop" is already configured`)
	contains(t, fmt.Sprint(Config{Files: []string{good}, Servers: []string{"http://a"}, ServerPasswordFile: "p"}.Check()),
		"would get the password in plain text")
}

func TestWarningsAboutSettings(t *testing.T) {
	dir := feasttest.Repository(t, "sqlite")
	const redis = "online_store: {type: redis, connection_string: '127.0.0.1:1', key_ttl_seconds: 9, skip_dedup: true}\n"
	writeFile(t, dir, "feature_store.yaml", redis+`project: shop
registry: {path: registry.db, enable_online_feature_view_versioning: true}
entity_key_serialization_version: 2
auth: {type: oidc}`)
	other := writeFile(t, t.TempDir(), "f.yaml", redis+"project: workshop\nregistry: none.db")
	ps, _ := open(t, dir, Config{Files: []string{other}})
	contains(t, warnings(t, ps, true), "the online store is unavailable: ",
		`project "workshop" uses the same Redis database`,
		"a file registry", "the offline store is Dask", "key_ttl_seconds deletes", "skip_dedup lets",
		"entity_key_serialization_version is below 3", "can reset a view", "ignores Feast's auth",
		"written: it has never been materialized", `fees: feature view "fees" is computed in Python`)
	if text := warnings(t, ps, false); strings.Contains(text, "workshop") || strings.Contains(text, "127.0.0.1") {
		t.Errorf("a caller without operator:read sees details: %s", text)
	}
}

func TestShippedSettingsKeepNewerValues(t *testing.T) {
	for _, name := range []string{"jobs/platform/feast/stores.yaml", "examples/features/feature_store.yaml"} {
		text, err := os.ReadFile(rxtest.Path(name))
		rxtest.Must(t, err)
		if bytes.Contains(text, []byte("skip_dedup")) {
			t.Errorf("%s sets skip_dedup, which lets older rows replace newer values", name)
		}
	}
}
