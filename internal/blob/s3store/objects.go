package s3store

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/url"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/ratelimit"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/aws/smithy-go"
	cloud "gocloud.dev/blob"

	"github.com/rxvision/rxvision/internal/blob"
)

// s3Backend calls the SDK directly, because gocloud does not distinguish a missing bucket from a missing key.
type s3Backend struct {
	client    *s3.Client
	presigner *s3.PresignClient
	name      *string
	uploads   *cloud.Bucket // for multipart uploads, with the SDK's usual retries

	encryption types.ServerSideEncryption // from the URL parameter "ssetype"
	kmsKey     *string                    // from "kmskeyid"
}

func newS3Backend(bucket *cloud.Bucket, u *url.URL) (blob.Backend, error) {
	var client *s3.Client
	if !bucket.As(&client) {
		return nil, errors.Join(errors.New("the S3 driver does not expose its client"), bucket.Close())
	}
	options := client.Options()
	options.RetryMaxAttempts = 0
	options.Retryer = retry.NewStandard(func(o *retry.StandardOptions) {
		o.MaxAttempts = blob.RequestAttempts
		o.Backoff = retry.BackoffDelayerFunc(func(int, error) (time.Duration, error) { return blob.RequestBackoff, nil })
		o.RateLimiter = ratelimit.None
	})
	b := &s3Backend{client: s3.New(options), presigner: newPresigner(options), name: &u.Host, uploads: bucket}
	for _, known := range b.encryption.Values() {
		if strings.EqualFold(string(known), u.Query().Get("ssetype")) {
			b.encryption = known
		}
	}
	if id := u.Query().Get("kmskeyid"); id != "" {
		b.kmsKey = &id
	}
	return b, nil
}

// convertS3Error converts the two answers that callers depend on. A status alone is not enough, because a missing
// bucket or a proxy also causes a 404.
func convertS3Error(err error) error {
	if api, ok := errors.AsType[smithy.APIError](err); ok {
		switch api.ErrorCode() {
		case "NoSuchKey":
			return blob.ErrNotFound
		case "PreconditionFailed":
			return blob.ErrExists
		}
	}
	return err
}

func (b *s3Backend) Open(ctx context.Context, key string) (io.ReadCloser, int64, error) {
	out, err := b.client.GetObject(ctx, &s3.GetObjectInput{Bucket: b.name, Key: &key})
	if err != nil {
		return nil, 0, convertS3Error(err)
	}
	return out.Body, aws.ToInt64(out.ContentLength), nil
}

func (b *s3Backend) Put(ctx context.Context, key string, data []byte, exclusive bool) error {
	in := &s3.PutObjectInput{
		Bucket: b.name, Key: &key, Body: bytes.NewReader(data), ContentType: aws.String(blob.ContentType),
		ServerSideEncryption: b.encryption, SSEKMSKeyId: b.kmsKey,
	}
	var options []func(*s3.Options)
	if exclusive {
		in.IfNoneMatch = aws.String("*")
		options = append(options, func(o *s3.Options) { o.Retryer = aws.NopRetryer{} })
	}
	_, err := b.client.PutObject(ctx, in, options...)
	return convertS3Error(err)
}

func (b *s3Backend) Upload(ctx context.Context, key string, r io.Reader) error {
	return b.uploads.Upload(ctx, key, r, &cloud.WriterOptions{ContentType: blob.ContentType})
}

func (b *s3Backend) Remove(ctx context.Context, key string) error {
	_, err := b.client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: b.name, Key: &key})
	return convertS3Error(err)
}

func (b *s3Backend) List(ctx context.Context, dir string) ([]blob.Object, error) {
	var objects []blob.Object
	in := &s3.ListObjectsV2Input{Bucket: b.name, Prefix: &dir, Delimiter: aws.String("/")}
	for pages := s3.NewListObjectsV2Paginator(b.client, in); pages.HasMorePages(); {
		page, err := pages.NextPage(ctx)
		if err != nil {
			return nil, err
		}
		for _, p := range page.CommonPrefixes {
			objects = append(objects, blob.Object{Name: blob.ChildName(dir, aws.ToString(p.Prefix)), Dir: true})
		}
		for _, o := range page.Contents {
			objects = append(objects, blob.Object{
				Name:    blob.ChildName(dir, aws.ToString(o.Key)),
				Size:    aws.ToInt64(o.Size),
				ModTime: aws.ToTime(o.LastModified),
			})
		}
	}
	return objects, nil
}

func (b *s3Backend) Page(ctx context.Context, prefix, after string) (objects []blob.Object, more bool, _ error) {
	in := &s3.ListObjectsV2Input{Bucket: b.name, Prefix: &prefix}
	if after != "" {
		in.StartAfter = aws.String(prefix + after)
	}
	for pages := s3.NewListObjectsV2Paginator(b.client, in); ; {
		page, err := pages.NextPage(ctx)
		if err != nil {
			return nil, false, err
		}
		for _, o := range page.Contents {
			objects = append(objects, blob.Object{
				Name: strings.TrimPrefix(aws.ToString(o.Key), prefix), Size: aws.ToInt64(o.Size),
				ModTime: aws.ToTime(o.LastModified), ETag: aws.ToString(o.ETag),
			})
		}
		if objects != nil || !pages.HasMorePages() { // S3 may send an empty page before the end
			return objects, pages.HasMorePages(), nil
		}
	}
}

func (b *s3Backend) Close() error { return b.uploads.Close() }
