package download

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go"
	getter "github.com/hashicorp/go-getter/v2"

	"github.com/rxvision/rxvision/agent/artifact"
)

// s3Getter downloads an object, or all objects with a prefix. It replaces go-getter's, which needs a second AWS SDK.
type s3Getter struct {
	named
	client *http.Client
	limits artifact.Limits
}

// s3Host matches Amazon's endpoints. The groups are the bucket and the region, and either may be empty.
var s3Host = regexp.MustCompile(`^(?:(.+)\.)?s3(?:[.-]([a-z0-9-]+))?\.amazonaws\.com(?:\.cn)?$`)

// An object is the location of an object, or a prefix.
type object struct {
	bucket, key, version string
	options              s3.Options
}

func (g *s3Getter) locate(u *url.URL) (*object, error) {
	query := u.Query()
	o := &object{key: strings.TrimPrefix(u.Path, "/"), version: query.Get("version"), options: s3.Options{
		HTTPClient: g.client, Region: query.Get("region"), Credentials: aws.AnonymousCredentials{},
		ResponseChecksumValidation: aws.ResponseChecksumValidationWhenRequired,
	}}
	switch m := s3Host.FindStringSubmatch(u.Host); {
	case m != nil:
		o.bucket = m[1]
		o.options.Region = cmp.Or(m[2], o.options.Region)
	case u.Scheme == "s3" && !strings.ContainsAny(u.Host, ".:"):
		o.bucket = u.Host
	default:
		o.options.BaseEndpoint = aws.String(strings.Replace(u.Scheme, "s3", "https", 1) + "://" + u.Host)
		o.options.UsePathStyle = true
	}
	o.options.Region = cmp.Or(o.options.Region, "us-east-1")
	if o.bucket == "" {
		o.bucket, o.key, _ = strings.Cut(o.key, "/")
	}
	if o.bucket == "" {
		return nil, errors.New("the source names no bucket: use s3::https://HOST/BUCKET/KEY")
	}
	if id := query.Get("aws_access_key_id"); id != "" {
		o.options.Credentials = aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
			return aws.Credentials{
				AccessKeyID: id, SecretAccessKey: query.Get("aws_access_key_secret"),
				SessionToken: query.Get("aws_access_token"),
			}, nil
		})
	}
	return o, nil
}

// prefix returns the start of the keys below o.
func (o *object) prefix() string { return strings.TrimPrefix(strings.TrimSuffix(o.key, "/")+"/", "/") }

// Mode treats the source as a directory if there is no such object, but there are objects below it.
func (g *s3Getter) Mode(ctx context.Context, u *url.URL) (getter.Mode, error) {
	o, err := g.locate(u)
	if err != nil || o.key == o.prefix() {
		return getter.ModeDir, err
	}
	client := s3.New(o.options)
	if _, err := client.HeadObject(ctx, &s3.HeadObjectInput{Bucket: &o.bucket, Key: &o.key}); err == nil {
		return getter.ModeFile, nil
	}
	list, err := client.ListObjectsV2(ctx, &s3.ListObjectsV2Input{
		Bucket: &o.bucket, Prefix: aws.String(o.prefix()), MaxKeys: aws.Int32(1),
	})
	if err == nil && len(list.Contents) > 0 {
		return getter.ModeDir, nil
	}
	return getter.ModeFile, nil // GetFile reports why the object cannot be read
}

func (g *s3Getter) GetFile(ctx context.Context, req *getter.Request) error {
	o, err := g.locate(req.URL())
	if err != nil {
		return err
	}
	return o.save(ctx, &budget{Limits: g.limits}, o.key, filepath.Dir(req.Dst), filepath.Base(req.Dst))
}

func (g *s3Getter) Get(ctx context.Context, req *getter.Request) error {
	o, err := g.locate(req.URL())
	if err != nil {
		return err
	}
	b := &budget{Limits: g.limits}
	input := &s3.ListObjectsV2Input{Bucket: &o.bucket, Prefix: aws.String(o.prefix())}
	for pages := s3.NewListObjectsV2Paginator(s3.New(o.options), input); pages.HasMorePages(); {
		page, err := pages.NextPage(ctx)
		if err != nil {
			return s3Error(err)
		}
		for _, item := range page.Contents {
			key := aws.ToString(item.Key)
			if strings.HasSuffix(key, "/") {
				continue
			}
			if err := o.save(ctx, b, key, req.Dst, strings.TrimPrefix(key, o.prefix())); err != nil {
				return err
			}
		}
	}
	if b.files == 0 {
		return errors.New("the bucket has no objects with this prefix: check the source")
	}
	return nil
}

// save writes the object with the given key to a file below dir.
func (o *object) save(ctx context.Context, b *budget, key, dir, name string) error {
	if err := errors.Join(b.addFile(), os.MkdirAll(dir, 0o755)); err != nil {
		return err
	}
	root, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	defer root.Close()
	input := &s3.GetObjectInput{Bucket: &o.bucket, Key: &key}
	if o.version != "" {
		input.VersionId = &o.version
	}
	out, err := s3.New(o.options).GetObject(ctx, input)
	if err != nil {
		return s3Error(err)
	}
	defer out.Body.Close()
	return b.write(root, name, 0o644, out.Body)
}

func s3Error(err error) error {
	var refused smithy.APIError
	if errors.As(err, &refused) {
		return fmt.Errorf("S3 answered %s: check the source, and the options region, aws_access_key_id and "+
			"aws_access_key_secret", refused.ErrorCode())
	}
	return err
}
