package doctor

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/net/http/httpproxy"

	"github.com/rxvision/rxvision/agent/egress"
)

const proxyTimeout = 10 * time.Second

// environmentOf returns the variables of a role's running process, or else this one's. A service inherits none from
// the operator's shell.
func environmentOf(role Role) (vars map[string]string, source string) {
	list := os.Environ()
	source = "this shell"
	_, port, _ := net.SplitHostPort(role.Flag("http-addr")) // nothing listens on an invalid one
	if program, dir := listener(port); program == "rxvision" {
		if text, err := os.ReadFile(filepath.Join(dir, "environ")); err == nil {
			list = strings.Split(string(text), "\x00")
			source = "the running " + role.Name
		}
	}

	vars = map[string]string{}
	for _, variable := range list {
		name, value, _ := strings.Cut(variable, "=")
		vars[name] = value
	}
	return vars, source
}

// proxy checks the proxy of a role's downloads. It never prints a password.
func (r *Report) proxy(ctx context.Context, role Role) {
	vars, source := environmentOf(role)
	get := func(name string) string { return cmp.Or(vars[name], vars[strings.ToLower(name)]) }
	config := httpproxy.Config{HTTPProxy: get("HTTP_PROXY"), HTTPSProxy: get("HTTPS_PROXY"), NoProxy: get("NO_PROXY")}
	fix := "correct HTTPS_PROXY and HTTP_PROXY in: systemctl edit rxvision-" + role.Name
	if config.HTTPProxy+config.HTTPSProxy == "" {
		if httpproxy.FromEnvironment().HTTPSProxy != "" {
			r.warn("proxy", "this shell has a proxy, but "+source+" downloads without one", fix)
		}
		return
	}

	// The package index is the only source of downloads that the settings name.
	targets := []string{
		cmp.Or(vars["RXVISION_PYTHON_INDEX"], role.Flag("python-index")), "https://example.com", "http://example.com",
	}
	for _, text := range targets {
		target, err := url.Parse(text)
		if err != nil {
			continue // reported with the settings
		}
		proxy, _ := config.ProxyFunc()(target) // only CGI programs get an error
		if proxy == nil {
			continue
		}

		path := fmt.Sprintf("%s through %s, the proxy of %s", target.Host, proxy.Host, source)
		if err := probeProxy(ctx, proxy, target); err != nil {
			r.warn("proxy", fmt.Sprintf("cannot reach %s: %v", path, err), fix)
		} else {
			r.ok("proxy", "downloads reach "+path+"; connections to the servers bypass it")
		}
		return
	}
	r.warn("proxy", "the proxy of "+source+" is unused: its URL is invalid, or NO_PROXY lists all hosts", fix)
}

func probeProxy(ctx context.Context, proxy, target *url.URL) error {
	ctx, cancel := context.WithTimeout(ctx, proxyTimeout)
	defer cancel()
	if target.Scheme == "https" {
		return egress.Probe(ctx, proxy, target)
	}

	request, err := http.NewRequestWithContext(ctx, http.MethodHead, "http://"+target.Host, nil)
	if err != nil {
		return err
	}
	response, err := (&http.Transport{Proxy: http.ProxyURL(proxy), DisableKeepAlives: true}).RoundTrip(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusProxyAuthRequired || response.StatusCode >= http.StatusInternalServerError {
		return fmt.Errorf("status %d", response.StatusCode)
	}
	return nil
}
