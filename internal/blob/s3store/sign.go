package s3store

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"net/http"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/smithy-go/middleware"

	"github.com/rxvision/rxvision/internal/blob"
)

var _ blob.Signer = (*s3Backend)(nil)

func newPresigner(options s3.Options) *s3.PresignClient {
	options.ResponseChecksumValidation = aws.ResponseChecksumValidationWhenRequired
	options.DisableS3ExpressSessionAuth = aws.Bool(true)
	return s3.NewPresignClient(s3.New(options), func(o *s3.PresignOptions) {
		o.Expires = blob.LinkLifetime
		o.Presigner = v4.NewSigner(func(o *v4.SignerOptions) {
			o.DisableURIPathEscaping = true
			o.DisableHeaderHoisting = true // a store may ignore a checksum in the query
		})
	})
}

func (b *s3Backend) Do(req *http.Request) (*http.Response, error) {
	return b.client.Options().HTTPClient.Do(req)
}

func (b *s3Backend) SignGet(ctx context.Context, key string) (*blob.Link, error) {
	return linkOf(b.presigner.PresignGetObject(ctx, &s3.GetObjectInput{Bucket: b.name, Key: &key}))
}

func (b *s3Backend) SignCreate(ctx context.Context, key string, size int64, checksum uint32) (*blob.Link, error) {
	sum := base64.StdEncoding.EncodeToString(binary.BigEndian.AppendUint32(nil, checksum))
	return linkOf(b.presigner.PresignPutObject(ctx, &s3.PutObjectInput{
		Bucket: b.name, Key: &key, ContentLength: &size, ChecksumCRC32C: &sum, IfNoneMatch: aws.String("*"),
		ContentType: aws.String(blob.ContentType), ServerSideEncryption: b.encryption, SSEKMSKeyId: b.kmsKey,
	}))
}

func linkOf(signed *v4.PresignedHTTPRequest, err error) (*blob.Link, error) {
	if err != nil {
		return nil, err
	}
	link := &blob.Link{URL: signed.URL, Header: map[string]string{}}
	for name, values := range signed.SignedHeader {
		link.Header[http.CanonicalHeaderKey(name)] = values[0]
	}
	return link, nil
}

// hashOnce keeps the SDK from computing the SHA-256 of a blob again, which it does only without TLS. The signature
// still covers the SDK's CRC, and readers verify the digest.
func hashOnce(stack *middleware.Stack) error {
	if stack.ID() != "PutObject" && stack.ID() != "UploadPart" {
		return nil
	}
	return stack.Initialize.Add(middleware.InitializeMiddlewareFunc("HashOnce", func(
		ctx context.Context, in middleware.InitializeInput, next middleware.InitializeHandler,
	) (middleware.InitializeOutput, middleware.Metadata, error) {
		if blob.Hashed(ctx) {
			ctx = v4.SetPayloadHash(ctx, "UNSIGNED-PAYLOAD")
		}
		return next.HandleInitialize(ctx, in)
	}), middleware.After)
}
