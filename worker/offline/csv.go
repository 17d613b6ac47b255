package offline

import (
	"bufio"
	"encoding/csv"
	"encoding/json"
	"errors"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// separators holds the separator of cells for each extension of a CSV file.
var separators = map[string]rune{".csv": ',', ".tsv": '\t'}

// readCSV visits each row after the header. Like Python's reader, it skips empty lines and accepts stray quotes.
func (m *model) readCSV(f io.Reader, separator rune, visit func(read func() (record, error)) error) error {
	text := bufio.NewReader(f)
	if first, _, _ := text.ReadRune(); first != '\uFEFF' {
		_ = text.UnreadRune() // fails only if nothing was read
	}
	rows := csv.NewReader(text)
	rows.Comma = separator
	rows.LazyQuotes = true
	rows.FieldsPerRecord = -1
	header, err := rows.Read()
	if err != nil {
		return err
	}

	for {
		cells, err := rows.Read()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		err = visit(func() (record, error) {
			r := record{}
			for i, name := range header[:min(len(header), len(cells))] {
				r[name] = m.cell(name, cells[i])
			}
			return r, nil
		})
		if err != nil {
			return err
		}
	}
}

// cell converts a cell to the type of its input. The worker refuses what stays a string in the place of a number.
func (m *model) cell(column, text string) json.RawMessage {
	i := min(slices.Index(m.columns, column), len(m.meta.Inputs)-1) // several columns may fill the only input
	if takesNumber := m.task == predictTask && i >= 0 && m.meta.Inputs[i].Datatype != oip.BYTES; !takesNumber {
		return encodeValue(text)
	}

	word := strings.ToLower(strings.TrimSpace(text))
	if n, err := strconv.ParseInt(word, 10, 64); err == nil {
		return encodeValue(n)
	}
	if x, err := strconv.ParseFloat(word, 64); err == nil {
		return encodeValue(x)
	}
	if value, ok := map[string]any{"true": true, "false": false, "": nil}[word]; ok {
		return encodeValue(value)
	}
	return encodeValue(text)
}
