package blob

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"gocloud.dev/blob"
	"gocloud.dev/blob/s3blob"
)

// Credentials supplies the keys of an S3 bucket, which may change at any time.
type Credentials interface {
	// AccessKey returns the current key. It is called for every request. The session token may be empty.
	AccessKey(ctx context.Context) (id, secret, sessionToken string, err error)
}

// CheckCredentialsURL returns an error unless Credentials can be used with the bucket at rawURL.
func CheckCredentialsURL(rawURL string) error {
	u, err := url.Parse(rawURL)
	if err != nil || u.Scheme != s3blob.Scheme {
		return errors.New("credentials apply only to a bucket of the form s3://BUCKET?region=REGION")
	}
	for _, name := range []string{"anonymous", "profile", "role"} {
		if u.Query().Has(name) {
			return fmt.Errorf("the URL parameter %q selects other credentials: remove it", name)
		}
	}
	return nil
}

type s3ClientKey struct{}

// WithS3Client returns a context in which S3 buckets are opened with the given client for all their requests.
func WithS3Client(ctx context.Context, client *http.Client) context.Context {
	return context.WithValue(ctx, s3ClientKey{}, client)
}

// s3Opener opens S3 buckets like gocloud's own opener, but signs with its Credentials unless they are nil.
type s3Opener struct{ Credentials }

// OpenBucketURL implements blob.BucketURLOpener.
func (o s3Opener) OpenBucketURL(ctx context.Context, u *url.URL) (*blob.Bucket, error) {
	// The standard opener has no setting for credentials. Let it interpret the URL, and copy its client's options.
	var standard s3blob.URLOpener
	model, err := standard.OpenBucketURL(ctx, u)
	if err != nil {
		return nil, err
	}
	defer model.Close()
	var client *s3.Client
	if !model.As(&client) {
		return nil, errors.New("the S3 driver does not expose its client")
	}
	options := client.Options()
	if o.Credentials != nil {
		options.Credentials = o
	}
	if own, ok := ctx.Value(s3ClientKey{}).(*http.Client); ok {
		options.HTTPClient = own
	}
	// Otherwise the SDK prints a warning for each object that another client stored without a checksum.
	options.DisableLogOutputChecksumValidationSkipped = true
	options.ExpressCredentials = nil // derived from the new client
	return s3blob.OpenBucket(ctx, s3.New(options), u.Host, &standard.Options)
}

// Retrieve implements aws.CredentialsProvider.
func (o s3Opener) Retrieve(ctx context.Context) (aws.Credentials, error) {
	id, secret, token, err := o.AccessKey(ctx)
	return aws.Credentials{AccessKeyID: id, SecretAccessKey: secret, SessionToken: token}, err
}
