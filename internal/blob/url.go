package blob

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"gocloud.dev/blob"
	"gocloud.dev/blob/fileblob"
	"gocloud.dev/blob/memblob"
)

// A Provider opens the buckets of one cloud. Each has a package below this one, which a program imports to register it.
type Provider struct {
	// Open opens a URL that has no prefix.
	Open func(context.Context, *url.URL, Credentials) (*blob.Bucket, error)
	// Backend takes over a result of Open.
	Backend func(*blob.Bucket, *url.URL) (Backend, error)
}

var providers = map[string]Provider{}

// Register sets the provider for a URL scheme. Only an init function may call it.
func Register(scheme string, p Provider) { providers[scheme] = p }

// OpenBucket opens the bucket at one of these URLs, which all accept a "prefix" parameter:
//   - "file:///PATH"
//   - "s3://BUCKET?region=REGION", with "endpoint" and "use_path_style" for servers other than Amazon's
//   - "gs://BUCKET"
//   - "azblob://CONTAINER?storage_account=ACCOUNT"
//   - "mem://", a new, empty bucket in memory
//
// The URL must not contain credentials, because every user on the machine can see it. If creds is nil, the
// driver finds them elsewhere, for example in the environment. Errors never contain secrets.
func OpenBucket(ctx context.Context, rawURL string, creds Credentials) (*blob.Bucket, error) {
	u, err := parseURL(rawURL)
	if err != nil {
		return nil, err
	}
	prefix := cutPrefixParameter(u)
	bucket, err := openDriver(ctx, u, creds)
	if err != nil {
		return nil, fmt.Errorf("bucket %s: %w", bucketName(u), redact(err))
	}
	if prefix != "" {
		bucket = blob.PrefixedBucket(bucket, prefix)
	}
	return bucket, nil
}

// openDriver opens a URL that has no prefix.
func openDriver(ctx context.Context, u *url.URL, creds Credentials) (*blob.Bucket, error) {
	if creds != nil {
		if err := CheckCredentialsURL(u.String()); err != nil {
			return nil, err
		}
	}
	switch u.Scheme {
	case fileblob.Scheme:
		return new(fileblob.URLOpener).OpenBucketURL(ctx, u)
	case memblob.Scheme:
		return new(memblob.URLOpener).OpenBucketURL(ctx, u)
	}
	if p, ok := providers[u.Scheme]; ok {
		return p.Open(ctx, u, creds)
	}
	return nil, fmt.Errorf("unknown scheme %q: use file, s3, gs or azblob", u.Scheme)
}

// parseURL parses the URL of a bucket and refuses credentials in it.
func parseURL(rawURL string) (*url.URL, error) {
	u, err := url.Parse(rawURL)
	if err != nil {
		// Do not wrap err: it contains the URL, which may hold secrets.
		return nil, errors.New("the bucket URL is not valid: use file:///PATH, s3://BUCKET?region=REGION, gs://BUCKET " +
			"or azblob://CONTAINER, without credentials")
	}
	if u.User != nil || strings.Contains(u.Query().Get("endpoint"), "@") {
		return nil, fmt.Errorf("bucket %s: the URL has credentials, which every user on this machine can read: "+
			"use the environment instead, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY", u.Host)
	}
	if _, inCloud := providers[u.Scheme]; !inCloud {
		return u, nil
	}
	if u.Host == "" || strings.Trim(u.Path, "/") != "" { // the drivers would ignore a path
		return nil, fmt.Errorf("bucket %s: want %s://NAME, with any directory in ?prefix=DIR/", bucketName(u), u.Scheme)
	}
	return u, nil
}

// bucketName returns u without its parameters, for use in errors.
func bucketName(u *url.URL) string { return u.Scheme + "://" + u.Host + u.Path }

// cutPrefixParameter removes the parameter "prefix" from u and returns its value.
func cutPrefixParameter(u *url.URL) string {
	query := u.Query()
	prefix := query.Get("prefix")
	query.Del("prefix")
	u.RawQuery = query.Encode()
	return prefix
}

// CheckParameters returns an error if u has a parameter that is not allowed. The error omits the value.
func CheckParameters(u *url.URL, allowed ...string) error {
	for name := range u.Query() {
		if !slices.Contains(allowed, name) {
			return fmt.Errorf("unknown parameter %q: %s URLs accept %s", name, u.Scheme,
				strings.Join(append(allowed, "prefix"), ", "))
		}
	}
	return nil
}

// filePath returns the absolute path of the directory that a file URL names.
func filePath(u *url.URL) (string, error) {
	dir := u.Path
	switch u.Host {
	case "", "localhost":
	case ".": // gocloud's syntax for a relative path
		dir = "." + dir
	default:
		return "", fmt.Errorf("unexpected host %q in a file URL; use file:///absolute/path", u.Host)
	}
	if dir == "" || dir == "." {
		return "", errors.New("no path; use file:///absolute/path")
	}
	return filepath.Abs(filepath.FromSlash(dir))
}

// urlQuery matches the parameters of a URL in a message.
var urlQuery = regexp.MustCompile(`(://[^\s"?]*)\?[^\s"]*[^\s":]`)

// redact removes the parameters of all URLs from the message of err. Drivers quote URLs, and Azure's may contain a
// SAS token.
func redact(err error) error {
	if err == nil {
		return nil
	}
	return redactedError{err}
}

type redactedError struct{ err error }

func (e redactedError) Error() string { return urlQuery.ReplaceAllString(e.err.Error(), "$1") }
func (e redactedError) Unwrap() error { return e.err }
