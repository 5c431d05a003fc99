package trust

import "crypto/x509"

// Certificate returns this node's certificate, or nil.
func (t *Trust) Certificate() *x509.Certificate { return t.current().cert.Leaf }
