package metric

// tlsUse distinguishes connections within the region from those of clients.
var tlsUse = oneOf("use", "wire", "https")

// Metrics of certificates.
var (
	TLSCertificateExpirySeconds = gauge(Shared, "rxvision_tls_certificate_expiry_seconds", Seconds,
		"Seconds until a certificate expires.", tlsUse, oneOf("certificate", "own", "ca"))
	TLSPeersRefused = counter(Shared, "rxvision_tls_peers_refused_total", Count,
		"Connections rejected because of the peer's certificate.", tlsUse)
	TLSReloads = counter(Shared, "rxvision_tls_reloads_total", Count,
		"Reloads of certificate files, by result.", tlsUse, oneOf("result", "done", "failed"))
)
