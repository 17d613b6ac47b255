package offline

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/google/uuid"
	"github.com/parquet-go/parquet-go"

	"github.com/rxvision/rxvision/internal/inference/batch"
)

// A record holds the values of a row as JSON, by column. A photo is held as it is.
type record map[string]json.RawMessage

// rows emits an input for each row of a table. Rows are numbered from 0, as in pandas.
func (s *source) rows(ctx context.Context, f file, shared partition, withContent bool, emit func(*input) error) error {
	table, err := s.open(ctx, f.name)
	if err != nil {
		return err
	}
	defer table.Close()

	defaults := record{}
	for name, text := range shared {
		defaults[name] = encodeValue(nil)
		if text != nil {
			defaults[name] = s.model.cell(name, *text)
		}
	}

	number := 0
	visit := func(read func() (record, error)) error {
		in := &input{key: fmt.Sprintf("%s#%010d", f.name, number)}
		number++
		if withContent {
			s.model.fill(in, defaults, read)
		}
		return emit(in)
	}
	if batch.TableFormat(f.name) == batch.Parquet {
		err = s.model.readParquet(table, defaults, withContent, visit)
	} else if separator := separators[strings.ToLower(path.Ext(f.name))]; separator != 0 {
		err = s.model.readCSV(table, separator, defaults, visit)
	} else {
		err = readLines(table, visit)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", f.name, err)
	}
	return nil
}

// fill sets the content of an input from its row.
func (m *model) fill(in *input, defaults record, read func() (record, error)) {
	own, err := read()
	r := maps.Clone(defaults)
	maps.Copy(r, own)

	var content []byte
	if err == nil {
		content, err = m.request(r)
	}
	if value := r[m.ID]; m.ID != "" && value != nil && string(value) != "null" {
		in.id = new(string(value))
		_ = json.Unmarshal(value, in.id) // a number stays as it is written
	}
	sum := sha256.Sum256(slices.Concat(content, []byte{0}, r[m.ID]))
	in.fingerprint, in.size = fmt.Sprintf("%x", sum[:12]), int64(len(content))
	in.load = func(context.Context) ([]byte, error) {
		if err != nil {
			return nil, badInput{err}
		}
		return content, nil
	}
}

// A rowVisitor is called for each row of a table.
type rowVisitor func(read func() (record, error)) error

var stringOrWord = regexp.MustCompile(`"(?:[^"\\]|\\.)*"|null|NaN|true|false`)

// replaceWord replaces null, NaN, true or false in JSON, except in strings.
func replaceWord(text []byte, from, to string) []byte {
	if !bytes.Contains(text, []byte(from)) {
		return text
	}
	return stringOrWord.ReplaceAllFunc(text, func(match []byte) []byte {
		if string(match) == from {
			return []byte(to)
		}
		return match
	})
}

// readLines visits each line of a file in JSON Lines, except for empty ones.
func readLines(f io.Reader, visit rowVisitor) error {
	lines := bufio.NewScanner(f)
	lines.Buffer(nil, maxInput)
	for lines.Scan() {
		line := bytes.TrimSpace(bytes.TrimPrefix(lines.Bytes(), []byte("\uFEFF")))
		if len(line) == 0 {
			continue
		}
		err := visit(func() (r record, _ error) {
			if !utf8.Valid(line) || json.Unmarshal(replaceWord(line, "NaN", "null"), &r) != nil { // Python writes NaN
				return nil, errors.New("the line is no JSON object in UTF-8")
			}
			return r, nil
		})
		if err != nil {
			return err
		}
	}
	return lines.Err()
}

// A parquetColumn is a column of values, or of lists of values.
type parquetColumn struct {
	name     string
	leaf     parquet.LeafColumn
	isList   bool
	isPhoto  bool
	isUUID   bool
	unsigned bool
	// listLevel is the definition level of a list that is empty, and not null.
	listLevel int
}

func noColumn(name string, others []string) error {
	return fmt.Errorf("it has no column %q, only %.400q: check --columns and --id", name, others)
}

// findPhotos returns a column of bytes, or its field "bytes", where Hugging Face's datasets store a photo.
func findPhotos(schema *parquet.Schema, name string) (parquetColumn, error) {
	for _, path := range schema.Columns() {
		if !slices.Equal(path, []string{name}) && !slices.Equal(path, []string{name, "bytes"}) {
			continue
		}
		leaf, _ := schema.Lookup(path...)
		isBinary := leaf.Node.Type().Kind() == parquet.ByteArray && leaf.Node.Type().LogicalType() == nil
		if isBinary && leaf.MaxRepetitionLevel == 0 {
			return parquetColumn{name: name, leaf: leaf, isPhoto: true}, nil
		}
	}
	return parquetColumn{}, fmt.Errorf("it has no column %q with photos as bytes: name one with --columns", name)
}

// findColumn returns a column, or refuses it unless JSON holds its values exactly.
func findColumn(schema *parquet.Schema, name string) (c parquetColumn, err error) {
	var paths [][]string
	var names []string
	for _, path := range schema.Columns() {
		names = append(names, path[0])
		if path[0] == name {
			paths = append(paths, path)
		}
	}
	if paths == nil {
		return c, noColumn(name, slices.Compact(names))
	}

	c.name = name
	c.leaf, _ = schema.Lookup(paths[0]...)
	const listDepth = 3 // the list, its repeated group and the element
	c.isList = c.leaf.MaxRepetitionLevel == 1 && len(paths[0]) == listDepth
	for _, field := range schema.Fields() {
		if field.Name() == name && field.Optional() {
			c.listLevel = 1
		}
	}

	kind, logical := c.leaf.Node.Type().Kind(), ""
	if l := c.leaf.Node.Type().LogicalType(); l != nil {
		logical = l.String()
	}
	isInteger := strings.HasPrefix(logical, "INT(")
	c.unsigned = isInteger && strings.HasSuffix(logical, "false)")
	isNumber := kind <= parquet.Double && kind != parquet.Int96 && (logical == "" || isInteger)
	c.isUUID = logical == "UUID"
	isText := c.isUUID || (kind == parquet.ByteArray && logical == "STRING")
	isEmpty := logical == "NULL" // pyarrow's type for a column without values
	isFlat := len(paths) == 1 && (c.isList || (len(paths[0]) == 1 && c.leaf.MaxRepetitionLevel == 0))
	if !isFlat || (!isNumber && !isText && !isEmpty) {
		return c, fmt.Errorf("column %q has values of type %s, or is nested: convert it to booleans, integers, float32, "+
			"float64 or strings, or to lists of those", name, c.leaf.Node.Type())
	}
	return c, nil
}

// json returns the column's value in a row.
func (c *parquetColumn) json(row parquet.Row) (json.RawMessage, error) {
	var values []json.RawMessage
	for _, v := range row {
		switch {
		case v.Column() != c.leaf.ColumnIndex:
			continue
		case c.isPhoto:
			return bytes.Clone(v.ByteArray()), nil
		case c.isList && v.DefinitionLevel() < c.listLevel:
			return json.RawMessage("null"), nil
		case c.isList && v.DefinitionLevel() == c.listLevel:
			return json.RawMessage("[]"), nil
		case v.Kind() == parquet.ByteArray && !utf8.Valid(v.ByteArray()):
			return nil, fmt.Errorf("column %q is not UTF-8", c.name)
		}
		values = append(values, encodeValue(c.value(v)))
	}

	if !c.isList && len(values) == 1 {
		return values[0], nil
	}
	return encodeList(values), nil
}

// encodeValue returns a value as the worker reads it: in JSON, or as NaN, Inf or -Inf.
func encodeValue(value any) json.RawMessage {
	text, err := json.Marshal(value)
	if err != nil {
		return bytes.TrimPrefix(fmt.Append(nil, value), []byte("+"))
	}
	return text
}

// encodeList returns a compact list of values, which may come from encodeValue.
func encodeList(values []json.RawMessage) json.RawMessage {
	texts := make([][]byte, len(values))
	for i, value := range values {
		texts[i] = compact(value)
	}
	return fmt.Appendf(nil, "[%s]", bytes.Join(texts, []byte(",")))
}

// compact returns a value as json.Marshal writes it, on which stored fingerprints depend. It keeps one with NaN.
func compact(value json.RawMessage) []byte {
	if text, err := json.Marshal(value); err == nil {
		return text
	}
	return value
}

func (c *parquetColumn) value(v parquet.Value) any {
	switch kind := v.Kind(); {
	case v.IsNull():
		return nil
	case kind == parquet.Boolean:
		return v.Boolean()
	case kind == parquet.Int32 && c.unsigned:
		return v.Uint32()
	case kind == parquet.Int32:
		return v.Int32()
	case kind == parquet.Int64 && c.unsigned:
		return v.Uint64()
	case kind == parquet.Int64:
		return v.Int64()
	case kind == parquet.Float:
		return float64(v.Float()) // with all its digits, in case the model takes float64
	case kind == parquet.Double:
		return v.Double()
	case c.isUUID:
		id, _ := uuid.FromBytes(v.ByteArray()) // the type has 16 bytes
		return id.String()
	}
	return string(v.ByteArray())
}

func openParquet(f *os.File) (_ *parquet.File, err error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	defer catchPanic(&err)
	return parquet.OpenFile(f, info.Size(), parquet.SkipPageIndex(true), parquet.SkipBloomFilters(true))
}

// readParquet visits each row of a Parquet file, with the needed columns. It may lack those with defaults. Unless
// withContent is set, it reads only the file's metadata, and passes nil for each row.
func (m *model) readParquet(f *os.File, defaults record, withContent bool, visit rowVisitor) error {
	table, err := openParquet(f)
	if err != nil {
		return err
	}
	var reader *parquet.GenericReader[any]
	var columns []parquetColumn
	err = func() (err error) {
		defer catchPanic(&err)
		for i, name := range m.neededColumns() {
			if defaults[name] != nil && table.Root().Column(name) == nil {
				continue
			}
			find := findColumn
			if m.embedded && i == 0 {
				find = findPhotos
			}
			c, err := find(table.Schema(), name)
			if err != nil {
				return err
			}
			columns = append(columns, c)
		}
		reader = parquet.NewGenericReader[any](table)
		return nil
	}()
	if err != nil {
		return err
	}
	defer reader.Close()

	if !withContent {
		for range reader.NumRows() {
			if err := visit(nil); err != nil {
				return err
			}
		}
		return nil
	}

	rows := make([]parquet.Row, 64)
	if m.embedded {
		rows = rows[:1]
	}
	next := func() (n int, err error) {
		defer catchPanic(&err)
		return reader.ReadRows(rows)
	}
	for {
		n, readErr := next()
		for _, row := range rows[:n] {
			if err := visit(func() (record, error) { return recordOf(columns, row) }); err != nil {
				return err
			}
		}
		if errors.Is(readErr, io.EOF) {
			return nil
		}
		if readErr != nil {
			return readErr
		}
	}
}

func recordOf(columns []parquetColumn, row parquet.Row) (r record, problems error) {
	r = record{}
	for _, c := range columns {
		value, err := c.json(row)
		r[c.name] = value
		problems = errors.Join(problems, err)
	}
	return r, problems
}
