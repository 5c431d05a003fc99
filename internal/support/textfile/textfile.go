// Package textfile reads the text files that users provide, such as passwords, tokens and certificates. Windows tools
// often save these files with a byte order mark or in UTF-16.
package textfile

import (
	"cmp"
	"crypto/tls"
	"io"
	"os"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// NewReader returns the text in r as UTF-8, without a byte order mark. Text without a mark is not changed.
func NewReader(r io.Reader) io.Reader {
	return transform.NewReader(r, unicode.BOMOverride(transform.Nop))
}

// Read is like os.ReadFile, but uses NewReader.
func Read(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	return io.ReadAll(NewReader(f))
}

// KeyPair is like tls.LoadX509KeyPair, but uses NewReader.
func KeyPair(certFile, keyFile string) (tls.Certificate, error) {
	cert, certErr := Read(certFile)
	key, keyErr := Read(keyFile)
	if err := cmp.Or(certErr, keyErr); err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(cert, key)
}
