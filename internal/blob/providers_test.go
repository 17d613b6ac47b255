package blob_test

// The tests inside package blob run on all providers, but cannot import them.
import (
	_ "github.com/rxvision/rxvision/internal/blob/azurestore" // registers azblob://
	_ "github.com/rxvision/rxvision/internal/blob/gcsstore"   // registers gs://
	_ "github.com/rxvision/rxvision/internal/blob/s3store"    // registers s3://
)
