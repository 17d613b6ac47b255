package offline

import (
	"os"
	"strings"
	"testing"

	"github.com/google/uuid"
	"github.com/parquet-go/parquet-go"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestOtherFormatsAreRefused(t *testing.T) {
	for format, files := range map[string]string{
		"Delta":        "_delta_log/0.json a.parquet z.tar",
		"Iceberg":      "t/data/a.parquet t/metadata/v1.metadata.json",
		"Hudi":         "5f1c-0_0-28-26_20260101120000123.parquet",
		"Lance":        "data/a.lance",
		"save_to_disk": "test/data-00000-of-00001.arrow",
		"WebDataset":   "000.tar",
	} {
		t.Run(format, func(t *testing.T) {
			j := newJob(t)
			for name := range strings.FieldsSeq(files) {
				j.write(name, "")
			}
			j.expect(format)
		})
	}
}

func TestTablesInFolders(t *testing.T) {
	for name, tc := range map[string]struct{ file, content, want string }{
		"empty cell":     {"t.csv", "a,b\n,1", "[null,1]"},
		"NA":             {"t.tsv", "a\tb\nNA\t1", "[null,1]"},
		"booleans":       {"t.csv", "a,b\nTrue,False", "[1,0]"},
		"JSON booleans":  {"t.jsonl", `{"a": false, "b": true}`, "[0,1]"},
		"extra cell":     {"t.csv", "a,b\n1,5,1", "the row has 3 cells, but the header has 2: check its quotes"},
		"null and NaN":   {"t.jsonl", `{"a": null, "b": NaN}`, "[null,null]"},
		"partition":      {"b=%32/t.csv", "a\n1", "[1,2]"},
		"null partition": {"b=__HIVE_DEFAULT_PARTITION__/t.csv", "a\n1", "[1,null]"},
	} {
		t.Run(name, func(t *testing.T) {
			j := newJob(t)
			j.Columns = "a,b"
			j.MaxErrors = 100
			j.write(tc.file, tc.content)
			j.write("_temporary/0/"+tc.file, tc.content)
			j.write("backup.tar", "")
			j.expect("finished")
			j.expectRows(tc.file + "#0000000000 " + tc.want)
		})
	}
}

func TestBadInputsThatSortFirst(t *testing.T) {
	j := newJob(t)
	j.partRows = 100
	j.write("a.jsonl", strings.Repeat("[]\n", 30))
	j.writeTable("b.jsonl", 270, 0)
	j.expect("30 failed")

	j.writeTable("b.jsonl", 269, 0)
	j.expect("error: 30 of 299 inputs have failed")
}

func TestPhotosInParquet(t *testing.T) {
	type image struct {
		Bytes []byte `parquet:"bytes,optional"`
	}
	type row struct {
		Image image  `parquet:"image"`
		Plain []byte `parquet:"plain"`
	}
	photo, err := os.ReadFile(rxtest.Path("examples/fashion/images/0019-0.png"))
	rxtest.Must(t, err)
	model := rxtest.Path("examples/fashion/fashion.onnx")

	for name, columns := range map[string]string{"Hugging Face": "", "bytes": "plain"} {
		t.Run(name, func(t *testing.T) {
			j := newJob(t)
			j.worker.Models[0].Path = model
			j.Columns = columns
			rxtest.Must(t, parquet.WriteFile("in/t.parquet", []row{{image{photo}, photo}, {}}))
			j.expect("1 computed, 0 kept from an earlier run, 1 failed")
		})
	}
}

func TestUUIDAsID(t *testing.T) {
	type row struct {
		ID uuid.UUID `parquet:"id,uuid"`
		X  []float32 `parquet:"x,list"`
	}
	id := uuid.New()
	j := newJob(t)
	j.ID = "id"
	rxtest.Must(t, parquet.WriteFile("in/t.parquet", []row{{id, []float32{1, 2}}}))

	j.expect("1 computed")
	if got := *j.rows()[0].ID; got != id.String() {
		t.Errorf("got the ID %q, want %s", got, id)
	}
}
