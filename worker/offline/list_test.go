package offline

import (
	"fmt"
	"testing"
)

func TestListChoosesInputs(t *testing.T) {
	j := newJob(t)
	j.write("a.csv", "\uFEFFa,note,b\n0,,7\n01,\"two\nlines\",7.0\n\n2,,7\n3,5\" wide, 7\n")
	j.Columns = "a,b"
	j.List = "in/.list"
	entry := `{"Key": "k", "Path": "in/a.csv", "Rows": [1, 3]}`
	j.write(".list", entry)
	j.expect("2 computed")
	j.expect("2 kept")

	got := ""
	for _, row := range j.rows() {
		got += fmt.Sprintf("%s %s;", row.Key, *row.Prediction)
	}
	if want := "k#0000000001 [1,7];k#0000000003 [3,7];"; got != want {
		t.Errorf("got the rows %s, want %s", got, want)
	}

	j.write(".list", entry+entry)
	j.expect("sort it")
}

func TestDescribe(t *testing.T) {
	j := newJob(t)
	j.Action = "describe"
	j.expect(`"inputs":[{"name":"x"`)
}
