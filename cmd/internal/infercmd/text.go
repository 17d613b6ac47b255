package infercmd

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// inferTexts sends texts to the model's task, and prints the results. A language model answers them, unless embed
// is set.
func inferTexts(ctx context.Context, client *oip.Client, q task.Question, embed, asJSON bool, w io.Writer) error {
	model, version := apitype.SplitModel(q.Model)
	meta, _ := fetchMetadata(ctx, client, model, version) // the request itself reports any problem
	if !hasOpenAIServer(meta) || embed || q.Query != "" {
		return askTask(ctx, client, chooseTextTask(meta, q), q, asJSON, w)
	}

	for i, text := range q.Texts {
		err := chat(ctx, client, q.Model, text, asJSON, w)
		// No server tells what its model is for. One that refuses a chat may have embeddings.
		refused := i == 0 && slices.Contains(refusals, oip.StatusOf(err))
		if refused && askTask(ctx, client, chooseTextTask(meta, q), q, asJSON, w) == nil {
			return nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// refusals lists the statuses with which servers refuse a route that their model lacks.
var refusals = []int{
	http.StatusBadRequest, http.StatusNotFound, http.StatusInternalServerError, http.StatusNotImplemented,
}

func askTask(
	ctx context.Context, client *oip.Client, t task.TextTask, q task.Question, asJSON bool, w io.Writer,
) error {
	request, _ := json.Marshal(t.Ask(q)) // cannot fail
	body, err := post(ctx, client, route.Named(t.Name()).Pattern, "application/json", request)
	if err != nil {
		return err
	}
	heading, rows, err := t.Show(q, body)
	if err != nil {
		return fmt.Errorf("%w, got %s", err, errtext.Clip(string(body)))
	}
	if asJSON {
		_, err = fmt.Fprintf(w, "%s\n", bytes.TrimSpace(body))
		return err
	}

	for _, row := range rows {
		for i, cell := range row {
			row[i] = show.Printable(cell)
		}
	}
	return show.Table(w, strings.Join(heading, "|"), rows)
}

// chooseTextTask returns the first task of the model that takes the parts of q. If the model lists none, it returns the
// first of all such tasks: a job's own server may still offer it, and a worker explains why it does not.
func chooseTextTask(meta oip.ModelMetadata, q task.Question) task.TextTask {
	tasks := slices.Concat(task.OfTexts(meta.Properties), task.Texts)
	return tasks[slices.IndexFunc(tasks, func(t task.TextTask) bool { return t.About().HasQuery == (q.Query != "") })]
}
