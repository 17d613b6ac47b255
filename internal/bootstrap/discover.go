package bootstrap

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	membersFile     = "region-servers.json" // in the data directory
	membersInterval = 15 * time.Second
	membersTimeout  = 5 * time.Second
	maxMembersBytes = 1 << 20
)

// members holds the addresses of a region's servers, as in apitype.Region.
type members struct {
	Servers []string // for agents and gateways
	APIs    []string // URLs
}

// A memberWatch learns the servers of a region from their API, so that a process outlives the one that it has joined.
type memberWatch struct {
	seed, ca, file string
	log            *slog.Logger
	last           atomic.Pointer[members]
}

func newMemberWatch(seed, ca, file string, log *slog.Logger) *memberWatch {
	w := &memberWatch{seed: seed, ca: ca, file: file, log: log}
	var saved members
	if text, err := os.ReadFile(file); err == nil {
		_ = json.Unmarshal(text, &saved) // the next answer replaces a damaged file
	}
	w.last.Store(&saved)
	return w
}

// run asks the servers until ctx ends.
func (w *memberWatch) run(ctx context.Context) {
	for {
		if err := w.refresh(ctx); err != nil && ctx.Err() == nil {
			w.log.Warn("cannot update the list of servers; keeping the last one", "error", err)
		}
		if !sleep.For(ctx, membersInterval+rand.N(membersInterval/3)) {
			return
		}
	}
}

// refresh takes the list from the first server that answers, and saves it.
func (w *memberWatch) refresh(ctx context.Context) error {
	last := w.last.Load()
	urls := slices.Clone(last.APIs)
	rand.Shuffle(len(urls), func(i, j int) { urls[i], urls[j] = urls[j], urls[i] })
	var errs []error
	for _, url := range append(urls, w.seed) {
		m, err := w.ask(ctx, url)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		if slices.Equal(m.Servers, last.Servers) && slices.Equal(m.APIs, last.APIs) {
			return nil
		}
		w.last.Store(m)
		text, _ := json.Marshal(m) // strings cannot fail
		return pki.Replace(w.file, text, pki.ModeKey)
	}
	return errors.Join(errs...)
}

func (w *memberWatch) ask(ctx context.Context, url string) (*members, error) {
	cas, err := pki.ReadCerts(w.ca)
	if err != nil {
		return nil, err
	}
	client := &http.Client{
		Transport: &http.Transport{TLSClientConfig: pki.Trusting(cas...), DisableKeepAlives: true},
		Timeout:   membersTimeout,
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/v1/status/region", nil)
	if err != nil {
		return nil, err
	}
	response, err := client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()

	m := new(members)
	if json.NewDecoder(io.LimitReader(response.Body, maxMembersBytes)).Decode(m) != nil || len(m.Servers) == 0 {
		return nil, fmt.Errorf("%s names no servers: status %d", url, response.StatusCode)
	}
	slices.Sort(m.Servers)
	slices.Sort(m.APIs)
	return m, nil
}
