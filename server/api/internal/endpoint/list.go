package endpoint

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"reflect"
)

const (
	// maxListBytes limits the JSON of a list that is held in memory. Each entry may repeat a tenant's long names, so
	// the text can be far larger than the records.
	maxListBytes = 16 << 20
	// listBatch is the number of entries that are encoded at a time.
	listBatch = 16
)

// ErrLongList means that a body must be sent with SharedBody.Stream.
var ErrLongList = errors.New("the list is too long to hold in memory")

func marshal(value any, pretty bool) ([]byte, error) {
	if !pretty {
		return json.Marshal(value)
	}
	text, err := json.MarshalIndent(value, "", "    ")
	return append(text, '\n'), err
}

// marshalBounded is like marshal, but returns ErrLongList for a list of more than maxListBytes.
func marshalBounded(value any, pretty bool) ([]byte, error) {
	list := reflect.ValueOf(value)
	_, isCustom := value.(json.Marshaler)
	isList := list.Kind() == reflect.Slice && !isCustom && list.Type().Elem().Kind() != reflect.Uint8
	if !isList || list.Len() <= listBatch {
		return marshal(value, pretty)
	}

	var text listBuffer
	if err := writeList(&text, list, pretty); err != nil {
		return nil, err
	}
	return text.Bytes(), nil
}

type listBuffer struct{ bytes.Buffer }

func (b *listBuffer) Write(p []byte) (int, error) {
	if b.Len()+len(p) > maxListBytes {
		return 0, ErrLongList
	}
	return b.Buffer.Write(p)
}

// writeList writes what marshal returns for a slice that is not empty, in batches.
func writeList(w io.Writer, list reflect.Value, pretty bool) error {
	closing := "]"
	if pretty {
		closing = "\n]\n"
	}
	for from := 0; from < list.Len(); from += listBatch {
		to := min(from+listBatch, list.Len())
		text, err := marshal(list.Slice(from, to).Interface(), pretty)
		if err != nil {
			return err
		}

		if from > 0 {
			text[0] = ',' // replaces the bracket
		}
		if to < list.Len() {
			text = text[:len(text)-len(closing)]
		}
		if _, err := w.Write(text); err != nil {
			return err
		}
	}
	return nil
}

// Stream responds with a body for which Encode has returned ErrLongList.
func (b *SharedBody) Stream(w http.ResponseWriter, r *http.Request, status int, pretty bool) error {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Vary", "Accept-Encoding")
	if !AcceptsGzip(r) {
		w.WriteHeader(status)
		return writeList(w, reflect.ValueOf(b.Value), pretty)
	}

	w.Header().Set("Content-Encoding", "gzip")
	w.WriteHeader(status)
	z, _ := gzip.NewWriterLevel(w, gzip.BestSpeed) // the level is valid
	if err := writeList(z, reflect.ValueOf(b.Value), pretty); err != nil {
		return err
	}
	return z.Close()
}
