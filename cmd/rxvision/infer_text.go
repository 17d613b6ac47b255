package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// inferTexts prints the embedding of each text.
func inferTexts(ctx context.Context, client *oip.Client, model string, texts []string, asJSON bool, w io.Writer) error {
	request, _ := json.Marshal(map[string]any{"model": model, "input": texts}) // cannot fail
	body, err := post(ctx, client, "/v1/embeddings", "application/json", request)
	if err != nil {
		return err
	}
	var response struct {
		Data []struct{ Embedding []float32 }
	}
	if err := json.Unmarshal(body, &response); err != nil || len(response.Data) != len(texts) {
		return fmt.Errorf("expected %d embeddings, got %s", len(texts), errtext.Clip(string(body)))
	}
	if asJSON {
		_, err = fmt.Fprintf(w, "%s\n", bytes.TrimSpace(body))
		return err
	}

	var rows [][]string
	for i, d := range response.Data {
		rows = append(rows, []string{fmt.Sprintf("%.40q", texts[i]), summarizeEmbedding(d.Embedding)})
	}
	return table(w, "TEXT|EMBEDDING", rows)
}

func summarizeEmbedding[T float32 | float64](vector []T) string {
	first := fmt.Sprintf("%.3f", vector[:min(len(vector), 4)])
	return fmt.Sprintf("%s … %d values; use --json to see all", first[1:len(first)-1], len(vector))
}
