// Package origin keeps credentials at the server that they are meant for. After a redirect, net/http sends custom
// headers and bodies anywhere, and Authorization to other ports, to subdomains and without TLS.
package origin

import (
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
)

const maxRedirects = 10

// Stay is an http.Client.CheckRedirect that refuses a redirect to another scheme, host or port.
func Stay(next *http.Request, via []*http.Request) error {
	if leaves(next, via) {
		return fmt.Errorf("refused a redirect to %q, which must not get the credentials: if you trust it, use that address",
			next.URL.Scheme+"://"+next.URL.Host)
	}
	return checkLength(via)
}

// LeaveHeaders is an http.Client.CheckRedirect for downloads. Another scheme, host or port gets only harmless headers.
// A redirect that would send it a body is refused.
func LeaveHeaders(next *http.Request, via []*http.Request) error {
	if next.Method != http.MethodGet && next.Method != http.MethodHead {
		return Stay(next, via)
	}
	if leaves(next, via) {
		maps.DeleteFunc(next.Header, func(name string, _ []string) bool { return !slices.Contains(harmless, name) })
	}
	return checkLength(via)
}

var harmless = []string{"Range", "If-Range", "Accept", "Accept-Encoding", "User-Agent"}

func leaves(next *http.Request, via []*http.Request) bool {
	first := via[0].URL
	return next.URL.Scheme != first.Scheme || !strings.EqualFold(next.URL.Host, first.Host)
}

func checkLength(via []*http.Request) error {
	if len(via) >= maxRedirects {
		return errors.New("too many redirects")
	}
	return nil
}
