package registryapi

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
)

// tlsHandshakeRecord is the first byte that a TLS client sends. No HTTP method starts with it.
const tlsHandshakeRecord = 0x16

// A localTLSListener accepts plain HTTP, and also TLS for the names in a certificate file if the client
// connects over loopback. See Config.LocalCertFile.
type localTLSListener struct {
	net.Listener
	certFile string
}

func (l localTLSListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err != nil || !OnLoopback(conn.LocalAddr()) {
		return conn, err
	}
	return &localTLSConn{Conn: conn, certFile: l.certFile}, nil
}

// A localTLSConn chooses its protocol during the first Read, so that a silent client cannot block Accept.
type localTLSConn struct {
	net.Conn
	certFile string
	reader   io.Reader // nil until the client has sent data
	secure   *tls.Conn // nil for plain HTTP
}

func (c *localTLSConn) Read(p []byte) (int, error) {
	if c.reader != nil {
		return c.reader.Read(p)
	}

	n, err := c.Conn.Read(p)
	if n == 0 {
		return 0, err
	}
	c.reader = c.Conn
	if p[0] != tlsHandshakeRecord {
		return n, err
	}

	c.negotiate(bytes.Clone(p[:n]))
	return c.reader.Read(p)
}

// negotiate starts TLS if the client requests one of the certificate's names. Otherwise, it passes the received bytes
// to the HTTP server. Engines fall back to plain HTTP if that server rejects their handshake, but not after a TLS
// alert.
func (c *localTLSConn) negotiate(received []byte) {
	attempt := &tentativeConn{Conn: c.Conn, reader: io.MultiReader(bytes.NewReader(received), c.Conn)}
	secure := tls.Server(attempt, &tls.Config{
		MinVersion:             tls.VersionTLS12,
		SessionTicketsDisabled: true,
		GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			pair, err := tls.LoadX509KeyPair(c.certFile, c.certFile)
			if err == nil {
				err = pair.Leaf.VerifyHostname(hello.ServerName)
			}
			attempt.isAccepted = err == nil
			return &pair, err
		},
	})

	// secure.Read repeats any error.
	_ = secure.Handshake() //nolint:noctx // the HTTP server has set a read deadline
	if attempt.isAccepted {
		c.reader = secure
		c.secure = secure
	} else {
		c.reader = io.MultiReader(&attempt.received, attempt.reader)
	}
}

func (c *localTLSConn) writer() io.Writer {
	if c.secure != nil {
		return c.secure
	}
	return c.Conn
}

func (c *localTLSConn) Write(p []byte) (int, error) { return c.writer().Write(p) }

// ReadFrom lets the HTTP server use sendfile for plain HTTP.
func (c *localTLSConn) ReadFrom(r io.Reader) (int64, error) {
	if fast, ok := c.writer().(io.ReaderFrom); ok {
		return fast.ReadFrom(r)
	}
	return io.Copy(c.writer(), r)
}

// CloseWrite lets the HTTP server deliver an error response before it closes a connection with unread data.
func (c *localTLSConn) CloseWrite() error {
	if closer, ok := c.writer().(interface{ CloseWrite() error }); ok {
		return closer.CloseWrite()
	}
	return nil
}

// A tentativeConn records what it reads, and discards what it writes, until isAccepted is set.
type tentativeConn struct {
	net.Conn
	reader     io.Reader
	received   bytes.Buffer
	isAccepted bool
}

func (c *tentativeConn) Read(p []byte) (int, error) {
	n, err := c.reader.Read(p)
	if !c.isAccepted {
		c.received.Write(p[:n])
	}
	return n, err
}

func (c *tentativeConn) Write(p []byte) (int, error) {
	if !c.isAccepted {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

type connKey struct{}

// withConn is an http.Server.ConnContext function that lets usesTLS find a request's connection.
func withConn(ctx context.Context, conn net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, conn)
}

// usesTLS reports whether r arrived over TLS. The HTTP server does not set r.TLS for a localTLSConn.
func usesTLS(r *http.Request) bool {
	local, isLocal := r.Context().Value(connKey{}).(*localTLSConn)
	return r.TLS != nil || (isLocal && local.secure != nil)
}

// notePlainLogin calls Config.OnPlainLogin if it applies to r. A Host header without a port comes from the registry
// proxy or from a client on port 80, neither of which can use TLS.
func (h *Handler) notePlainLogin(r *http.Request) {
	if h.cfg.OnPlainLogin == nil || r.Header.Get("Authorization") == "" || usesTLS(r) {
		return
	}

	_, isLocal := r.Context().Value(connKey{}).(*localTLSConn)
	if host, _, err := net.SplitHostPort(r.Host); err == nil && isLocal && host == h.cfg.Names.HostedPrefix {
		h.cfg.OnPlainLogin(r.UserAgent())
	}
}
