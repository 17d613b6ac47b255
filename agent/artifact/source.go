package artifact

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	getter "github.com/hashicorp/go-getter/v2"

	"github.com/rxvision/rxvision/internal/errtext"
)

// Names of the getters, as in the prefix of git::https://example.com/repo.
const (
	GetterHTTP = "http"
	GetterGit  = "git"
	GetterS3   = "s3"
	GetterFile = "file"
)

// A Source is the parsed source of an artifact block.
type Source struct {
	Getter string
	URL    *url.URL // the query includes the block's options
	Subdir string   // the part after "//"; it may contain wildcards
}

var (
	forcedGetter = regexp.MustCompile(`^([A-Za-z0-9]+)::(.+)$`)
	scpAddress   = regexp.MustCompile(`^([\w.-]+@[\w.-]+):/?(.+)$`)
	awsHost      = regexp.MustCompile(`^[\w.-]+\.amazonaws\.com/`)
	// The groups of gitHosting are the repository, a subdirectory and the query.
	gitHosting = regexp.MustCompile(
		`^((?:github\.com|gitlab\.com|bitbucket\.org)/[^/?]+/[^/?]+?)(?:\.git)?(?:/([^?]*))?(\?.*)?$`)

	getterOfScheme = map[string]string{
		"http": GetterHTTP, "https": GetterHTTP, "git": GetterGit, "ssh": GetterGit, "s3": GetterS3, "file": GetterFile,
	}
)

// ParseSource expands the short forms that Nomad accepts, and adds the options to the URL's query.
func ParseSource(text string, options map[string]string) (*Source, error) {
	s := &Source{}
	if m := forcedGetter.FindStringSubmatch(text); m != nil {
		s.Getter = cmp.Or(getterOfScheme[m[1]], m[1])
		text = m[2]
	}
	text, s.Subdir = getter.SourceDirSubdir(text)
	switch hosted := gitHosting.FindStringSubmatch(text); {
	case hosted != nil:
		s.Getter = GetterGit
		s.Subdir = filepath.Join(hosted[2], s.Subdir)
		text = "https://" + hosted[1] + ".git" + hosted[3]
	case scpAddress.MatchString(text):
		text = scpAddress.ReplaceAllString(text, "ssh://$1/$2")
	case awsHost.MatchString(text):
		s.Getter = GetterS3
		text = "https://" + text
	case strings.HasPrefix(text, googleAPIs+googlePath):
		s.Getter = "gcs"
		text = "https://" + text
	case strings.HasPrefix(text, "/"):
		text = "file://" + text
	}
	var err error
	if s.URL, err = url.Parse(text); err != nil { // err may quote a password
		return nil, errors.New("the source is not a valid URL: percent-encode special characters")
	}
	if s.Getter == "gcs" {
		s.useS3Endpoint()
	}
	scheme := s.URL.Scheme
	s.Getter = cmp.Or(s.Getter, getterOfScheme[scheme])
	viaHTTP := getterOfScheme[scheme] == GetterHTTP && (s.Getter == GetterGit || s.Getter == GetterS3)
	if s.Getter == "" || s.Getter != getterOfScheme[scheme] && !viaHTTP {
		return nil, errors.New("this kind of source is not supported: use a URL that starts with " +
			"http://, https://, s3://, s3::https://, gcs::https://, git::https://, git::ssh:// or git://")
	}
	if s.Subdir = strings.TrimLeft(s.Subdir, "/"); s.Subdir != "" && !filepath.IsLocal(s.Subdir) {
		return nil, fmt.Errorf("subdirectory %q leads out of the artifact: remove its \"..\" elements",
			errtext.Clip(s.Subdir))
	}
	if len(options) > 0 {
		query := s.URL.Query()
		for name, value := range options {
			query.Set(name, value)
		}
		s.URL.RawQuery = query.Encode()
	}
	return s, nil
}

// The start of a source in Google Cloud Storage.
const (
	googleAPIs = "www.googleapis.com"
	googlePath = "/storage/v1/"
)

// useS3Endpoint turns a source in Google Cloud Storage into one for that service's S3-compatible API.
func (s *Source) useS3Endpoint() {
	s.Getter = GetterS3
	s.URL.Path = "/" + strings.TrimPrefix(s.URL.Path, googlePath)
	if s.URL.Host == googleAPIs {
		s.URL.Host = "storage.googleapis.com"
	}
	query := s.URL.Query()
	query.Del("version") // Nomad ignores it here, so jobs use it to force a new download
	s.URL.RawQuery = query.Encode()
}

var (
	credentials = regexp.MustCompile(`://[^?]*@`)
	anyURL      = regexp.MustCompile(`(\w+://)(?:[^\s/]*@)?([^\s/?'"]*)[^\s'"]*`)

	// publicOptions lists the options whose values are not secret.
	publicOptions = []string{"archive", "checksum", "depth", "filename", "ref", "region", "version"}
)

// Describe returns a source without its credentials and query, for messages.
func Describe(source string) string {
	source, _, _ = strings.Cut(credentials.ReplaceAllString(source, "://"), "?")
	return errtext.Clip(source)
}

// redact removes credentials from a message. It reduces URLs to their hosts, because a variable may have put a secret
// anywhere in them.
func (s *Source) redact(message string, headers map[string]string) string {
	message = anyURL.ReplaceAllString(message, "$1$2")
	password, hasPassword := s.URL.User.Password()
	secrets := []string{password}
	if !hasPassword {
		secrets = append(secrets, s.URL.User.Username()) // a token
	}
	for name, values := range s.URL.Query() {
		if !slices.Contains(publicOptions, name) {
			secrets = append(secrets, values...)
		}
	}
	for _, value := range headers {
		secrets = append(secrets, value)
	}
	for _, secret := range secrets {
		if len(secret) >= 6 { // shorter values would match ordinary words
			message = strings.ReplaceAll(message, secret, "<redacted>")
		}
	}
	return strings.Join(strings.Fields(message), " ")
}
