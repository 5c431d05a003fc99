package replicas

import (
	"context"
	"encoding/binary"
	"io"
	"net"

	"google.golang.org/grpc/credentials"
)

// A certificate is the identity of a node in these tests. Both ends of a connection send theirs in the clear, in place
// of a TLS handshake.
type certificate string

// AuthType implements credentials.AuthInfo.
func (certificate) AuthType() string { return "test" }

// PeerID implements peerid.Holder.
func (c certificate) PeerID() string { return string(c) }

// ClientHandshake implements credentials.TransportCredentials.
func (c certificate) ClientHandshake(_ context.Context, _ string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return c.handshake(conn)
}

// ServerHandshake implements credentials.TransportCredentials.
func (c certificate) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return c.handshake(conn)
}

func (c certificate) handshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if _, err := conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(c))), c...)); err != nil {
		return nil, nil, err
	}
	size := make([]byte, 2)
	if _, err := io.ReadFull(conn, size); err != nil {
		return nil, nil, err
	}
	other := make([]byte, binary.BigEndian.Uint16(size))
	if _, err := io.ReadFull(conn, other); err != nil {
		return nil, nil, err
	}
	return conn, certificate(other), nil
}

// Info implements credentials.TransportCredentials.
func (certificate) Info() credentials.ProtocolInfo { return credentials.ProtocolInfo{} }

// Clone implements credentials.TransportCredentials.
func (c certificate) Clone() credentials.TransportCredentials { return c }

// OverrideServerName implements credentials.TransportCredentials.
func (certificate) OverrideServerName(string) error { return nil }
