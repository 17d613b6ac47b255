package offline

import (
	"bufio"
	"encoding/csv"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// separators holds the separator of cells for each extension of a CSV file.
var separators = map[string]rune{".csv": ',', ".tsv": '\t'}

// readCSV visits each row after the header. Like Python's reader, it skips empty lines and accepts stray quotes.
func (m *model) readCSV(f io.Reader, separator rune, defaults record, visit rowVisitor) error {
	limited := &io.LimitedReader{R: f, N: maxInput}
	text := bufio.NewReader(limited)
	if first, _, _ := text.ReadRune(); first != '\uFEFF' {
		_ = text.UnreadRune() // fails only if nothing was read
	}
	rows := csv.NewReader(text)
	rows.Comma = separator
	rows.LazyQuotes = true
	rows.FieldsPerRecord = -1
	header, err := rows.Read()
	if errors.Is(err, io.EOF) { // as Spark writes an empty partition
		return nil
	}
	if err != nil {
		return err
	}
	needed := m.neededColumns()
	for _, name := range needed {
		if defaults[name] == nil && !slices.Contains(header, name) {
			return noColumn(name, header)
		}
	}

	for {
		limited.N = maxInput
		cells, err := rows.Read()
		if limited.N == 0 {
			return fmt.Errorf("a row has more than %d bytes: check its quotes", maxInput)
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		err = visit(func() (record, error) {
			r := record{}
			for i, name := range header[:min(len(header), len(cells))] {
				if !slices.Contains(needed, name) {
					continue
				}
				if !utf8.ValidString(cells[i]) {
					return r, fmt.Errorf("column %q is not UTF-8", name)
				}
				r[name] = m.cell(name, cells[i])
			}
			if len(cells) > len(header) && strings.Join(cells[len(header):], "") != "" {
				return r, fmt.Errorf("the row has %d cells, but the header has %d: check its quotes", len(cells), len(header))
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
	switch word {
	case "true", "false":
		return json.RawMessage(word)
	case "", "na", "n/a", "#n/a", "<na>", "null", "none": // as in pandas
		return encodeValue(nil)
	}
	return encodeValue(text)
}
