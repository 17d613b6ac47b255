package download

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go"
	getter "github.com/hashicorp/go-getter/v2"

	"github.com/rxvision/rxvision/agent/artifact"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob/s3store"
)

// s3Getter downloads an object, or all objects with a prefix. It replaces go-getter's, which needs a second AWS SDK.
type s3Getter struct {
	named
	client *http.Client
	limits artifact.Limits
}

// An object is the location of an object, or a prefix.
type object struct {
	*s3store.Folder
	key, version string
}

// s3Options maps the variables of a bucket to the options of an artifact.
var s3Options = map[string]string{
	"AWS_REGION": "region", "AWS_ACCESS_KEY_ID": "aws_access_key_id", "AWS_SECRET_ACCESS_KEY": "aws_access_key_secret",
	"AWS_SESSION_TOKEN": "aws_access_token",
}

// locate opens a source in Nomad's syntax. Unlike in a cluster.Location, the host after s3:// may be the server.
func (g *s3Getter) locate(u *url.URL) (*object, error) {
	l := cluster.Location{Kind: cluster.LocationS3, Name: u.Host, Path: strings.TrimPrefix(u.Path, "/")}
	if u.Scheme != "s3" || strings.ContainsAny(u.Host, ".:") {
		l.Endpoint = strings.Replace(u.Scheme, "s3", "https", 1) + "://" + u.Host
		l.Name, _, _ = cluster.ParseAmazonHost(u.Host)
	}
	if l.Name == "" {
		l.Name, l.Path, _ = strings.Cut(l.Path, "/")
	}
	if l.Name == "" {
		return nil, errors.New("the source names no bucket: use s3::https://HOST/BUCKET/KEY")
	}

	query := u.Query()
	query.Del("") // the option of every other variable
	folder, err := s3store.Open(l, func(name string) string { return query.Get(s3Options[name]) }, g.client.Transport)
	if err != nil {
		return nil, err
	}
	folder.Client = s3.New(folder.Client.Options(), func(o *s3.Options) { o.HTTPClient = g.client }) // it may redirect
	return &object{Folder: folder, key: l.Path, version: query.Get("version")}, nil
}

// Mode treats the source as a directory if there is no such object, but there are objects below it.
func (g *s3Getter) Mode(ctx context.Context, u *url.URL) (getter.Mode, error) {
	o, err := g.locate(u)
	if err != nil || o.key == o.Prefix {
		return getter.ModeDir, err
	}
	if _, err := o.Client.HeadObject(ctx, &s3.HeadObjectInput{Bucket: &o.Bucket, Key: &o.key}); err == nil {
		return getter.ModeFile, nil
	}
	list, err := o.Client.ListObjectsV2(ctx, &s3.ListObjectsV2Input{
		Bucket: &o.Bucket, Prefix: aws.String(o.Prefix), MaxKeys: aws.Int32(1),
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
	input := &s3.ListObjectsV2Input{Bucket: &o.Bucket, Prefix: aws.String(o.Prefix)}
	for pages := s3.NewListObjectsV2Paginator(o.Client, input); pages.HasMorePages(); {
		page, err := pages.NextPage(ctx)
		if err != nil {
			return s3Error(err)
		}
		for _, item := range page.Contents {
			key := aws.ToString(item.Key)
			if strings.HasSuffix(key, "/") {
				continue
			}
			if err := o.save(ctx, b, key, req.Dst, strings.TrimPrefix(key, o.Prefix)); err != nil {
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
	if err := b.addFile(); err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	root, err := os.OpenRoot(dir)
	if err != nil {
		return err
	}
	defer root.Close()
	input := &s3.GetObjectInput{Bucket: &o.Bucket, Key: &key}
	if o.version != "" {
		input.VersionId = &o.version
	}
	out, err := o.Client.GetObject(ctx, input)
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
