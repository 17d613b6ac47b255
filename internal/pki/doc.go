// Package pki manages a region's certificates and the identities in them, and builds TLS configurations that
// authenticate peers by role.
//
// A region has one root CA, whose key can stay offline, and an intermediate node CA. Servers use the node CA to sign
// short-lived certificates for nodes, workers and enrolled gateways.
//
// A certificate contains exactly one Identity, as a URI of the form spiffe://ROLE.REGION.rxvision/NAME. The role is in
// the URI's host rather than its path, because X.509 name constraints apply only to the host (RFC 5280, 4.2.1.10).
// These constraints limit the node CA to the node, worker and gateway roles, and forbid it to sign for DNS names or IP
// addresses. An attacker who steals its key can therefore neither impersonate a server nor serve HTTPS to an operator.
// Package crypto/x509 enforces the constraints in every handshake.
//
// Chromium rejects a certificate with a URI below such constraints. A certificate's file may therefore also hold HTTPS
// certificates for the same key, which have no identity. A server's file also holds the browser CA: a second
// certificate for the root's key, which is limited to the region's host names. Users import that one. The root itself
// limits no host names, so agents and logins keep working when a server gets another name.
//
// Material holds a process's CA, certificate and key, and reloads them when their files change. Its TLS
// configurations always use the latest version. Holder obtains a certificate from the servers and renews it.
// Authority signs certificates. External obtains and renews certificates from another CA, such as Vault.
//
// Revocation lists are not supported. To revoke a node or an enrolled gateway, remove its identity from the
// replicated state. To revoke a server or an operator, rotate the CA; a CA file may contain several certificates for
// this purpose.
package pki
