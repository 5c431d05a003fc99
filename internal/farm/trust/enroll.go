package trust

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/trust/handshake"
	"github.com/pullonce/pullonce/internal/support/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// ProtocolJoin is the ALPN protocol for enrollment on the gossip port.
const ProtocolJoin = "pullonce-join/1"

const (
	// An enrolling agent staggers its requests to limit the load on servers. It tries an additional host if the current
	// host does not accept the connection within connectWait, or accepts it but does not reply within replyWait.
	connectWait, replyWait = 250 * time.Millisecond, 5 * time.Second
	// connectTimeout can be short because the kernel accepts connections even for a CPU-starved process.
	connectTimeout = 5 * time.Second
	// maxReferrals is the maximum number of server addresses that an agent returns in reply to a join request.
	maxReferrals                   = 8
	minJoinBackoff, maxJoinBackoff = 200 * time.Millisecond, 5 * time.Second
)

var (
	// errRejected indicates that a server rejected the join request. It is reported in preference to network errors.
	errRejected = errors.New("the server rejected this node")
	// errRevoked indicates that the node or its token is revoked. It wraps errRejected and has the same message.
	errRevoked  = fmt.Errorf("%w", errRejected)
	errNoServer = errors.New("the host is an agent and does not know of any running server")
	// errUnswitched indicates that a server still has the token that this node's token replaces.
	errUnswitched = errors.New("the server does not have the new server token yet")
)

// A finalRejection is a rejection from a server that has finished this node's rotation.
type finalRejection struct{ error }

func (r finalRejection) Unwrap() error { return r.error }

// Enroll makes one attempt to obtain a certificate with this node's agent token. It does nothing if the node has no
// agent token, or already has a certificate for it. Run calls Enroll until it succeeds.
func (t *Trust) Enroll(ctx context.Context) {
	if !t.needsCertificate() {
		return
	}

	err := t.enroll(ctx)
	if errors.Is(err, errUnswitched) && t.current().ca != nil { // agents may switch before the servers
		err = nil
	}
	t.report(enrollmentAlarm, err)

	if _, isFinal := errors.AsType[finalRejection](err); isFinal {
		t.report(diskAlarm, t.finishWithoutCertificate())
	}
}

func (t *Trust) enroll(ctx context.Context) error {
	reply, err := t.requestFromAny(ctx, t.certificateRequest())
	if err != nil {
		return err
	}
	if err := t.accept(reply); err != nil {
		return fmt.Errorf("invalid reply from the server: %w", err)
	}

	t.log.Info("node received its certificate", slog.String("token", t.token.String()))
	return nil
}

func (t *Trust) certificateRequest() *trustpb.JoinRequest {
	key, _ := x509.MarshalPKIXPublicKey(&t.key.PublicKey) // cannot fail for a P-256 key
	return &trustpb.JoinRequest{TokenId: t.token.ID(), Proof: t.token.Proof(), PublicKey: key}
}

func (t *Trust) needsCertificate() bool {
	own := t.credentials.Load()
	return t.token.ID() != "" && (own == nil || own.token != t.token.ID())
}

// IsEnrolling reports whether a certificate request is in flight: a host has accepted the connection but not yet
// replied.
func (t *Trust) IsEnrolling() bool { return t.enrolling.Load() > 0 }

func (t *Trust) enrollUntilDone(ctx context.Context) {
	retry := backoff.NewExponentialBackOff()
	retry.InitialInterval = minJoinBackoff
	retry.MaxInterval = maxJoinBackoff
	for {
		t.Enroll(ctx)
		if !t.needsCertificate() || sleep.For(ctx, retry.NextBackOff()) != nil {
			return
		}
	}
}

// A joinResult is the result of requesting a certificate from one host.
type joinResult struct {
	address    string
	reply      *trustpb.JoinReply
	fromServer bool // agents return only referrals
	err        error
}

// requestFromAny sends a request to the hosts in the join list, following their referrals to servers. It returns the
// first successful reply from a server. If all requests fail, it returns the most informative error.
func (t *Trust) requestFromAny(ctx context.Context, request *trustpb.JoinRequest) (*trustpb.JoinReply, error) {
	hosts := t.resolve(ctx, t.deps.JoinAddresses())
	if len(hosts) == 0 {
		return nil, errors.New(
			"the `join` setting is empty: add one or more of the farm's hosts to it, then restart p2pd")
	}

	var requests sync.WaitGroup
	defer requests.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	results := make(chan joinResult)
	addNext := time.NewTimer(0)
	defer addNext.Stop()

	queue := slices.Clone(hosts)
	tried := map[string]bool{}
	pending := 0
	var failure error
	for len(queue) > 0 || pending > 0 {
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-addNext.C:
			if len(queue) == 0 {
				continue
			}

			address := queue[0]
			tried[address] = true
			pending++
			addNext.Reset(connectWait)

			requests.Go(func() {
				r := joinResult{address: address}
				r.reply, r.fromServer, r.err = t.requestFrom(ctx, address, request, func() { addNext.Reset(replyWait) })
				select {
				case results <- r:
				case <-ctx.Done():
				}
			})
		case r := <-results:
			pending--
			if r.err == nil && r.fromServer {
				return r.reply, nil
			}

			if r.err == nil && slices.Contains(hosts, r.address) { // follow only one level of referrals
				queue = slices.Concat(r.reply.Servers[:min(len(r.reply.Servers), maxReferrals)], queue)
			}
			if err := cmp.Or(r.err, errNoServer); errorRank(err) > errorRank(failure) {
				failure = fmt.Errorf("%s: %w", r.address, err)
			}
			addNext.Reset(0)
		}

		queue = slices.DeleteFunc(queue, func(address string) bool { return tried[address] })
	}

	return nil, fmt.Errorf("cannot obtain a certificate from any host in the join list: %w", failure)
}

// errorRank ranks an error by how much it tells an operator; higher is more informative.
func errorRank(err error) int {
	switch {
	case err == nil:
		return 0
	case errors.Is(err, errRejected):
		return 4
	case errors.Is(err, errUnswitched):
		return 3
	case errors.Is(err, errOtherFarm):
		return 2
	}
	return 1
}

// resolve expands each host:port to all of the host's IP addresses, because a single DNS name may cover the whole farm.
// It returns the addresses in random order. Names that do not resolve are kept, so that dialing them reports the error.
func (t *Trust) resolve(ctx context.Context, hosts []string) []string {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()

	var addresses []string
	for _, address := range hosts {
		host, port, _ := net.SplitHostPort(address)
		ips, err := t.deps.Network.Resolve(ctx, host)
		if err != nil {
			addresses = append(addresses, address)
		}
		for _, ip := range ips {
			addresses = append(addresses, net.JoinHostPort(ip.String(), port))
		}
	}

	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	return addresses
}

// requestFrom sends a request to the member at address, but only if that member is a server with a certificate from the
// CA of this node's token. An agent replies with server addresses without receiving the request.
//
// The connected function is called once the TCP connection is established.
func (t *Trust) requestFrom(
	ctx context.Context, address string, request *trustpb.JoinRequest, connected func(),
) (reply *trustpb.JoinReply, fromServer bool, err error) {
	raw, err := t.dial(ctx, address)
	if err != nil {
		return nil, false, err
	}

	connected()
	t.enrolling.Add(1)
	defer t.enrolling.Add(-1)

	ctx, cancel := context.WithTimeout(ctx, handshakeTimeout)
	defer cancel()
	conn, other, err := t.secureJoin(ctx, raw)
	if err != nil {
		return nil, false, err
	}
	defer func() { _ = conn.NetConn().Close() }()
	defer context.AfterFunc(ctx, func() { _ = conn.NetConn().Close() })()

	switch {
	case !other.Server:
	case other.unswitched:
		return nil, true, errUnswitched
	case other.ID == t.identity.ID:
		return nil, false, errNoServer
	default:
		if _, err := protodelim.MarshalTo(conn, request); err != nil {
			return nil, false, err
		}
	}

	reply = &trustpb.JoinReply{}
	if err := readMessage(conn, reply, peers.MaxMessage); err != nil {
		return nil, false, err
	}

	if !other.Server {
		return reply, false, nil
	}

	err = t.rejectionIn(reply)
	if err == nil {
		return reply, true, nil
	}
	if ca := conn.ConnectionState().PeerCertificates[1]; t.isFinishedBy(ca, reply.Revocations) {
		err = finalRejection{err}
	}
	return nil, true, err
}

// rejectionIn returns an error if a server's reply rejects this node, or grants it a certificate although one of its
// former IDs is revoked. The server checks only the current ID.
func (t *Trust) rejectionIn(reply *trustpb.JoinReply) error {
	if reply.Revoked {
		return fmt.Errorf("%w: %s", errRevoked, reply.Refusal)
	}
	if reply.Refusal != "" {
		return fmt.Errorf("%w: %s", errRejected, reply.Refusal)
	}

	for _, e := range reply.Revocations.GetEntries() {
		if reply.Certificate != nil && e.Node != "" && slices.Contains(t.identity.FormerIDs, e.Node) {
			return fmt.Errorf("%w: %w", errRevoked, revokedNodeError(e.Node))
		}
	}
	return nil
}

func (t *Trust) dial(ctx context.Context, address string) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	return t.deps.Network.Dial(ctx, "tcp", address, nil)
}

// A joinPeer is the member at the other end of a connection to a gossip port.
type joinPeer struct {
	principal
	unswitched bool // its certificate is from the CA that this node's token replaces, so it must not receive the token
}

// secureJoin performs the TLS handshake on a connection to a gossip port, and verifies that the other side is a member
// of this node's farm. During a rotation, it completes the handshake with an unswitched member, which would otherwise
// log a failure.
func (t *Trust) secureJoin(ctx context.Context, raw net.Conn) (*tls.Conn, joinPeer, error) {
	var other joinPeer
	side := handshake.Side{Name: t.identity.Farm, Protocols: []string{ProtocolJoin}}
	side.Verify = func(s tls.ConnectionState) (err error) {
		other.principal, err = verifyByFingerprint(t.identity.Farm, s.PeerCertificates)
		if err != nil && t.awaitsFinish() {
			other.unswitched = true
			other.principal, err = verifyByFingerprint(t.rotation.from, s.PeerCertificates)
		}
		return err
	}
	if own := t.credentials.Load(); own != nil && t.awaitsFinish() { // for rotation queries
		side.Certificate = &own.cert
	}

	conn, err := t.handshaker.Client(ctx, raw, side)
	return conn, other, err
}

func readMessage(conn net.Conn, m proto.Message, maxBytes int64) error {
	return protodelim.UnmarshalOptions{MaxSize: maxBytes}.UnmarshalFrom(bufio.NewReader(conn), m)
}

// accept verifies, installs and stores the credentials and revocations in a server's reply.
func (t *Trust) accept(reply *trustpb.JoinReply) error {
	own, err := newCredentials(t.identity.Farm, t.key, reply.Ca, reply.Certificate, reply.GossipKey)
	if err != nil {
		return err
	}

	var previous *credentials
	if p := reply.Previous; p != nil {
		if previous, err = newCredentials(t.rotation.from, t.key, p.Ca, p.Certificate, p.GossipKey); err != nil {
			return err
		}
	}

	if previous == nil && t.rotation.previous.Load() != nil { // the rotation may have finished without this agent
		t.report(diskAlarm, t.saveCredentials(own))
	}
	return t.update(own, previous, reply.Revocations)
}
