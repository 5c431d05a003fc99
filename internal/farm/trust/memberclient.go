package trust

import (
	"context"
	"crypto/ecdsa"
	"crypto/x509"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/farm/latency"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Timeouts of calls to one member.
const (
	callTimeout     = 2 * time.Second
	certifyTimeout  = catalogTimeout + time.Second // a voter may wait for the catalog, and then renews without it
	putStateTimeout = 10 * time.Second             // for all members together
)

// putStatesAtOnce is how many members get a new State at the same time.
const putStatesAtOnce = 64

// A memberClient calls the trust service of other members.
type memberClient struct {
	self    string // this node's id
	deps    Dependencies
	latency latency.Meter // extends the timeouts while this host is busy
}

// others returns the members in list that can be called, without this node, in random order.
func (c *memberClient) others(list []member.Member) []member.Member {
	others := slices.DeleteFunc(slices.Clone(list), func(m member.Member) bool { return m.ID == c.self || m.PeerAddr == "" })
	rand.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })
	return others
}

// call runs do with a client for one member and a context that ends after timeout. It fails when do fails. The calls of do
// fail when another node answers at the member's address.
func (c *memberClient) call(ctx context.Context, m member.Member, timeout time.Duration, do func(context.Context, trustpb.TrustClient) error) error {
	ctx, cancel := c.latency.WithTimeout(ctx, timeout)
	defer cancel()
	conn, err := c.deps.Conn(m.PeerAddr)
	if err != nil {
		return err
	}
	return do(ctx, trustpb.NewTrustClient(peerid.Bind(conn, m.ID)))
}

// certify forwards a request to one voter after another until one decides about it, and returns that voter's reply. It
// accepts only decisions that are signed by the farm that a describes. The reply is never nil. The error is the farm's
// refusal, such as ErrBadToken; errCannotSign when there is no other voter; errBusy when ctx ends; and otherwise the
// last voter's error.
func (c *memberClient) certify(ctx context.Context, req *trustpb.Request, a anchor) (*trustpb.Reply, error) {
	err := errCannotSign
	for _, voter := range c.others(c.deps.Membership.Voters()) {
		var reply *trustpb.Reply
		err = c.call(ctx, voter, certifyTimeout, func(ctx context.Context, client trustpb.TrustClient) (err error) {
			reply, err = client.Certify(ctx, req)
			return err
		})
		if err == nil {
			err = refusalIn(reply, a)
		}
		if err == nil || isFinal(err) {
			return reply, err
		}
		if ctx.Err() != nil {
			err = errors.Join(errBusy, ctx.Err())
			break
		}
	}
	return &trustpb.Reply{Status: statusOf(err)}, err
}

// getState asks the member m for the farm's State. The member reads the catalog first if its own State has an epoch below
// atLeast, or if atLeast is 0. It fails when the member or the catalog does not answer, and when the member is not trusted or,
// in mode Auto, lacks the CA. It does not verify the State.
func (c *memberClient) getState(ctx context.Context, m member.Member, atLeast uint64) (state *trustpb.Signed, err error) {
	err = c.call(ctx, m, callTimeout, func(ctx context.Context, client trustpb.TrustClient) error {
		reply, err := client.GetState(ctx, &trustpb.GetStateRequest{AtLeast: atLeast})
		state = reply.GetState()
		return err
	})
	return state, err
}

// getSealKey asks the member m for the key that decrypts the farm's CA. certificate is this node's own one, and own its
// private key. It fails when the member does not answer, does not have the key, or does not consider this node a trusted
// voter with a certificate of the present CA.
func (c *memberClient) getSealKey(ctx context.Context, m member.Member, certificate *x509.Certificate, own *ecdsa.PrivateKey) (key pki.SealKey, err error) {
	err = c.call(ctx, m, callTimeout, func(ctx context.Context, client trustpb.TrustClient) error {
		reply, err := client.GetSealKey(ctx, &trustpb.GetSealKeyRequest{Certificate: certificate.Raw})
		if err != nil {
			return err
		}
		raw, err := pki.OpenFor(own, sealKeyPurpose, reply.GetKey())
		if err != nil {
			return err
		}
		if len(raw) != len(key) {
			return errors.New("the seal key has another size")
		}
		copy(key[:], raw)
		return nil
	})
	return key, err
}

// putState sends the farm's State to all other members, except those for which skip returns true. It blocks until the
// State is in effect on all of them, or putStateTimeout is over. It returns the IDs of the members that have accepted the
// State, and the number of the others.
func (c *memberClient) putState(ctx context.Context, state *trustpb.Signed, skip func(member.Member) bool) (reached []string, missed int) {
	ctx, cancel := context.WithTimeout(ctx, putStateTimeout)
	defer cancel()
	var mu sync.Mutex
	var g errgroup.Group
	g.SetLimit(putStatesAtOnce)
	for _, m := range c.others(c.deps.Membership.Members()) {
		if skip(m) {
			continue
		}
		g.Go(func() error {
			err := c.call(ctx, m, callTimeout, func(ctx context.Context, client trustpb.TrustClient) error {
				_, err := client.PutState(ctx, &trustpb.PutStateRequest{State: state})
				return err
			})
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				missed++
			} else {
				reached = append(reached, m.ID)
			}
			return nil
		})
	}
	_ = g.Wait()
	return reached, missed
}
