package cluster

import (
	"strings"
	"testing"
)

func TestParseLocation(t *testing.T) {
	const id = "0123456789abcdef"
	for text, want := range map[string]Location{
		"in/./my%20photos/":         {Kind: LocationLocal, Path: "in/my%20photos"},
		"./job/train":               {Kind: LocationLocal, Path: "job/train"},
		"folder/photos":             {Kind: LocationLocal, Path: "folder/photos"},
		"folder/photos@" + id:       {Kind: LocationFolder, Name: "photos", Version: id},
		"job/train/item/out":        {Kind: LocationJob, Name: "train/item/out"},
		"job/train/item@" + id:      {Kind: LocationJob, Name: "train/item", Version: id},
		"job/train@" + id + "/a%23": {Kind: LocationJob, Name: "train", Version: id, Path: "a#"},
		"s3://b/my%20photos/":       {Kind: LocationS3, Name: "b", Path: "my photos"},
		"s3://b/my photos":          {Kind: LocationS3, Name: "b", Path: "my photos"},
		"s3://b/top10%":             {Kind: LocationS3, Name: "b", Path: "top10%"},
		"s3::https://host:9/b":      {Kind: LocationS3, Endpoint: "https://host:9", Name: "b"},
		"s3::https://b.s3.eu-west-1.amazonaws.com/p": {
			Kind: LocationS3, Endpoint: "https://s3.eu-west-1.amazonaws.com", Name: "b", Path: "p",
		},
	} {
		t.Run(text, func(t *testing.T) {
			for _, text := range []string{text, want.String()} {
				if got, err := ParseLocation(text); err != nil || got != want {
					t.Errorf("%s: got %#v, %v; want %#v", text, got, err, want)
				}
			}
		})
	}

	for _, text := range []string{
		"", "job/", "job/a@" + id + "/../b", "gs://secret", "s3://", "s3::https://host", "s3::ftp://host/b",
		"s3::https://me:secret@host/b", "s3://me:secret@b", "s3://b/p?key=secret",
	} {
		t.Run("refuses "+text, func(t *testing.T) {
			if l, err := ParseLocation(text); err == nil || strings.Contains(err.Error(), "secret") {
				t.Errorf("got %#v, %v; want an error without the secret", l, err)
			}
		})
	}
}
