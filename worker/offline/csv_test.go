package offline

import (
	"bufio"
	"fmt"
	"strings"
	"testing"
)

// The rows are those of Python's csv.reader, without the empty ones. Like pandas, readRow refuses an open quote.
func TestReadRow(t *testing.T) {
	for file, want := range map[string]string{
		"1,\"Jaws\" is great\n2,bad\n": `["1" "Jaws is great"] ["2" "bad"] EOF`,
		"5\" disk, \"a\"":              `["5\" disk" " \"a\""] EOF`,
		`"a,""b""","c"d"e`:             `["a,\"b\"" "cd\"e"] EOF`,
		"\"a\r\nb\"\r\n\r\nc\rd":       `["a\r\nb"] ["c"] ["d"] EOF`,
		"\"\"\n,\n\"\"":                `[""] ["" ""] [""] EOF`,
		"a\n\"b\nc\n":                  `["a"] the quote before "b\nc\n" is never closed: check the file's quotes`,
	} {
		text := bufio.NewReader(strings.NewReader(file))
		var rows strings.Builder
		cells, err := readRow(text, ',')
		for ; err == nil; cells, err = readRow(text, ',') {
			fmt.Fprintf(&rows, "%q ", cells)
		}
		if got := rows.String() + err.Error(); got != want {
			t.Errorf("%q: got %s, want %s", file, got, want)
		}
	}
}
