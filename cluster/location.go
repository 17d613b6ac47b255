package cluster

import (
	"errors"
	"fmt"
	"net/url"
	"path"
	"regexp"
	"strings"
)

// A LocationKind is one of the places where data can be.
type LocationKind string

// The values of LocationKind.
const (
	LocationLocal  LocationKind = "local"  // a path on the reader's machine
	LocationFolder LocationKind = "folder" // folder/NAME@ID, a version of an uploaded folder
	LocationJob    LocationKind = "job"    // job/RUN[/ITEM][/PATH][@ID], or job/RUN[/ITEM]@ID/PATH
	LocationS3     LocationKind = "s3"     // s3://BUCKET/PREFIX or s3::https://HOST/BUCKET/PREFIX
)

// Prefixes of the references to stored trees.
const (
	FolderPrefix = "folder/"
	JobPrefix    = "job/"
)

// A Location names a folder or a file of data.
type Location struct {
	Kind LocationKind
	// Endpoint is the URL of the S3 server, or "" for the server in the reader's environment.
	Endpoint string
	// Name is the bucket, the uploaded folder or the job. A job's ID may have slashes, so its Name includes the item and
	// the path until the servers separate them; see SplitName.
	Name string
	// Version is the ID of a folder's version or of a job's checkpoint. For a job, "" is its newest good checkpoint.
	Version string
	// Path is the local path. For the other kinds, it is decoded, has no slashes at its ends, and may be "".
	Path string
}

var (
	versioned = regexp.MustCompile(`^(.+)@([0-9a-f]{16})(?:/(.*))?$`)
	// s3Address has the groups scheme, host and rest. The first two are empty for s3://.
	s3Address = regexp.MustCompile(`^s3:(?://|:(https?://)([^/@?#\s]+)(?:/|$))([^?]*)$`)
	// amazonHost has the groups bucket and region.
	amazonHost = regexp.MustCompile(`^(?:(.+)\.)?s3(?:[.-]([a-z0-9-]+))?\.amazonaws\.com(?:\.cn)?$`)
)

// ParseLocation parses a location. A path in a bucket or in a job's files is percent-encoded, as in a URL. A local path
// that looks like another kind must start with "./". No error quotes a URL, because it may hold a secret.
func ParseLocation(text string) (Location, error) {
	if strings.HasPrefix(text, "s3:") {
		return parseS3(text)
	}
	if text == "" || strings.Contains(text, "://") {
		return Location{}, errors.New("expected a folder, s3://BUCKET/PREFIX, s3::https://HOST/BUCKET/PREFIX or job/RUN/PATH")
	}

	kind, name, hasName := strings.Cut(text, "/")
	l := Location{Kind: LocationKind(kind), Name: name}
	if m := versioned.FindStringSubmatch(name); m != nil {
		l = Location{Kind: l.Kind, Name: m[1], Version: m[2], Path: decodePath(m[3])}
	}
	isUpload := l.Kind == LocationFolder && l.Version != "" && ValidFolderName(l.Name)
	isJob := l.Kind == LocationJob && hasName
	switch {
	case !isUpload && !isJob:
		return Location{Kind: LocationLocal, Path: path.Clean(text)}, nil
	case name == "" || Printable(name) != name:
		return Location{}, fmt.Errorf("%.200q names no job: write job/RUN or job/RUN/PATH", text)
	}
	return l, l.checkPath()
}

func parseS3(text string) (Location, error) {
	l := Location{Kind: LocationS3}
	if m := s3Address.FindStringSubmatch(text); m != nil {
		scheme, host, rest := m[1], m[2], m[3]
		if bucket, _, _ := ParseAmazonHost(host); bucket != "" {
			host = strings.TrimPrefix(host, bucket+".")
			rest = bucket + "/" + rest
		}
		l.Endpoint = scheme + host
		l.Name, rest, _ = strings.Cut(rest, "/")
		l.Path = decodePath(rest)
	}
	if l.Name == "" || strings.ContainsAny(l.Name, "@:#") {
		return Location{}, errors.New("expected s3://BUCKET/PREFIX or s3::https://HOST/BUCKET/PREFIX, without credentials " +
			"or options: set those and AWS_REGION in the task's environment")
	}
	return l, nil
}

// ParseAmazonHost reports whether host belongs to Amazon's S3, and returns the bucket and region in it, if any.
func ParseAmazonHost(host string) (bucket, region string, ok bool) {
	m := amazonHost.FindStringSubmatch(host)
	if m == nil {
		return "", "", false
	}
	return m[1], strings.Replace(m[2], "external-1", "us-east-1", 1), true
}

// decodePath returns a path without its escapes. One such as "top10%" cannot be encoded text, and stands for itself.
func decodePath(text string) string {
	if decoded, err := url.PathUnescape(text); err == nil {
		text = decoded
	}
	return strings.Trim(text, "/")
}

func (l Location) checkPath() error {
	if l.Path != "" && !ValidCheckpointPath(l.Path) {
		return fmt.Errorf("%.200q is not a path inside the stored files, such as outputs/photos", l.Path)
	}
	return nil
}

// SplitName returns the location with the given start of its Name as the name, and the rest in front of its Path.
func (l Location) SplitName(name string) (Location, error) {
	l.Path = strings.Trim(decodePath(strings.TrimPrefix(l.Name, name))+"/"+l.Path, "/")
	l.Name = name
	return l, l.checkPath()
}

// Stored reports whether the location is in the region's own store.
func (l Location) Stored() bool { return l.Kind == LocationFolder || l.Kind == LocationJob }

// Root returns the text of the bucket or the stored tree that holds Path.
func (l Location) Root() string {
	switch {
	case l.Endpoint != "":
		return "s3::" + l.Endpoint + "/" + l.Name
	case l.Kind == LocationS3:
		return "s3://" + l.Name
	case l.Version != "":
		return string(l.Kind) + "/" + l.Name + "@" + l.Version
	}
	return string(l.Kind) + "/" + l.Name
}

// String returns the text that ParseLocation reads.
func (l Location) String() string {
	if l.Kind == LocationLocal {
		if parsed, _ := ParseLocation(l.Path); parsed.Kind != LocationLocal {
			return "./" + l.Path
		}
		return l.Path
	}
	if l.Path == "" {
		return l.Root()
	}
	escaped := (&url.URL{Path: "/" + l.Path}).EscapedPath()
	return l.Root() + strings.ReplaceAll(escaped, "@", "%40")
}

// BucketVariables lists the environment variables with which a task names the server and credentials for LocationS3.
var BucketVariables = []string{
	"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION",
	"AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3",
}
