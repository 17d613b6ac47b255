package openai

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"net/textproto"
	"strings"
	"unicode"

	"github.com/rxvision/rxvision/internal/inference/route"
)

// soundPerToken is the bytes of 16-bit sound at 16 kHz for which Whisper's encoder has one position.
const soundPerToken = 640

// ParseForm is like ParseRequest for multipart/form-data. It writes the form anew, so that no server can read it in
// another way. That takes about as much memory as the body.
func ParseForm(of *route.Route, contentType string, body []byte) (*Request, error) {
	kind, parameters, err := mime.ParseMediaType(contentType)
	if err != nil || kind != "multipart/form-data" {
		return nil, badRequest("expected the Content-Type multipart/form-data, got %.100q", contentType)
	}

	r := &Request{Route: of, choices: 1}
	rest := bytes.NewBuffer(make([]byte, 0, len(body)+maxOption))
	out := multipart.NewWriter(rest)
	in := multipart.NewReader(bytes.NewReader(body), parameters["boundary"])
	for count := 0; ; count++ {
		part, err := in.NextPart()
		if err == io.EOF { //nolint:errorlint // a truncated form wraps io.EOF
			break
		}
		if err == nil && count == maxFields {
			err = fmt.Errorf("it has more than %d fields", maxFields)
		}
		if err == nil {
			err = r.copyPart(out, part)
		}
		if err != nil {
			return nil, badRequest("invalid form: %.200s", err)
		}
	}
	if err := errors.Join(out.Close(), r.checkModel()); err != nil {
		return nil, err
	}

	r.Events = r.Stream
	r.ContentType = out.FormDataContentType()
	r.Rest = rest.Bytes()
	start := "--" + out.Boundary() + "\r\nContent-Disposition: form-data; name=\"model\"\r\n\r\n"
	r.Head = func(model string) []byte { return []byte(start + model + "\r\n") }
	return r, nil
}

// copyPart copies a field of a form, unless it names the model.
func (r *Request) copyPart(out *multipart.Writer, part *multipart.Part) error {
	name, file, kind := part.FormName(), part.FileName(), part.Header.Get("Content-Type")
	texts := name + file + kind
	if name == "" || len(texts) > maxOption || strings.ContainsFunc(texts, unicode.IsControl) {
		return errors.New("a field has no name, or a malformed header")
	}
	if strings.EqualFold(name, "model") {
		value, err := io.ReadAll(io.LimitReader(part, maxName+1))
		r.Model = string(value)
		return err
	}
	if name == "stream" {
		value, err := io.ReadAll(io.LimitReader(part, maxName))
		r.Stream = strings.EqualFold(string(value), "true") || string(value) == "1"
		return errors.Join(err, out.WriteField(name, fmt.Sprint(r.Stream)))
	}

	header := textproto.MIMEHeader{}
	if file != "" {
		header.Set("Content-Disposition", multipart.FileContentDisposition(name, file))
	} else {
		header.Set("Content-Disposition", `form-data; name="`+quotes.Replace(name)+`"`)
	}
	if kind != "" {
		header.Set("Content-Type", kind)
	}
	w, err := out.CreatePart(header)
	if err != nil {
		return err
	}
	size, err := io.Copy(w, part)
	r.estimate += size / soundPerToken
	return err
}

var quotes = strings.NewReplacer(`\`, `\\`, `"`, `\"`)
