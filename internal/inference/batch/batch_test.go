package batch

import (
	"fmt"
	"strings"
	"testing"
)

func TestLocate(t *testing.T) {
	for text, want := range map[string]string{
		"s3://b/photos of 2026/":      "s3://b/photos%20of%202026",
		"s3::https://host:9/b":        "s3::https://host:9/b",
		"input/./a.jsonl":             "input/a.jsonl",
		"job/a":                       "./job/a",
		"../model":                    "a path in the working directory",
		"/etc":                        "a path in the working directory",
		"gs://b/photos":               "s3://BUCKET/PREFIX",
		"s3::https://me:pw@host/b":    "without credentials",
		"s3://b/p?aws_access_key_id=": "without credentials",
	} {
		l, err := Locate(text)
		got := fmt.Sprint(l)
		if err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %s", text, got, want)
		}
	}
}

func TestParse(t *testing.T) {
	want := Spec{Input: "in", Output: "s3://b", Format: JSONLines, Options: "top_k=1", Shard: 1, Shards: 2}
	if got, err := Parse(want.Block()); err != nil || *got != want {
		t.Errorf("got %+v, %v; want %+v", got, err, want)
	}

	for key, value := range map[string]string{
		"shard": "2", "shards": "two", "format": "csv", "max_errors": "101", "output": "", "workers": "1", "options": "%",
	} {
		block := want.Block()
		block[key] = value
		if _, err := Parse(block); err == nil || !strings.Contains(err.Error(), key) {
			t.Errorf("%s = %q: got %v, want an error that names the key", key, value, err)
		}
	}
}
