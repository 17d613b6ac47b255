package download

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/md5"
	"crypto/sha1"
	"crypto/sha256"
	"crypto/sha512"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/klauspost/compress/zstd"
	"github.com/ulikunitz/xz"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
)

type (
	Request = artifact.Request
	Limits  = artifact.Limits
)

func TestMain(m *testing.M) {
	proc.Main()
	Main()
	os.Exit(m.Run())
}

var host = sync.OnceValue(func() proc.Capabilities { return proc.Probe(context.Background(), "") })

// secret is the password in all tests. No error may contain it.
const secret = "hunter2-hunter2"

// A testCase is one download. Only 127.0.0.1 is an allowed source.
type testCase struct {
	name string
	Request
	Limits
	knownHosts string
	want       string // the files, as listed by describeTree
	wantErr    string
}

func runCases(t *testing.T, cases []testCase) {
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			d := &artifact.Downloader{
				Limits: c.Limits, Networks: []string{"*=127.0.0.1/32"}, Host: host(),
				KnownHosts: c.knownHosts,
			}
			c.Scratch = filepath.Join(t.TempDir(), "scratch")
			dest := t.TempDir()
			to, err := taskfs.Open(dest)
			rxtest.Must(t, err)
			defer to.Close()
			omitted := ""
			err = d.Get(t.Context(), c.Request, func(result *taskfs.Dir) error {
				return result.Merge(t.Context(), to, -1, -1, func(name string) { omitted += " without " + name })
			})
			if got := fmt.Sprint(err); (err != nil) != (c.wantErr != "") || !strings.Contains(got, c.wantErr) {
				t.Errorf("got error %v, want %q", err, c.wantErr)
			}
			if strings.Contains(fmt.Sprint(err), secret) {
				t.Errorf("the error reveals a credential: %v", err)
			}
			if got := describeTree(t, dest) + omitted; got != c.want {
				t.Errorf("got files %q, want %q", got, c.want)
			}
			if _, err := os.Stat(c.Scratch); err == nil {
				t.Error("the scratch directory is left over")
			}
		})
	}
}

// describeTree lists files as NAME=CONTENT and links as NAME->TARGET. A * marks an executable. It summarizes a .git
// directory by whether the clone is shallow.
func describeTree(t *testing.T, dir string) string {
	var list []string
	rxtest.Must(t, fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
		rxtest.Must(t, err)
		path := filepath.Join(dir, name)
		info, err := entry.Info()
		rxtest.Must(t, err)
		data, _ := os.ReadFile(path)
		target, _ := os.Readlink(path)
		switch {
		case name == ".git":
			if config, _ := os.ReadFile(path + "/config"); bytes.Contains(config, []byte(secret)) {
				t.Error("the clone contains a credential")
			}
			if _, err := os.Stat(path + "/shallow"); err == nil {
				list = append(list, "shallow")
			}
			return fs.SkipDir
		case info.IsDir(), strings.HasPrefix(entry.Name(), ".git"):
		case target != "":
			list = append(list, name+"->"+target)
		case info.Mode()&fs.ModeSetuid != 0:
			t.Errorf("%s is setuid", name)
		case info.Mode()&0o111 != 0:
			list = append(list, name+"*="+string(data))
		default:
			list = append(list, name+"="+string(data))
		}
		return nil
	}))
	return strings.Join(list, " ")
}

func options(pairs ...string) map[string]string {
	m := map[string]string{}
	for i := 0; i < len(pairs); i += 2 {
		m[pairs[i]] = pairs[i+1]
	}
	return m
}

// serve starts a server on a loopback address and returns its URL.
func serve(t *testing.T, ip string, handler http.HandlerFunc) string {
	l, err := net.Listen("tcp", ip+":0")
	rxtest.Must(t, err)
	server := &httptest.Server{Listener: l, Config: &http.Server{Handler: handler}}
	server.Start()
	t.Cleanup(server.Close)
	return server.URL
}

// forbiddenServer returns the URL of a server that no download may reach.
func forbiddenServer(t *testing.T) string {
	return serve(t, "127.0.0.2", func(_ http.ResponseWriter, r *http.Request) { t.Errorf("forbidden request %s", r.URL) })
}

const forbidden = "may not come from 127.0.0.2 (this node itself); to allow it, start the agent with"

func TestHTTP(t *testing.T) {
	t.Parallel()
	body := []byte("data")
	private := forbiddenServer(t)
	handler := func(w http.ResponseWriter, r *http.Request) {
		_, password, _ := r.BasicAuth()
		switch r.URL.Path {
		case "/private":
			if r.Header.Get("X-Key") != secret && password != secret && r.FormValue("token") != secret {
				w.WriteHeader(http.StatusForbidden)
			}
		case "/missing":
			w.WriteHeader(http.StatusNotFound)
		case "/SUMS":
			fmt.Fprintf(w, "%x  other\n%x  a\n", sha256.Sum256(nil), sha256.Sum256(body))
			return
		case "/redirect":
			http.Redirect(w, r, private+"?token="+secret, http.StatusFound)
		case "/cut":
			w.Header().Set("Content-Length", "1000")
		case "/stalled":
			<-r.Context().Done()
		case "/endless":
			for r.Context().Err() == nil {
				w.Write(make([]byte, 1<<16))
			}
		}
		w.Write(body)
	}
	web := serve(t, "127.0.0.1", handler)
	secure := httptest.NewTLSServer(http.HandlerFunc(handler))
	t.Cleanup(secure.Close)
	login := strings.Replace(web, "//", "//me:"+secret+"@", 1)
	sum := func(format string, value any) Request {
		return Request{Source: web + "/a", Options: options("checksum", fmt.Sprintf(format, value))}
	}
	runCases(t, []testCase{
		{name: "mode file", Request: Request{Source: web + "/a", Mode: "file", Name: "b"}, want: "b=data"},
		{name: "mode dir", Request: Request{Source: web + "/a", Mode: "dir"}, wantErr: "HTTP cannot list a directory"},
		{name: "filename", Request: Request{Source: web + "/a?filename=b"}, want: "b=data"},
		{
			name: "header", Request: Request{Source: web + "/private", Headers: options("X-Key", secret)},
			want: "private=data",
		},
		{name: "password", Request: Request{Source: login + "/private"}, want: "private=data"},
		{name: "query", Request: Request{Source: web + "/private", Options: options("token", secret)}, want: "private=data"},
		{
			name: "missing", Request: Request{Source: login + "/missing"},
			wantErr: "404: check the source and its credentials",
		},
		{name: "truncated", Request: Request{Source: login + "/cut?token=" + secret}, wantErr: "EOF"},
		{name: "md5", Request: sum("md5:%x", md5.Sum(body)), want: "a=data"},
		{name: "sha1", Request: sum("sha1:%x", sha1.Sum(body)), want: "a=data"},
		{name: "sha512", Request: sum("sha512:%x", sha512.Sum512(body)), want: "a=data"},
		{name: "untyped checksum", Request: sum("%x", sha256.Sum256(body)), want: "a=data"},
		{name: "checksum file", Request: sum("file:%s/SUMS", web), want: "a=data"},
		{name: "forbidden checksum file", Request: sum("file:%s/SUMS", private), wantErr: forbidden},
		{
			name: "wrong checksum", Request: sum("sha256:%x", sha256.Sum256(nil)),
			wantErr: fmt.Sprintf("expected %x, got %x: check the source, or update", sha256.Sum256(nil), sha256.Sum256(body)),
		},
		{name: "unknown CA", Request: Request{Source: secure.URL + "/a?token=" + secret}, wantErr: "or set insecure = true"},
		{name: "insecure", Request: Request{Source: secure.URL + "/a", Insecure: true}, want: "a=data"},
		{
			name: "forbidden", Request: Request{Source: strings.Replace(private, "http", "https", 1) + "/a"},
			wantErr: forbidden,
		},
		{name: "forbidden redirect", Request: Request{Source: web + "/redirect"}, wantErr: forbidden},
		{name: "just fits", Request: Request{Source: web + "/a"}, Limits: Limits{MaxBytes: 4}, want: "a=data"},
		{name: "too large", Request: Request{Source: web + "/a"}, Limits: Limits{MaxBytes: 3}, wantErr: "limit of 3 bytes"},
		{
			name: "endless", Request: Request{Source: web + "/endless"}, Limits: Limits{MaxBytes: 1000},
			wantErr: "limit of 1000 bytes: use a smaller artifact, or raise the agent's --artifact-max-bytes",
		},
		{
			name: "stalled", Request: Request{Source: web + "/stalled"}, Limits: Limits{Timeout: time.Second},
			wantErr: "not finished after 1s: check the server, or raise the agent's --artifact-timeout",
		},
	})
}

// tarOf packs entries of the forms NAME=CONTENT, NAME*=CONTENT (setuid), NAME->TARGET and NAME=>TARGET (hard link).
func tarOf(t *testing.T, entries ...string) []byte {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for _, e := range entries {
		name, content, _ := strings.Cut(e, "=")
		h := &tar.Header{Name: strings.TrimSuffix(name, "*"), Mode: 0o644, Size: int64(len(content))}
		if h.Name != name {
			h.Mode = 0o4755
		}
		for arrow, kind := range map[string]byte{"->": tar.TypeSymlink, "=>": tar.TypeLink} {
			if name, target, ok := strings.Cut(e, arrow); ok {
				h = &tar.Header{Name: name, Linkname: target, Typeflag: kind}
			}
		}
		rxtest.Must(t, w.WriteHeader(h))
		io.WriteString(w, content[:h.Size])
	}
	rxtest.Must(t, w.Close())
	return b.Bytes()
}

func compress(t *testing.T, format string, data []byte) []byte {
	var b bytes.Buffer
	var w io.WriteCloser
	var err error
	switch format {
	case "gz":
		w = gzip.NewWriter(&b)
	case "xz":
		w, err = xz.NewWriter(&b)
	case "zst":
		w, err = zstd.NewWriter(&b)
	case "bz2":
		cmd := exec.Command("busybox", "bzip2")
		cmd.Stdin = bytes.NewReader(data)
		out, err := cmd.Output()
		rxtest.Must(t, err)
		return out
	}
	rxtest.Must(t, err)
	w.Write(data)
	rxtest.Must(t, w.Close())
	return b.Bytes()
}

func TestArchives(t *testing.T) {
	rxtest.Require(t, rxtest.Programs("busybox")) // Go cannot write bzip2
	t.Parallel()
	app := tarOf(t, "app-1/bin/run*=x", "app-1/lib/a.so.1=y", "app-1/lib/a.so->a.so.1", "app-1/z=>app-1/lib/a.so.1")
	const unpacked = "app-1/bin/run*=x app-1/lib/a.so->a.so.1 app-1/lib/a.so.1=y app-1/z=y"
	var zipped bytes.Buffer
	z := zip.NewWriter(&zipped)
	for name, mode := range map[string]fs.FileMode{"d/run": 0o755, "d/link": fs.ModeSymlink | 0o777} {
		h := &zip.FileHeader{Name: name}
		h.SetMode(mode)
		w, err := z.CreateHeader(h)
		rxtest.Must(t, err)
		io.WriteString(w, "run")
	}
	rxtest.Must(t, z.Close())
	files := map[string][]byte{
		"/app.tar": app, "/app.tgz": compress(t, "gz", app), "/app.tar.xz": compress(t, "xz", app),
		"/app.tar.zst": compress(t, "zst", app), "/app.tbz2": compress(t, "bz2", app), "/latest": app,
		"/app.zip": zipped.Bytes(), "/one.gz": compress(t, "gz", []byte("1")), "/one.tar": tarOf(t, "a=1"),
		"/text.zip": []byte("text"), "/up.tar": tarOf(t, "a=1", "../b=2"),
		"/through.tar":  tarOf(t, "up->..", "up/b=2"),
		"/hard.tar":     tarOf(t, "a=>../known_hosts"),
		"/absolute.tar": tarOf(t, "a=1", "etc->/etc"),
		"/chain.tar":    tarOf(t, "here->.", "up->here/.."),
		"/sibling.tar":  tarOf(t, "a=1", "d/b=2", "d/link->../a"),
		"/zeros.tgz":    compress(t, "gz", tarOf(t, "a="+strings.Repeat("0", 6000), "b="+strings.Repeat("0", 6000))),
	}
	web := serve(t, "127.0.0.1", func(w http.ResponseWriter, r *http.Request) { w.Write(files[r.URL.Path]) })
	from := func(path string) Request { return Request{Source: web + path} }
	asFile := func(path string) Request {
		return Request{Source: web + path, Mode: "file", Name: "f"}
	}
	runCases(t, []testCase{
		{name: "gzip", Request: from("/app.tgz"), want: unpacked},
		{name: "xz", Request: from("/app.tar.xz"), want: unpacked},
		{name: "zstd", Request: from("/app.tar.zst"), want: unpacked},
		{name: "bzip2", Request: Request{Source: web + "/app.tbz2", Mode: "dir"}, want: unpacked},
		{name: "zip", Request: from("/app.zip"), want: "d/link->run d/run*=run"},
		{name: "named format", Request: from("/latest?archive=tar"), want: unpacked},
		{name: "not unpacked", Request: from("/text.zip?archive=false"), want: "text.zip=text"},
		{name: "damaged", Request: from("/text.zip"), wantErr: "cannot read the archive"},
		{name: "subdirectory", Request: from("/app.tar//app-*/lib"), want: "a.so->a.so.1 a.so.1=y"},
		{name: "missing subdirectory", Request: from("/app.tar//x"), wantErr: `"x" not found: check the path after //`},
		{name: "subdirectory is a link", Request: from("/absolute.tar//etc"), wantErr: "leads through a link"},
		{name: "member as file", Request: asFile("/app.tar//app-1/bin/run"), want: "f*=x"},
		{name: "compressed file", Request: asFile("/one.gz"), want: "f=1"},
		{name: "compressed file as directory", Request: from("/one.gz"), wantErr: `set mode = "file"`},
		{name: "archive as file", Request: asFile("/one.tar"), want: "f=1"},
		{name: "large archive as file", Request: asFile("/app.tar"), wantErr: "not a single file"},
		{name: "path leads out", Request: from("/up.tar"), wantErr: `unpack "../b": the path leads out`},
		{name: "path through a link", Request: from("/through.tar"), wantErr: "escapes"},
		{name: "hard link leads out", Request: from("/hard.tar"), wantErr: "escapes"},
		{name: "absolute link", Request: from("/absolute.tar"), want: "a=1 without etc"},
		{name: "chain of links", Request: from("/chain.tar"), want: "here->. without up"},
		{name: "link to a sibling", Request: from("/sibling.tar"), want: "a=1 d/b=2 d/link->../a"},
		{name: "link out of the subdirectory", Request: from("/sibling.tar//d"), want: "b=2 without link"},
		{name: "too large", Request: from("/zeros.tgz"), Limits: Limits{MaxBytes: 10_000}, wantErr: "limit of 10000 bytes"},
		{name: "too many", Request: from("/app.tar"), Limits: Limits{MaxFiles: 3}, wantErr: "--artifact-max-files"},
	})
}

func TestS3(t *testing.T) {
	_, endpoint, _ := strings.Cut(s3test.Start(t, "models"), "endpoint=")
	source := "s3::" + endpoint + "/models/"
	login := options("aws_access_key_id", os.Getenv("AWS_ACCESS_KEY_ID"), "aws_access_key_secret", secret)
	src, err := artifact.ParseSource(source, login)
	rxtest.Must(t, err)
	o, err := (&s3Getter{client: http.DefaultClient}).locate(src.URL)
	rxtest.Must(t, err)
	for key, data := range map[string][]byte{
		"v1/a": []byte("1"), "v1/d/b": []byte("2"), "v10/c": []byte("3"), "v2.tar": tarOf(t, "x=4"),
	} {
		_, err := o.Client.PutObject(t.Context(),
			&s3.PutObjectInput{Bucket: &o.Bucket, Key: &key, Body: bytes.NewReader(data)})
		rxtest.Must(t, err)
	}
	from := func(key string) Request { return Request{Source: source + key, Options: login} }
	runCases(t, []testCase{
		{name: "object", Request: from("v1/a"), want: "a=1"},
		{name: "prefix", Request: from("v1"), want: "a=1 d/b=2"},
		{name: "archive", Request: from("v2.tar"), want: "x=4"},
		{
			name: "Google", Request: Request{Source: "gcs::" + endpoint + "/storage/v1/models/v1/a?version=7", Options: login},
			want: "a=1",
		},
		{name: "missing", Request: from("v3"), wantErr: "S3 answered NoSuchKey: check the source"},
		{name: "too many", Request: from("v1/"), Limits: Limits{MaxFiles: 1}, wantErr: "limit of 1 files"},
		{name: "anonymous", Request: Request{Source: source + "v1/a"}, wantErr: "S3 answered Forbidden"},
		{
			name:    "forbidden",
			Request: Request{Source: "s3::" + forbiddenServer(t) + "/b/k", Options: login, Mode: "file", Name: "f"},
			wantErr: forbidden,
		},
	})
}

func TestS3Addresses(t *testing.T) {
	for source, want := range map[string]string{
		"s3://b/d/k?region=eu-west-1":                      "b d/k eu-west-1",
		"s3://b.s3-eu-west-1.amazonaws.com/k":              "b k eu-west-1",
		"s3::https://s3.amazonaws.com/b/k":                 "b k us-east-1",
		"s3::https://s3.eu-west-2.amazonaws.com/b/k":       "b k eu-west-2",
		"my.bucket.s3.ap-southeast-1.amazonaws.com/k":      "my.bucket k ap-southeast-1",
		"www.googleapis.com/storage/v1/b/k":                "b k us-east-1 https://storage.googleapis.com",
		"s3://minio.example:9000/b/k?region=here":          "b k here https://minio.example:9000",
		"s3::http://minio.example/b/k?aws_access_key_id=a": "b k us-east-1 http://minio.example",
	} {
		src, err := artifact.ParseSource(source, nil)
		rxtest.Must(t, err)
		o, err := (&s3Getter{client: http.DefaultClient}).locate(src.URL)
		rxtest.Must(t, err)
		got := o.Bucket + " " + o.key + " " + o.Client.Options().Region
		if o.Client.Options().BaseEndpoint != nil {
			got += " " + *o.Client.Options().BaseEndpoint
		}
		if src.Getter != artifact.GetterS3 || got != want {
			t.Errorf("%s: got %s %q, want s3 %q", source, src.Getter, got, want)
		}
	}
}

func TestHostFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	rxtest.Must(t, os.WriteFile(dir+"/a", []byte("1"), 0o600))
	rxtest.Must(t, syscall.Mkfifo(dir+"/fifo", 0o600))
	runCases(t, []testCase{
		{name: "allowed", Request: Request{Source: "file://" + dir + "/a", HostFiles: true}, want: "a=1"},
		{name: "URL", Request: Request{Source: "file://" + dir + "/a"}, wantErr: "only by raw_exec tasks"},
		{name: "path", Request: Request{Source: dir + "/a"}, wantErr: "only by raw_exec tasks"},
		{name: "FIFO", Request: Request{Source: dir + "/fifo", HostFiles: true}, wantErr: "not a regular file"},
	})
}

// TestConfinement inspects the download process while it waits for a response.
func TestConfinement(t *testing.T) {
	rxtest.Require(t, rxtest.Root)
	if !host().Isolation {
		t.Skip("this host cannot isolate tasks; run as root: " + host().IsolateReason)
	}
	const user = 79_999
	web := serve(t, "127.0.0.1", func(w http.ResponseWriter, _ *http.Request) {
		processes, _ := filepath.Glob("/proc/[0-9]*")
		for _, p := range processes {
			args, _ := os.ReadFile(p + "/cmdline")
			status, _ := os.ReadFile(p + "/status")
			downloads := bytes.Contains(args, []byte(artifact.DownloadArg))
			if !downloads || !bytes.Contains(status, fmt.Appendf(nil, "Uid:\t%d", user)) {
				continue
			}
			devices, _ := os.ReadFile(p + "/net/dev")
			limits, _ := os.ReadFile(p + "/limits")
			mounts, _ := os.ReadFile(p + "/mounts")
			score, _ := os.ReadFile(p + "/oom_score_adj")
			_, data, _ := strings.Cut(string(limits), "Max data size")
			fmt.Fprint(w, "offline:", !bytes.Contains(devices, []byte("eth")),
				",limited:", strings.Fields(data)[0] != "unlimited" && string(score) == "1000\n",
				",jailed:", bytes.Contains(mounts, []byte(" /download ")))
		}
	})
	runCases(t, []testCase{
		{name: "process", Request: Request{Source: web + "/a", User: user}, want: "a=offline:true,limited:true,jailed:true"},
	})
}
