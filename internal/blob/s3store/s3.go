// Package s3store registers s3:// with package blob, for the platform's buckets. It also opens those of tenants.
package s3store

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"net/url"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	cloud "gocloud.dev/blob"
	"gocloud.dev/blob/s3blob"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/blob"
)

func init() { blob.Register(s3blob.Scheme, blob.Provider{Open: openURL, Backend: newS3Backend}) }

// openURL opens a bucket like gocloud's own opener, but signs with creds unless they are nil.
func openURL(ctx context.Context, u *url.URL, creds blob.Credentials) (*cloud.Bucket, error) {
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
	if creds != nil {
		options.Credentials = aws.CredentialsProviderFunc(func(ctx context.Context) (aws.Credentials, error) {
			id, secret, token, err := creds.AccessKey(ctx)
			return aws.Credentials{AccessKeyID: id, SecretAccessKey: secret, SessionToken: token}, err
		})
	}
	if options.RequestChecksumCalculation != aws.RequestChecksumCalculationWhenRequired {
		options.APIOptions = append(options.APIOptions, hashOnce)
	}
	// Otherwise the SDK prints a warning for each object that another client stored without a checksum.
	options.DisableLogOutputChecksumValidationSkipped = true
	options.ExpressCredentials = nil // derived from the new client
	return s3blob.OpenBucket(ctx, s3.New(options), u.Host, &standard.Options)
}

// A Folder is a location in a tenant's bucket, with a client for it.
type Folder struct {
	Client *s3.Client
	Bucket string
	Prefix string // of its keys; "", or ends with a slash
}

// Open opens a location of the kind cluster.LocationS3, without contacting it. It gets cluster.BucketVariables from
// getenv, and never looks for the host's credentials. It follows no redirects.
func Open(l cluster.Location, getenv func(string) string, transport http.RoundTripper) (*Folder, error) {
	noRedirects := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	o := s3.Options{
		HTTPClient:  &http.Client{Transport: transport, CheckRedirect: noRedirects},
		Region:      cmp.Or(getenv("AWS_REGION"), getenv("AWS_DEFAULT_REGION"), "us-east-1"),
		Credentials: aws.AnonymousCredentials{},

		RequestChecksumCalculation: aws.RequestChecksumCalculationWhenSupported,
		ResponseChecksumValidation: aws.ResponseChecksumValidationWhenRequired,
	}
	if id := getenv("AWS_ACCESS_KEY_ID"); id != "" {
		keys := aws.Credentials{
			AccessKeyID: id, SecretAccessKey: getenv("AWS_SECRET_ACCESS_KEY"), SessionToken: getenv("AWS_SESSION_TOKEN"),
		}
		o.Credentials = aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) { return keys, nil })
	}

	endpoint := cmp.Or(l.Endpoint, getenv("AWS_ENDPOINT_URL_S3"), getenv("AWS_ENDPOINT_URL"), "https://s3.amazonaws.com")
	server, err := url.Parse(endpoint)
	if err != nil || server.Host == "" || server.User != nil {
		return nil, errors.New("the S3 server is not a URL without credentials: check the source and AWS_ENDPOINT_URL")
	}
	if _, region, ok := cluster.ParseAmazonHost(server.Host); ok {
		o.Region = cmp.Or(region, o.Region)
	} else {
		o.BaseEndpoint = aws.String(strings.TrimSuffix(endpoint, "/"))
		o.UsePathStyle = true
	}

	prefix := strings.TrimPrefix(strings.TrimSuffix(l.Path, "/")+"/", "/")
	return &Folder{Client: s3.New(o), Bucket: l.Name, Prefix: prefix}, nil
}

// Objects returns the objects in the folder. Their checksums are verified, if they have any.
func (f *Folder) Objects(ctx context.Context) (*blob.Objects, error) {
	o := f.Client.Options()
	o.ResponseChecksumValidation = aws.ResponseChecksumValidationWhenSupported
	bucket, err := s3blob.OpenBucket(ctx, s3.New(o), f.Bucket, nil)
	if err != nil {
		return nil, err
	}

	backend, err := newS3Backend(bucket, &url.URL{Host: f.Bucket})
	if err != nil {
		return nil, err
	}
	return blob.NewObjects(backend, "s3://"+f.Bucket, f.Prefix)
}
