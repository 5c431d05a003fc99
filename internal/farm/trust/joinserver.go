package trust

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"path/filepath"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// maxJoinRequest limits the size of an unauthenticated join request, in bytes.
const maxJoinRequest = 1024

// ServeJoin takes ownership of a TLS connection to the gossip port and queues it for Run to serve. It does not block.
func (t *Trust) ServeJoin(raw net.Conn) {
	if t.current().ca == nil {
		_ = raw.Close()
		return
	}
	select {
	case t.joinConns <- raw:
	default:
		_ = raw.Close()
	}
}

// serveJoinConns serves the connections queued by ServeJoin until ctx is done. joinSlots limits how many are served
// concurrently.
func (t *Trust) serveJoinConns(ctx context.Context) {
	var handlers sync.WaitGroup
	defer handlers.Wait()

	for {
		select {
		case <-ctx.Done():
			for len(t.joinConns) > 0 {
				_ = (<-t.joinConns).Close()
			}
			return
		case raw := <-t.joinConns:
			ctx, slot, err := t.joinSlots.Acquire(ctx, raw)
			if err != nil {
				t.handshaker.Rejections.Add(raw.RemoteAddr(), err)
				_ = raw.Close()
				continue
			}
			handlers.Go(func() { t.serveJoinConn(ctx, raw, slot) })
		}
	}
}

// serveJoinConn handles one join request. A server replies with a certificate, and an agent replies with server
// addresses. Connection errors are ignored, because the client retries.
func (t *Trust) serveJoinConn(ctx context.Context, raw net.Conn, slot *handshake.Slot) {
	defer slot.Release()
	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	defer func() { _ = raw.Close() }()
	defer context.AfterFunc(ctx, func() { _ = raw.Close() })()

	conn, err := t.handshaker.Server(ctx, raw, slot, handshake.Side{
		Certificate: t.current().withCA(),
		Name:        t.identity.Farm,
		Named:       t.credentials.Load().withCA(),
		Protocols:   []string{ProtocolJoin},
		Verify:      func(tls.ConnectionState) error { return nil },
	})
	if err != nil {
		return
	}

	if t.issuer == nil {
		_, _ = protodelim.MarshalTo(conn, &trustpb.JoinReply{
			Servers:     t.serverAddresses(),
			PeerAddress: t.deps.PeerAddress(),
		})
		return
	}

	var request trustpb.JoinRequest
	if readMessage(conn, &request, maxJoinRequest) != nil {
		return
	}

	var reply *trustpb.JoinReply
	if request.RotationQuery {
		reply, err = t.rotationState(conn.ConnectionState().PeerCertificates)
	} else {
		reply, err = t.certify(&request)
	}
	if err != nil {
		t.handshaker.Rejections.Add(raw.RemoteAddr(), err)
		reply = &trustpb.JoinReply{Refusal: err.Error(), Revocations: t.finishingEntryFor(&request)}
		rejected, ok := errors.AsType[*handshake.RejectedError](err)
		reply.Revoked = ok && rejected.Reason == handshake.Revoked
	} else if caller, err := netip.ParseAddrPort(raw.RemoteAddr().String()); err == nil {
		reply.NextPeerAddress = t.deps.NextPeerAddress(caller.Addr().Unmap())
	}

	reply.PeerAddress = t.deps.PeerAddress()
	_, _ = protodelim.MarshalTo(conn, reply)
}

// certify verifies the agent token in request and issues a certificate. It stores nothing and contacts no other node.
func (t *Trust) certify(request *trustpb.JoinRequest) (*trustpb.JoinReply, error) {
	tokenID := request.TokenId
	issuers := t.issuersFor(tokenID, request.Proof)
	if len(issuers) == 0 {
		return nil, handshake.Reject(handshake.BadToken, errors.New("the token does not belong to this farm"))
	}

	const advice = "create a new token with p2pctl token create"
	if token.Expired(tokenID) {
		expiry := token.Expiry(tokenID).Format(time.RFC3339)
		return nil, handshake.Reject(handshake.BadToken,
			fmt.Errorf("token %s expired at %s: %s", tokenID, expiry, advice))
	}
	if t.revocations.has(entry{token: tokenID}) {
		return nil, handshake.Reject(handshake.Revoked, fmt.Errorf("token %s was removed: %s", tokenID, advice))
	}

	key, err := x509.ParsePKIXPublicKey(request.PublicKey)
	id := token.NodeID(key)
	if err != nil || id == "" {
		return nil, handshake.Reject(handshake.BadRequest, errors.New("the public key is not a P-256 key"))
	}
	if t.revocations.has(entry{node: id}) {
		return nil, handshake.Reject(handshake.Revoked, revokedNodeError(id))
	}

	granted := make([]*trustpb.Credentials, 2) // under the token's CA, and under the previous CA
	for n, i := range issuers {
		certificate, err := i.issueNode(key, roleAgent, tokenID)
		if err != nil {
			return nil, err
		}
		granted[n] = &trustpb.Credentials{Certificate: certificate, Ca: i.ca.Raw, GossipKey: i.secret.GossipKey()}
	}
	t.log.Info("certificate issued", slog.String("member", id), slog.String("token", tokenID))

	return &trustpb.JoinReply{
		Certificate: granted[0].Certificate,
		Ca:          granted[0].Ca,
		GossipKey:   granted[0].GossipKey,
		Previous:    granted[1],
		Revocations: t.revocations.list(),
	}, nil
}

func revokedNodeError(id string) error {
	file := filepath.Join("data_dir", directory, identityFile)
	return fmt.Errorf("node %s is revoked: to get a new node ID, delete %s and restart p2pd", id, file)
}

// issuersFor returns the CAs that certify the holder of an agent token, beginning with the token's own CA. While a
// rotation is open, a successor token obtains certificates from both CAs, and an old token only from the previous CA.
func (t *Trust) issuersFor(id, proof string) (issuers []*issuer) {
	isCurrent := t.issuer.secret.Accepts(id, proof)
	if isCurrent {
		issuers = append(issuers, t.issuer)
	}
	if p := t.rotation.previous.Load(); p != nil && (isCurrent || p.issuer.secret.Accepts(id, proof)) {
		issuers = append(issuers, p.issuer)
	}
	return issuers
}

// serverAddresses returns the gossip addresses of some live servers.
func (t *Trust) serverAddresses() []string {
	var addresses []string
	for _, m := range t.deps.Others(func(m *member.Member) bool { return m.Server }) {
		addresses = append(addresses, m.GossipAddr)
	}
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	return addresses[:min(len(addresses), maxReferrals)]
}
