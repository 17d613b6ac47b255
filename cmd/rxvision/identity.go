//go:build !laptop

package main

import (
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/internal/bootstrap"
)

// addEnrollmentFlags adds the flags with which an agent or gateway obtains its certificate.
func addEnrollmentFlags(f *pflag.FlagSet, e *bootstrap.Enrollment) {
	f.StringVar(&e.CA, "tls-ca", "",
		"PEM file of the region's CA (ca.pem); enables mTLS with servers and workers (default: plaintext, "+
			"on loopback only)")
	f.StringVar(&e.CA, "ca", "", "alias for --tls-ca")
	f.StringVar(&e.TokenFile, "intro-token-file", "",
		`file containing a token from "rxvision node intro", needed to enroll on the first start (default: the token in $`+
			bootstrap.IntroTokenEnv+")")
	f.StringVar(&e.API, "discover", "",
		"URL of a server's HTTP API, from which to learn the servers that join later (default: only those in --server)")
	f.StringVar(&e.Region, "region", "global", "name of the region to join")
	_ = f.MarkHidden("ca") // cannot fail: the flag exists
}

// addHTTPSFlags adds the flags for the certificate of a listener that serves what.
func addHTTPSFlags(f *pflag.FlagSet, h *bootstrap.HTTPS, what string) {
	f.StringVar(&h.Cert, "http-tls-cert", "",
		"PEM file of the HTTPS certificate for "+what+" (default: HTTP, on loopback only)")
	f.StringVar(&h.Key, "http-tls-key", "", "PEM file of the private key for --http-tls-cert")
}
