// Package azurestore registers azblob:// with package blob, for Azure Blob Storage.
package azurestore

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/bloberror"
	cloud "gocloud.dev/blob"
	"gocloud.dev/blob/azureblob"

	"github.com/rxvision/rxvision/internal/blob"
)

func init() {
	backend := func(bucket *cloud.Bucket, _ *url.URL) (blob.Backend, error) {
		return blob.DriverBackend(bucket, convertAzureError, withAzureAttempts), nil
	}
	blob.Register(azureblob.Scheme, blob.Provider{Open: openAzure, Backend: backend})
}

// openAzure opens an azblob:// URL with the settings in the environment.
func openAzure(ctx context.Context, u *url.URL, _ blob.Credentials) (*cloud.Bucket, error) {
	// The environment selects the endpoint, so that a URL cannot send a SAS token elsewhere.
	if err := blob.CheckParameters(u, "storage_account"); err != nil {
		return nil, err
	}
	opener := azureblob.URLOpener{
		MakeClient: azureblob.NewDefaultClient, ServiceURLOptions: *azureblob.NewDefaultServiceURLOptions(),
	}
	if opener.ServiceURLOptions.AccountName == "" && !u.Query().Has("storage_account") {
		return nil, errors.New("no storage account: add ?storage_account=NAME, or set AZURE_STORAGE_ACCOUNT")
	}
	return opener.OpenBucketURL(ctx, u)
}

// withAzureAttempts limits how often Azure's SDK sends a request. By default, it retries for several seconds.
func withAzureAttempts(ctx context.Context, attempts int32) context.Context {
	options := policy.RetryOptions{
		MaxRetries: attempts - 1, RetryDelay: blob.RequestBackoff, MaxRetryDelay: blob.RequestBackoff,
	}
	if attempts == 1 {
		options.MaxRetries = -1 // zero selects the default
	}
	return policy.WithRetryOptions(ctx, options)
}

// convertAzureError converts the two answers that callers depend on, and reduces other responses to one line.
// In contrast, gocloud reports NotFound also for a missing container and for a failed DNS lookup.
func convertAzureError(err error) error {
	resp, ok := errors.AsType[*azcore.ResponseError](err)
	switch {
	case !ok:
		return err
	case bloberror.HasCode(err, bloberror.BlobNotFound):
		return blob.ErrNotFound
	case bloberror.HasCode(err, bloberror.BlobAlreadyExists, bloberror.ConditionNotMet):
		return blob.ErrExists
	}
	err = fmt.Errorf("status %d %s: %s", resp.StatusCode, http.StatusText(resp.StatusCode), resp.ErrorCode)
	return responseError{err, resp.StatusCode}
}

// responseError is an error response from Azure.
type responseError struct {
	error
	status int
}

// HTTPStatusCode returns the status, for blob.CauseOf.
func (e responseError) HTTPStatusCode() int { return e.status }
