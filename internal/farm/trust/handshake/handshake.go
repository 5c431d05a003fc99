package handshake

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/farm/portcheck"
)

// ErrTimeout indicates that a handshake took longer than Handshaker.Timeout.
var ErrTimeout = errors.New("the handshake timed out")

// A Handshaker performs handshakes and counts rejections.
type Handshaker struct {
	Timeout    time.Duration // per handshake
	Rejections *Rejections

	// Incoming and Outgoing count the handshakes that have begun.
	Incoming, Outgoing atomic.Int64
}

// A Side configures the local end of a handshake.
type Side struct {
	Certificate *tls.Certificate // may be nil for clients
	Protocols   []string         // ALPN protocols; clients specify exactly one
	// Name is the server name that a client requests. A server presents Named, if it is set, to a client that requests
	// Name.
	Name  string
	Named *tls.Certificate
	// Verify checks the peer's certificates, and must handle the case where there are none. No other verification is
	// performed. No application data is sent until Verify returns nil.
	Verify func(tls.ConnectionState) error
}

// Server performs the server side of a TLS handshake on raw, using the given Limiter slot. It blocks until the
// handshake completes, times out or is cancelled. It closes raw on any error.
//
// If the client is rejected or abandons the handshake, Server counts the rejection and returns a RejectedError. For a
// port check from this host, it returns io.EOF and counts nothing.
func (h *Handshaker) Server(ctx context.Context, raw net.Conn, slot *Slot, s Side) (*tls.Conn, error) {
	h.Incoming.Add(1)
	ctx, stop := context.WithTimeoutCause(ctx, h.Timeout, ErrTimeout)
	defer stop()

	var rejection error // why this node rejected the client; HandshakeContext may not return it
	config := s.config(func(state tls.ConnectionState) error {
		rejection = s.Verify(state)
		return rejection
	})

	gotHello := false
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		gotHello = true
		if err := slot.awaitTurn(ctx); err != nil {
			return nil, err
		}

		if !slices.Contains(hello.SupportedVersions, tls.VersionTLS13) {
			rejection = Reject(OldVersion, errors.New("peer does not support TLS 1.3"))
			return nil, nil //nolint:nilnil // keeps the configuration: TLS refuses by itself, with the right alert
		}
		if !slices.ContainsFunc(hello.SupportedProtos, func(p string) bool { return slices.Contains(s.Protocols, p) }) {
			rejection = Reject(WrongProtocol, errors.New("peer offered no supported protocol"))
			return nil, rejection
		}
		return nil, nil //nolint:nilnil // keeps the configuration
	}

	conn := tls.Server(raw, config)
	if err := conn.HandshakeContext(ctx); err != nil {
		_ = raw.Close()
		if !gotHello && portcheck.IsLocal(raw, err) {
			return nil, io.EOF
		}
		err = classifyError(ctx, err, rejection)
		h.Rejections.Add(raw.RemoteAddr(), err)
		return nil, err
	}

	return conn, nil
}

// Client performs the client side of a TLS handshake on raw. It blocks until the handshake completes, times out or is
// cancelled. It closes raw on any error. If the server fails s.Verify or supports none of s.Protocols, Client counts
// the rejection and returns a RejectedError.
//
// The server may still reject this node after Client returns, in which case the next Read fails.
func (h *Handshaker) Client(ctx context.Context, raw net.Conn, s Side) (*tls.Conn, error) {
	h.Outgoing.Add(1)
	ctx, stop := context.WithTimeoutCause(ctx, h.Timeout, ErrTimeout)
	defer stop()

	var rejection error
	config := s.config(func(state tls.ConnectionState) error {
		if !slices.Contains(s.Protocols, state.NegotiatedProtocol) {
			rejection = Reject(WrongProtocol, fmt.Errorf("peer does not support %s", s.Protocols))
		} else {
			rejection = s.Verify(state)
		}
		return rejection
	})

	conn := tls.Client(raw, config)
	err := conn.HandshakeContext(ctx)
	if err == nil {
		return conn, nil
	}

	_ = raw.Close()
	if rejection != nil {
		h.Rejections.Add(raw.RemoteAddr(), rejection)
		return nil, rejection
	}
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return nil, fmt.Errorf("handshake with %s: %w", raw.RemoteAddr(), err)
}

// config returns the client or server TLS configuration for s. verify checks the peer's certificate. Session resumption
// is disabled, so the peer must present its certificate on every connection.
func (s Side) config(verify func(tls.ConnectionState) error) *tls.Config {
	own := s.Certificate
	if own == nil {
		own = new(tls.Certificate)
	}

	choose := func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
		if s.Named != nil && hello.ServerName == s.Name {
			return s.Named, nil
		}
		return own, nil
	}

	return &tls.Config{
		ServerName:             s.Name,
		MinVersion:             tls.VersionTLS13,
		NextProtos:             s.Protocols,
		GetCertificate:         choose,
		GetClientCertificate:   func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return own, nil },
		ClientAuth:             tls.RequestClientCert, // verify rejects missing certificates with a specific reason
		InsecureSkipVerify:     true,                  //nolint:gosec // nodes have no host names; verify checks the id
		VerifyConnection:       verify,
		SessionTicketsDisabled: true,
		// Use full-size records from the start, since most connections carry megabytes.
		DynamicRecordSizingDisabled: true,
	}
}

// classifyError converts the crypto/tls error from a failed server handshake into a RejectedError. If this node
// rejected the client, rejection holds the reason and is returned instead. If the caller cancelled the handshake, the
// result is an ordinary error.
func classifyError(ctx context.Context, err, rejection error) error {
	if rejection != nil {
		return rejection
	}
	if ctx.Err() != nil {
		return classifyCancel(context.Cause(ctx))
	}

	switch {
	case errors.Is(err, os.ErrDeadlineExceeded):
		return Reject(TimedOut, err)
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF), errors.Is(err, io.ErrClosedPipe),
		errors.Is(err, syscall.ECONNRESET), errors.Is(err, syscall.EPIPE):
		return Reject(Disconnected, errors.New("peer closed the connection during the handshake"))
	}

	if _, ok := errors.AsType[tls.RecordHeaderError](err); ok {
		return Reject(NotTLS, errors.New("peer is not using TLS"))
	}
	return Reject(Failed, fmt.Errorf("handshake: %w", err))
}

func classifyCancel(cause error) error {
	switch {
	case errors.Is(cause, errNoRoom):
		return Reject(NoRoom, cause)
	case errors.Is(cause, ErrTimeout):
		return Reject(TimedOut, cause)
	}
	return fmt.Errorf("handshake: %w", cause) // this node is stopping, or the caller gave up
}
