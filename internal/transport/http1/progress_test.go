package http1

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net/http"
	"testing"
	"time"
)

// TestProgress runs a request for longer than its timeout, and then lets it stall.
func TestProgress(t *testing.T) {
	const timeout, work = 400 * time.Millisecond, 700 * time.Millisecond
	handler := func(x *Exchange) {
		ctx := x.Context()
		for start := time.Now(); time.Since(start) < work; time.Sleep(time.Millisecond) {
			x.Extend()
			x.Processing()
		}
		survived := ctx.Err() == nil
		<-ctx.Done()
		timedOut := errors.Is(context.Cause(ctx), ErrRequestTimeout)
		_ = x.Respond(http.StatusOK, fmt.Append(nil, survived, timedOut))
	}
	address := start(t, &Server{Handler: handler, RequestTimeout: timeout})

	for _, path := range []string{"/fast", "/fallback"} {
		t.Run(path, func(t *testing.T) {
			t.Parallel()
			c := dial(t, address)
			fmt.Fprintf(c, "GET %s HTTP/1.1\r\nHost: localhost\r\n\r\n", path)
			r := bufio.NewReader(c)
			interim := 0
			response, body := get(t, r)
			for ; response.StatusCode == http.StatusProcessing; interim++ {
				response, body = get(t, r)
			}
			if interim < 1 || interim > 2 {
				t.Errorf("got %d interim responses in %v, want 1 or 2", interim, work)
			}
			if body != "true true" {
				t.Errorf("survived while working, and timed out afterwards: got %s, want true true", body)
			}
		})
	}
}
