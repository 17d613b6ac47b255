package offline

import (
	"bufio"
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
var separators = map[string]byte{".csv": ',', ".tsv": '\t'}

// readRow returns the cells of the next row that is not empty, or io.EOF. It treats stray quotes as Python's csv module
// does. Go's encoding/csv either refuses them, or joins a cell such as `"Jaws" is great` with the rows after it.
func readRow(text *bufio.Reader, separator byte) (cells []string, _ error) {
	var cell []byte
	atStart := true // of the cell
	for {
		b, err := text.ReadByte()
		emptyRow := atStart && len(cells) == 0
		switch {
		case errors.Is(err, io.EOF) && !emptyRow:
			return append(cells, string(cell)), nil
		case err != nil:
			return nil, err
		case b == '\n' || b == '\r':
			if !emptyRow {
				return append(cells, string(cell)), nil
			}
		case b == separator:
			cells = append(cells, string(cell))
			cell = cell[:0]
			atStart = true
		case b == '"' && atStart:
			if cell, err = readQuoted(text); err != nil {
				return nil, err
			}
			atStart = false
		default:
			cell = append(cell, b)
			atStart = false
		}
	}
}

// readQuoted returns the text up to the closing quote. Two quotes in a row stand for one.
func readQuoted(text *bufio.Reader) (cell []byte, _ error) {
	for {
		part, err := text.ReadBytes('"')
		cell = append(cell, part...)
		if errors.Is(err, io.EOF) {
			return nil, fmt.Errorf("the quote before %.40q is never closed: check the file's quotes", cell)
		}
		if err != nil {
			return nil, err
		}

		next, err := text.Peek(1)
		if err != nil && !errors.Is(err, io.EOF) {
			return nil, err
		}
		if string(next) != `"` {
			return cell[:len(cell)-1], nil
		}
		_, _ = text.Discard(1) // it is in the buffer
	}
}

// readCSV visits each row after the header.
func (m *model) readCSV(f io.Reader, separator byte, defaults record, visit rowVisitor) error {
	limited := &io.LimitedReader{R: f, N: maxInput}
	text := bufio.NewReader(limited)
	if first, _, _ := text.ReadRune(); first != '\uFEFF' {
		_ = text.UnreadRune() // fails only if nothing was read
	}
	header, err := readRow(text, separator)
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
		cells, err := readRow(text, separator)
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
