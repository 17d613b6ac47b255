package infercmd

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"mime/multipart"
	"net/http"
	"strings"
	"unicode"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/sendfiles"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
)

const maxEvent = 16 << 20 // bytes

var soundExtensions = []string{".flac", ".m4a", ".mp3", ".ogg", ".opus", ".wav", ".webm"}

// hasOpenAIServer reports whether a model has its own server, which speaks the OpenAI API.
func hasOpenAIServer(m oip.ModelMetadata) bool {
	return m.Properties[route.ProtocolProperty] == cluster.ProtocolOpenAI
}

// chat sends one message, and prints the answer as it comes. As JSON, it prints the whole response.
func chat(ctx context.Context, client *oip.Client, model, text string, asJSON bool, w io.Writer) error {
	request, _ := json.Marshal(map[string]any{ // cannot fail
		"model": model, "stream": !asJSON, "messages": []map[string]string{{"role": "user", "content": text}},
	})
	body, err := open(ctx, client, http.MethodPost, route.Named(route.Chat).Pattern, request,
		"Content-Type", "application/json")
	if err != nil {
		return err
	}
	defer body.Close()

	defer fmt.Fprintln(w)
	if asJSON {
		_, err = io.Copy(w, body)
		return err
	}
	return printEvents(w, body)
}

// printEvents prints the text in a gateway's stream of chat events, without characters that control a terminal.
func printEvents(w io.Writer, events io.Reader) error {
	isControl := func(r rune) bool { return unicode.IsControl(r) && r != '\n' && r != '\t' }
	lines := bufio.NewScanner(events)
	lines.Buffer(nil, maxEvent)
	for lines.Scan() {
		data, isData := strings.CutPrefix(lines.Text(), "data: ")
		if !isData {
			continue
		}
		if data == "[DONE]" {
			return nil
		}

		var event struct {
			Error   *struct{ Message string }
			Choices []struct {
				Delta  struct{ Content string }
				Reason string `json:"finish_reason"`
			}
		}
		if json.Unmarshal([]byte(data), &event) != nil {
			return fmt.Errorf("expected a part of a chat answer, got %q", errtext.Clip(data))
		}
		if event.Error != nil {
			return errors.New(show.Printable(event.Error.Message))
		}
		for _, choice := range event.Choices {
			text := strings.Join(strings.FieldsFunc(choice.Delta.Content, isControl), "")
			if choice.Reason == "length" {
				text += "… (cut off at the token limit)"
			}
			if _, err := io.WriteString(w, text); err != nil {
				return err
			}
		}
	}
	return errors.Join(errors.New("the answer broke off"), lines.Err())
}

// transcribe sends each sound file to a model's own server, and prints its text.
func (c *fileCall) transcribe(model string, paths []string) error {
	type transcript struct{ File, Text string }
	out := c.cmd.OutOrStdout()
	s := sendfiles.Sender[transcript]{
		Parallel: c.parallel, Extensions: soundExtensions, Notices: c.cmd.ErrOrStderr(), Flush: func() error { return nil },
	}
	s.Send = func(ctx context.Context, sound []byte) (t transcript, _ error) {
		var body bytes.Buffer // writing to it cannot fail
		form := multipart.NewWriter(&body)
		_ = form.WriteField("model", model)
		file, _ := form.CreateFormFile("file", "sound")
		_, _ = file.Write(sound)
		_ = form.Close()

		path := route.Named(route.Transcriptions).Pattern
		answer, err := post(ctx, c.client, path, form.FormDataContentType(), body.Bytes())
		if err == nil {
			err = json.Unmarshal(answer, &t)
		}
		return t, err
	}
	s.Done = func(file string, t transcript, failure error) (err error) {
		t.File = file
		if failure == nil && c.asJSON {
			err = json.NewEncoder(out).Encode(t)
		} else if failure == nil {
			_, err = fmt.Fprintln(out, show.Printable(file+": "+strings.Join(strings.Fields(t.Text), " ")))
		}
		return err
	}
	return s.Run(c.cmd.Context(), paths)
}
