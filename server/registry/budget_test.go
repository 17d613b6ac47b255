package registry

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// nearlyFull returns a registry in which the model "big" leaves ten bytes to the namespace "small".
func nearlyFull(t *testing.T, receipts string) *Registry {
	r, store := newRegistry(t)
	var err error
	r.cfg.Receipts, err = blob.OpenObjects(t.Context(), receipts, nil)
	rxtest.Must(t, err)
	t.Cleanup(func() { r.cfg.Receipts.Close() })

	store.rules = state.CurrentRules
	_, err = store.Apply(t.Context(), &state.UpsertNamespaces{Namespaces: []*cluster.Namespace{
		{Name: "small", Meta: map[string]string{cluster.MetaMaxModelGB: "1"}},
	}})
	rxtest.Must(t, err)
	_, err = store.Apply(t.Context(), &state.CreateModelVersion{
		Namespace: "small", Version: &cluster.ModelVersion{Model: "big", Digest: blob.Sum(nil).String(), Size: 1<<30 - 10},
	})
	rxtest.Must(t, err)
	return r
}

func TestBudget(t *testing.T) {
	const full = `the model does not fit into namespace "small", whose models and uploads of the last 20 hours leave ` +
		`4 bytes of 1 GiB: push a smaller one, delete older versions, or have an operator raise its meta.rx_max_model_gb`
	ctx := t.Context()
	push := func(r *Registry, model, namespace, content string) error {
		_, err := r.Push(ctx, model, namespace, "", nil, strings.NewReader(content))
		return err
	}
	send := func(r *Registry, claimed, content string) error {
		return r.Upload(ctx, "m", "small", named(claimed)[0].Digest, int64(len(content)), strings.NewReader(content))
	}

	for name, storeSixBytes := range map[string]func(*Registry){
		"an unfinished push": func(r *Registry) { rxtest.Must(t, send(r, "123456", "123456")) },
		"a false digest":     func(r *Registry) { wantError(t, send(r, "other", "123456"), "with the digest") },
		"a rejected model":   func(r *Registry) { wantError(t, push(r, "m", "small", "bad456"), "not an ONNX model") },
		"a deleted model": func(r *Registry) {
			rxtest.Must(t, push(r, "m", "small", "123456"))
			_, err := r.cfg.Store.Apply(ctx, &state.DeleteModel{Model: "m"})
			rxtest.Must(t, err)
		},
	} {
		dir := t.TempDir()
		r := nearlyFull(t, "file://"+dir)
		storeSixBytes(r)
		t.Run(name+" counts until it is old", func(t *testing.T) {
			rxtest.Must(t, r.Sweep(ctx))
			wantError(t, send(r, "12345", "12345"), full)
			wantError(t, push(r, "big", "default", "12345"), full) // the owner pays
			_, err := r.MissingFiles(ctx, "m", "small", named("abc", "de"))
			wantError(t, err, full)
			_, err = r.PushDir(ctx, "m", "small", "", nil, tarOf(t, map[string]string{"1/model.onnx": "12345"}), anyModel)
			wantError(t, err, full)
			rxtest.Must(t, push(r, "other", "default", "12345"))

			rxtest.Must(t, filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error {
				return os.Chtimes(path, time.Time{}, time.Now().Add(-sweepAge))
			}))
			rxtest.Must(t, r.Sweep(ctx))
			rxtest.Must(t, send(r, "12345", "12345"))
		})
	}

	t.Run("a file counts once", func(t *testing.T) {
		r := nearlyFull(t, "mem://")
		for _, files := range [][]string{{"123456"}, {"123456", "7890"}} {
			upload(t, r, "big", files...)
			_, err := pushFiles(t, r, "big", named(files...))
			rxtest.Must(t, err)
		}
	})
	t.Run("the state refuses a transfer and a concurrent push", func(t *testing.T) {
		r := nearlyFull(t, "mem://")
		rxtest.Must(t, push(r, "m", "default", "12345678901"))
		for _, c := range []state.Command{
			&state.SetModelNamespaces{Model: "m", Namespace: "small"},
			&state.CreateModelVersion{Version: &cluster.ModelVersion{Model: "big", Digest: named("a")[0].Digest, Size: 11}},
		} {
			_, err := r.cfg.Store.Apply(ctx, c)
			wantError(t, err, `the models of namespace "small" would take 1073741825 bytes, more than its limit of 1 GiB`)
		}
	})
	t.Run("small files and invented namespaces", func(t *testing.T) {
		r := nearlyFull(t, "mem://")
		wantError(t, push(r, "m", "x", "a"), "nonexistent namespace \"x\": create it first with `rxvision team add x`")
		for i := range maxCharges {
			rxtest.Must(t, r.cfg.Receipts.Put(ctx, fmt.Sprint(chargesDir, "small/", i, ".0"), nil))
		}
		wantError(t, send(r, "a", "a"),
			`namespace "small" has reached the limit of 16384 uploaded files in 20 hours: try again later`)
	})
}
