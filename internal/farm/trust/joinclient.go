package trust

import (
	"bufio"
	"bytes"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"time"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Pauses between two rounds over all addresses, and timeouts for one address.
const (
	firstRetryPause = 250 * time.Millisecond
	lastRetryPause  = 5 * time.Second
	dialTimeout     = 3 * time.Second
	requestTimeout  = 2*joinTimeout + dialTimeout
)

// maxMessage is the largest request and reply of a join server in bytes.
const maxMessage = 64 << 10

// A joinClient sends requests to join servers: the gossip ports of members.
type joinClient struct {
	creds     *credentials
	transport *transport
	dial      func(ctx context.Context, address string) (net.Conn, error)
}

func newJoinClient(creds *credentials, transport *transport) *joinClient {
	dialer := &net.Dialer{}
	return &joinClient{creds: creds, transport: transport, dial: func(ctx context.Context, address string) (net.Conn, error) {
		return dialer.DialContext(ctx, "tcp", address)
	}}
}

// join asks the join server at address for the first certificate of this node, with a token. It returns the certificate
// in DER form and the farm's State. It fails when the server does not belong to the token's farm or does not answer, and
// with the farm's refusal, such as ErrBadToken.
func (c *joinClient) join(ctx context.Context, address string, token Token) (certificate []byte, state *trustpb.Signed, err error) {
	csr, err := c.creds.request()
	if err != nil {
		return nil, nil, err
	}
	return c.ask(ctx, address, token.anchor, &trustpb.Request{Kind: &trustpb.Request_Join_{
		Join: &trustpb.Request_Join{Token: token.ID(), Csr: csr, Mac: token.mac(csr)},
	}})
}

// renew asks the join server at address for another certificate of this node, whose present one may have expired. It
// returns the certificate in DER form and the farm's State. It fails with ErrNotMember when this node has no certificate, when
// the server belongs to another farm or does not answer, and with the farm's refusal, such as ErrRevoked.
func (c *joinClient) renew(ctx context.Context, address string) (certificate []byte, state *trustpb.Signed, err error) {
	req, err := c.creds.renewRequest()
	if err != nil {
		return nil, nil, err
	}
	return c.ask(ctx, address, c.creds.state.Load().anchor(), req)
}

// ask sends a request to the join server at address and returns the certificate and the State in the reply. The anchor a
// proves that the reply comes from the farm. The server itself need not be trusted, and may even be a revoked node: it
// learns no secret, and cannot change the reply. ask fails when the server belongs to another farm or does not answer within
// requestTimeout, and with the farm's refusal, such as ErrBadToken.
func (c *joinClient) ask(ctx context.Context, address string, a anchor, req *trustpb.Request) (certificate []byte, state *trustpb.Signed, err error) {
	reply, _, err := c.exchange(ctx, address, a, req)
	if err != nil {
		return nil, nil, err
	}
	key, err := c.creds.readKey()
	if err != nil {
		return nil, nil, err
	}
	return openReply(reply, req, a, key)
}

// state asks the join server at address for its own State. signed is nil when the server has no signed one, and is not verified.
// state fails with ErrNotMember when this node has no certificate. It also fails when the server refuses or does not answer.
func (c *joinClient) state(ctx context.Context, address string) (answer stateAnswer, signed *trustpb.Signed, err error) {
	own := c.creds.Certificate()
	key, err := c.creds.readKey()
	if err != nil || own == nil || key == nil {
		return answer, nil, errors.Join(err, ErrNotMember)
	}
	req := &trustpb.Request{Kind: &trustpb.Request_State_{State: &trustpb.Request_State{Certificate: own.Raw}}}
	reply, chain, err := c.exchange(ctx, address, c.creds.state.Load().anchor(), req)
	if err != nil {
		return answer, nil, err
	}
	if reply.GetEpoch() == 0 {
		return answer, nil, errors.New("the server refuses this node's certificate")
	}
	if len(reply.GetState()) > 0 {
		signed, err = unsealState(key, reply.GetState())
	}
	return stateAnswer{chain: chain, epoch: reply.GetEpoch()}, signed, err
}

// exchange sends a request to the join server at address, and returns the reply and the server's certificates. It verifies neither.
// It fails when the server belongs to another farm than that of a, or does not answer within requestTimeout.
func (c *joinClient) exchange(ctx context.Context, address string, a anchor, req *trustpb.Request) (*trustpb.Reply, []*x509.Certificate, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	dialing, dialed := context.WithTimeout(ctx, dialTimeout)
	defer dialed()
	raw, err := c.dial(dialing, address)
	if err != nil {
		return nil, nil, err
	}
	defer func() { _ = raw.Close() }()
	stop := context.AfterFunc(ctx, func() { _ = raw.Close() })
	defer stop()
	conn, err := c.transport.dialJoin(ctx, raw, a.farm)
	if err != nil {
		return nil, nil, err
	}
	if err := writeMessage(conn, req); err != nil {
		return nil, nil, err
	}
	reply := new(trustpb.Reply)
	if err := readMessage(conn, reply); err != nil {
		return nil, nil, err
	}
	return reply, conn.ConnectionState().PeerCertificates, nil
}

// readMessage reads one message with its length in front. It fails when the message is longer than maxMessage or damaged.
func readMessage(r io.Reader, m proto.Message) error {
	if err := (protodelim.UnmarshalOptions{MaxSize: maxMessage}).UnmarshalFrom(bufio.NewReader(r), m); err != nil {
		return fmt.Errorf("read a message: %w", err)
	}
	return nil
}

// writeMessage encodes m with its length in front and writes it to w in one Write. readMessage decodes it. It fails
// when the message is longer than maxMessage bytes or w fails.
func writeMessage(w io.Writer, m proto.Message) error {
	var b bytes.Buffer
	if _, err := protodelim.MarshalTo(&b, m); err != nil {
		return fmt.Errorf("encode a message: %w", err)
	}
	if b.Len() > maxMessage {
		return fmt.Errorf("message of %d bytes: want at most %d", b.Len(), maxMessage)
	}
	_, err := w.Write(b.Bytes())
	return err
}

// retryEach calls try for one address after another, again and again with growing pauses, until one call succeeds. It
// stops at a refusal of the farm, such as ErrRevoked, and returns it. It also fails when ctx ends, and when addresses
// is empty.
func retryEach(ctx context.Context, addresses []string, try func(ctx context.Context, address string) error) error {
	if len(addresses) == 0 {
		return errors.New("no address of a member is known")
	}
	for pause := firstRetryPause; ; pause = min(2*pause, lastRetryPause) {
		err := tryEach(ctx, addresses, try)
		if err == nil || isFinal(err) {
			return err
		}
		if sleep.For(ctx, pause+rand.N(pause)) != nil {
			return fmt.Errorf("%w: %w", context.Cause(ctx), err)
		}
	}
}

// tryEach calls try for one address after another until one call succeeds. It stops at a refusal of the farm, such as
// ErrRevoked, and returns it, because other nodes would answer the same. Otherwise it returns the errors of all addresses,
// joined. After ctx has ended, it calls try no more and fails. It returns nil when addresses is empty.
func tryEach(ctx context.Context, addresses []string, try func(ctx context.Context, address string) error) error {
	var errs []error
	for _, address := range addresses {
		if ctx.Err() != nil {
			return errors.Join(append(errs, context.Cause(ctx))...)
		}
		err := try(ctx, address)
		if err == nil {
			return nil
		}
		err = fmt.Errorf("ask %s: %w", address, err)
		if isFinal(err) {
			return err
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}
