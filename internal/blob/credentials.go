package blob

import (
	"context"
	"errors"
	"fmt"
	"net/url"
)

// Credentials supplies the keys of an S3 bucket, which may change at any time.
type Credentials interface {
	// AccessKey returns the current key. It is called for every request. The session token may be empty.
	AccessKey(ctx context.Context) (id, secret, sessionToken string, err error)
}

// CheckCredentialsURL returns an error unless Credentials can be used with the bucket at rawURL.
func CheckCredentialsURL(rawURL string) error {
	u, err := url.Parse(rawURL)
	if err != nil || u.Scheme != "s3" {
		return errors.New("credentials apply only to a bucket of the form s3://BUCKET?region=REGION")
	}
	for _, name := range []string{"anonymous", "profile", "role"} {
		if u.Query().Has(name) {
			return fmt.Errorf("the URL parameter %q selects other credentials: remove it", name)
		}
	}
	return nil
}
