package blob

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/blob/s3test"
)

// wantFailure checks that err is an error from which a caller draws no conclusion about the key.
func wantFailure(t *testing.T, err error) {
	t.Helper()
	if err == nil || errors.Is(err, ErrNotFound) || errors.Is(err, ErrExists) {
		t.Errorf("got error %v, want one other than ErrNotFound and ErrExists", err)
	} else if strings.Contains(err.Error(), s3test.Secret) {
		t.Errorf("the error contains the secret: %v", err)
	}
}

// wantAllToFail checks that every operation on o fails.
func wantAllToFail(t *testing.T, o *Objects) {
	t.Helper()
	_, err := o.Get(t.Context(), "a/b")
	wantFailure(t, err)
	_, err = o.List(t.Context(), "a")
	wantFailure(t, err)
	wantFailure(t, o.Create(t.Context(), "a/b", nil))
	wantFailure(t, o.Put(t.Context(), "a/b", nil))
	wantFailure(t, o.Delete(t.Context(), "a/b"))
}

func TestMissingBucket(t *testing.T) {
	check := func(t *testing.T, url string) {
		wantAllToFail(t, openObjects(t, strings.Replace(url, "://", "://no-such-", 1)))
	}
	t.Run("s3", func(t *testing.T) { check(t, s3test.Start(t, "objects")) })
	forEachExternalBucket(t, check)
}

func TestVanishedDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "mount")
	o := openObjects(t, "file://"+dir)
	wantError(t, o.Create(t.Context(), "a/b", []byte("kept")), nil)
	wantError(t, os.Rename(dir, dir+".away"), nil)
	wantAllToFail(t, o)
	wantError(t, os.Mkdir(dir, 0o700), nil) // like a mount point
	wantAllToFail(t, o)
	wantError(t, os.Remove(dir), nil) // fails unless it is still empty
	wantError(t, os.Rename(dir+".away", dir), nil)
	wantObject(t, o, "a/b", "kept")
}

func TestObjectFiles(t *testing.T) {
	dir := t.TempDir()
	o := openObjects(t, "file://"+dir)
	wantError(t, o.Create(t.Context(), "a/b", nil), nil)
	wantError(t, o.Create(t.Context(), "a/b", nil), ErrExists)
	if info, err := os.Stat(dir + "/a/b"); err != nil || info.Mode() != 0o600 {
		t.Errorf("got the file %v, error %v; want mode 0600", info, err)
	}
	wantError(t, os.Truncate(dir+"/a/b", maxGetSize+1), nil)
	_, err := o.Get(t.Context(), "a/b")
	wantError(t, err, ErrTooLarge)

	staging := filepath.Join(dir, stagingDir)
	wantError(t, os.MkdirAll(dir+"/empty/too", 0o700), nil)
	wantError(t, os.WriteFile(staging+"/active", nil, 0o600), nil)
	wantError(t, os.WriteFile(staging+"/abandoned", nil, 0o600), nil)
	wantError(t, os.Chtimes(staging+"/abandoned", time.Time{}, time.Now().Add(-2*abandonedAfter)), nil)
	wantListing(t, openObjects(t, "file://"+dir), "", "a/")
	if left, err := os.ReadDir(staging); err != nil || len(left) != 1 || left[0].Name() != "active" {
		t.Errorf("got the staged files %v, error %v; want only the active one", left, err)
	}
}

// TestWritesBesideDeletions writes to a directory that deletions keep removing.
func TestWritesBesideDeletions(t *testing.T) {
	o := openObjects(t, "file://"+t.TempDir())
	var wg sync.WaitGroup
	for writer := range 3 {
		wg.Go(func() {
			key := fmt.Sprint("a/b/", writer)
			for range 30 {
				err := o.Create(t.Context(), key, nil)
				_, getErr := o.Get(t.Context(), key)
				_, listErr := o.List(t.Context(), "")
				if err := errors.Join(err, getErr, listErr, o.Delete(t.Context(), key)); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()
	wantListing(t, o, "", "")
}

// TestListBesideDeletions lists a directory whose files vanish after their names have been read.
func TestListBesideDeletions(t *testing.T) {
	dir := t.TempDir()
	o := openObjects(t, "file://"+dir)
	const files = 2000
	for i := range files + 1 {
		wantError(t, os.WriteFile(fmt.Sprint(dir, "/", i), nil, 0o600), nil)
	}
	var deleted atomic.Bool
	go func() {
		defer deleted.Store(true)
		for i := range files {
			_ = os.Remove(fmt.Sprint(dir, "/", i)) // the last listing checks this
		}
	}()
	for !deleted.Load() {
		_, err := o.List(t.Context(), "")
		wantError(t, err, nil)
	}
	wantListing(t, o, "", fmt.Sprint(files, ":0"))
}

// scripted opens a bucket whose server answers every request with respond, and counts the requests.
func scripted(t *testing.T, scheme, parameters string, respond http.HandlerFunc) (*Objects, *atomic.Int32) {
	requests := new(atomic.Int32)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		requests.Add(1)
		w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
		respond(w, r)
	}))
	t.Cleanup(server.Close)
	url := scheme + "://bucket"
	switch scheme {
	case "s3":
		url, _, _ = strings.Cut(s3test.Start(t, "bucket"), "endpoint=")
		url += "endpoint=" + server.URL
	case "gs": // as in production, so that the client makes no allowance for emulators
		replaceGoogle(t, server)
	case "azblob":
		t.Setenv("AZURE_STORAGE_KEY", "")
		t.Setenv("AZURE_STORAGE_SAS_TOKEN", "sv=2021-12-02&sig="+s3test.Secret)
		t.Setenv("AZURE_STORAGE_DOMAIN", server.Listener.Addr().String())
		t.Setenv("AZURE_STORAGE_PROTOCOL", "http")
		url += "?storage_account=test"
	}
	return openObjects(t, url+parameters), requests
}

var accountKey = sync.OnceValues(func() (*rsa.PrivateKey, error) { return rsa.GenerateKey(rand.Reader, 2048) })

// replaceGoogle sends the requests for Google's storage to a server. It sets up a service account, and counts how often
// its key is exchanged for a token.
func replaceGoogle(t *testing.T, storage *httptest.Server) (exchanges *atomic.Int32) {
	exchanges = new(atomic.Int32)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("assertion") != "" {
			exchanges.Add(1)
			fmt.Fprint(w, `{"access_token": "granted", "token_type": "Bearer", "expires_in": 3600}`)
		}
	}))
	t.Cleanup(server.Close)

	key, err := accountKey()
	wantError(t, err, nil)
	block := &pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)}
	account, err := json.Marshal(map[string]string{
		"type": "service_account", "client_email": "test@example.com", "token_uri": server.URL + "/token",
		"private_key": string(pem.EncodeToMemory(block)),
	})
	wantError(t, err, nil)
	file := filepath.Join(t.TempDir(), "account.json")
	wantError(t, os.WriteFile(file, account, 0o600), nil)
	t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", file)

	t.Setenv("STORAGE_EMULATOR_HOST", "")
	usual := http.DefaultTransport
	t.Cleanup(func() { http.DefaultTransport = usual })
	http.DefaultTransport = &http.Transport{DialTLSContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", storage.Listener.Addr().String())
	}}
	return exchanges
}

// answer responds with a status and an error code, in the forms of all three services.
func answer(status int, code string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("X-Ms-Error-Code", code)
		w.WriteHeader(status)
		fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", code)
	}
}

func TestServiceResponses(t *testing.T) {
	for scheme, service := range map[string]struct{ noKey, exists, noBucket, created http.HandlerFunc }{
		"s3": {
			answer(404, "NoSuchKey"), answer(412, "PreconditionFailed"), answer(404, "NoSuchBucket"),
			func(http.ResponseWriter, *http.Request) {},
		},
		"gs": {
			answer(404, "No such object: bucket/a"), answer(412, "conditionNotMet"),
			answer(404, "The specified bucket does not exist."),
			func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, `{"name": "a"}`) },
		},
		"azblob": {
			answer(404, "BlobNotFound"), answer(409, "BlobAlreadyExists"), answer(404, "ContainerNotFound"),
			func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusCreated) },
		},
	} {
		get := func(o *Objects) error { _, err := o.Get(t.Context(), "a"); return err }
		create := func(o *Objects) error { return o.Create(t.Context(), "a", []byte("data")) }
		put := func(o *Objects) error { return o.Put(t.Context(), "a", []byte("data")) }
		remove := func(o *Objects) error { return o.Delete(t.Context(), "a") }
		disconnect := func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }
		partial := func(length int) http.HandlerFunc {
			return func(w http.ResponseWriter, _ *http.Request) {
				w.Header().Set("Content-Length", fmt.Sprint(length))
				fmt.Fprint(w, "data")
			}
		}
		other := errors.New("any other error")

		// Each of these costs exactly one request.
		for name, x := range map[string]struct {
			call    func(*Objects) error
			respond http.HandlerFunc
			want    error
		}{
			"get":                {get, partial(4), nil},
			"get missing":        {get, service.noKey, ErrNotFound},
			"get cut short":      {get, partial(5), io.ErrUnexpectedEOF},
			"get too large":      {get, partial(maxGetSize + 1), ErrTooLarge},
			"put":                {put, service.created, nil},
			"delete missing":     {remove, service.noKey, nil},
			"create":             {create, service.created, nil},
			"create existing":    {create, service.exists, ErrExists},
			"create in conflict": {create, answer(409, "ConditionalRequestConflict"), other},
			"create unavailable": {create, answer(503, "SlowDown"), other},
			"create unanswered":  {create, disconnect, other},
		} {
			t.Run(scheme+"/"+name, func(t *testing.T) {
				o, requests := scripted(t, scheme, "", x.respond)
				if err := x.call(o); errors.Is(x.want, other) {
					wantFailure(t, err)
				} else {
					wantError(t, err, x.want)
				}
				if n := requests.Load(); n != 1 {
					t.Errorf("sent %d requests, want 1", n)
				}
			})
		}
		for name, respond := range map[string]http.HandlerFunc{
			"no bucket": service.noBucket, "proxy": http.NotFound, "denied": answer(403, "AccessDenied"),
			"unavailable": answer(503, "SlowDown"), "disconnect": disconnect,
		} {
			t.Run(scheme+"/"+name, func(t *testing.T) {
				o, requests := scripted(t, scheme, "", respond)
				wantAllToFail(t, o)
				if n := requests.Load(); n > 5*RequestAttempts {
					t.Errorf("sent %d requests for 5 operations", n)
				}
			})
		}
	}
}

func TestS3Encryption(t *testing.T) {
	o, _ := scripted(t, "s3", "&ssetype=AWS:KMS&kmskeyid=key", func(w http.ResponseWriter, r *http.Request) {
		const header = "X-Amz-Server-Side-Encryption"
		if r.Header.Get(header) != "aws:kms" || r.Header.Get(header+"-Aws-Kms-Key-Id") != "key" {
			w.WriteHeader(http.StatusForbidden)
		}
	})
	wantError(t, o.Create(t.Context(), "a", nil), nil)
	wantError(t, o.Upload(t.Context(), "a", strings.NewReader("data")), nil)
}

// TestGoogleCredentials checks that a gs:// bucket exchanges a service account key for a token, and reuses the token.
func TestGoogleCredentials(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Header.Get("Authorization") != "Bearer granted":
			w.WriteHeader(http.StatusUnauthorized)
		case r.FormValue("pageToken") == "":
			fmt.Fprint(w, `{"prefixes": ["b/"], "nextPageToken": "2"}`)
		default:
			fmt.Fprint(w, `{"prefixes": ["b/"], "items": [{"name": "a", "size": "7", "updated": "2026-01-02T03:04:05Z"}]}`)
		}
	}))
	defer server.Close()
	exchanges := replaceGoogle(t, server)
	wantListing(t, openObjects(t, "gs://bucket"), "", "a:7 b/")
	if n := exchanges.Load(); n != 1 {
		t.Errorf("requested %d tokens, want 1", n)
	}
}

func TestOpenObjectsErrors(t *testing.T) {
	for _, name := range []string{"AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_CONNECTION_STRING", "STORAGE_EMULATOR_HOST"} {
		t.Setenv(name, "")
	}
	t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", "/no/such/file")
	for url, want := range map[string]string{
		"/a/path":                                 `unknown scheme ""`,
		"file://relative/path":                    `host "relative"`,
		"mem://?prefix=../a":                      "invalid key",
		"s3://":                                   "want s3://NAME",
		"s3://b/dir?region=r":                     "?prefix=DIR/",
		"s3://b?key=" + s3test.Secret:             `parameter "key"`,
		"s3://k:" + s3test.Secret + "@b":          "has credentials",
		"s3://b?endpoint=" + s3test.Secret + "@h": "has credentials",
		"gs://b":                                  "GOOGLE_APPLICATION_CREDENTIALS",
		"gs://b?key=" + s3test.Secret:             `parameter "key"`,
		"azblob://b":                              "no storage account",
		"azblob://b?sig=" + s3test.Secret:         `parameter "sig"`,
	} {
		_, err := OpenObjects(t.Context(), url, nil)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), s3test.Secret) {
			t.Errorf("OpenObjects(%q) = %v, want an error about %q without the secret", url, err, want)
		}
	}
}

func TestCauseOf(t *testing.T) {
	check := func(scheme string, respond http.HandlerFunc, want Cause) {
		t.Helper()
		o, _ := scripted(t, scheme, "", respond)
		if err := o.Create(t.Context(), "a", []byte("data")); CauseOf(err) != want {
			t.Errorf("%s: got the cause %q, want %q: %v", scheme, CauseOf(err), want, err)
		}
	}
	for _, scheme := range []string{"s3", "gs", "azblob"} {
		check(scheme, answer(507, "Full"), CauseFull)
		check(scheme, answer(403, "AccessDenied"), CauseDenied)
		check(scheme, answer(503, "SlowDown"), CauseUnreachable)
		check(scheme, func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }, CauseUnreachable)
		check(scheme, answer(404, "NoSuchBucket"), CauseOther)
	}
	check("s3", answer(403, "QuotaExceeded"), CauseFull)
	check("s3", answer(400, "ExpiredToken"), CauseDenied)
	for errno, want := range map[error]Cause{
		syscall.EDQUOT: CauseFull, syscall.EACCES: CauseDenied, syscall.EROFS: CauseDenied, syscall.EIO: CauseOther,
	} {
		if got := CauseOf(wrapNoSpace(&os.PathError{Err: errno})); got != want {
			t.Errorf("%v: got the cause %q, want %q", errno, got, want)
		}
	}
}
