package replicas

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/sleep"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

// errStalled means that a peer neither sent nor accepted a byte within Config.StallTimeout.
var errStalled = errors.New("the transfer has stalled")

// A sending is one blob on its way to one node. One goroutine uses it.
type sending struct {
	client       *peerClient
	to           member.Member
	head         *copiespb.StoreRequest_Head
	messageBytes int
	pace         *rate.Limiter // nil: no limit

	stream grpc.ClientStreamingClient[copiespb.StoreRequest, copiespb.StoreReply]
	stall  *time.Timer // cancels the stream when nothing moves
	sent   int64       // bytes
}

// run sends the blob to s.to and returns the receiver's status, which may come before all bytes were sent. It fails
// with errStalled when the receiver stops reading or answering, with the error of source when the blob cannot be read,
// with the error of the connection or stream, and with the cause of ctx.
func (s *sending) run(ctx context.Context, source source) (copiespb.StoreReply_Status, error) {
	client, err := s.client.client(s.to)
	if err != nil {
		return 0, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s.stall = time.AfterFunc(s.client.cfg.StallTimeout, func() { cancel(errStalled) })
	defer s.stall.Stop()
	if s.stream, err = client.Store(ctx); err != nil {
		return 0, causeOr(ctx, err)
	}
	if err := s.sendAll(ctx, source); err != nil && err != io.EOF { // io.EOF: the receiver has answered already
		cancel(err)
		return 0, causeOr(ctx, err)
	}
	s.stall.Stop()
	stop := s.client.checkAlive(ctx, client, cancel)
	defer stop()
	reply := &copiespb.StoreReply{}
	if err := s.stream.RecvMsg(reply); err != nil {
		return 0, causeOr(ctx, err)
	}
	return reply.GetStatus(), nil
}

// causeOr returns the reason for which ctx was cancelled, or err when it was not.
func causeOr(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}

// sendAll sends the head, the bytes from source, and the end message with the digest. It returns io.EOF when the
// receiver has closed the stream before that; its reply then says why. Other errors come from source, from the stream,
// or from ctx.
func (s *sending) sendAll(ctx context.Context, source source) error {
	if err := s.stream.SendMsg(&copiespb.StoreRequest{Head: s.head}); err != nil {
		return err
	}
	for {
		buf := s.client.buffers.Get(s.messageBytes)
		n, err := source.Read(ctx, *buf)
		if err != nil {
			s.client.buffers.Put(buf)
			if err == io.EOF {
				break
			}
			return err
		}
		if err := s.sendBytes(ctx, buf, n); err != nil {
			return err
		}
	}
	end := &copiespb.StoreRequest_End{Digest: source.Digest().String(), Size: s.sent}
	if err := s.stream.SendMsg(&copiespb.StoreRequest{End: end}); err != nil {
		return err
	}
	return s.stream.CloseSend()
}

// sendBytes sends the first n bytes of buf, after waiting for the rate limit of a repair. buf returns to the pool by
// itself, also after an error. With n = 0 it sends an empty message, which shows the receiver that this node is still
// alive. It fails when ctx ends during the wait, or when the stream is closed.
func (s *sending) sendBytes(ctx context.Context, buf *[]byte, n int) error {
	if n > 0 && s.pace != nil {
		s.stall.Stop() // waiting for the rate limit is no stall
		if err := s.pace.WaitN(ctx, n); err != nil {
			s.client.buffers.Put(buf)
			return err
		}
	}
	s.stall.Reset(s.client.cfg.StallTimeout)
	if n == 0 {
		s.client.buffers.Put(buf)
		return s.stream.SendMsg(&copiespb.StoreRequest{})
	}
	s.sent += int64(n)
	*buf = (*buf)[:n]
	return s.stream.SendMsg(&bulk.Message{
		Head: &copiespb.StoreRequest{}, Data: mem.BufferSlice{mem.NewBuffer(buf, s.client.buffers)},
	})
}

// checkAlive starts a goroutine that watches a receiver while it writes a blob to disk and sends nothing. It calls
// cancel with errStalled when the receiver stops answering pings, or needs longer than Config.CommitTimeout. The caller
// must call stop, which ends the goroutine and waits for it.
func (c *peerClient) checkAlive(ctx context.Context, client copiespb.CopiesClient, cancel context.CancelCauseFunc) (stop func()) {
	ctx, end := context.WithTimeoutCause(ctx, c.cfg.CommitTimeout, errStalled)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			if err := sleep.For(ctx, c.cfg.StallTimeout/2); err != nil {
				if errors.Is(err, errStalled) {
					cancel(errStalled)
				}
				return
			}
			if err := c.ping(ctx, client); err != nil && ctx.Err() == nil {
				cancel(fmt.Errorf("%w: %w", errStalled, err))
				return
			}
		}
	}()
	return func() {
		end()
		<-done
	}
}

// ping returns an error when a node does not answer within Config.StallTimeout.
func (c *peerClient) ping(ctx context.Context, client copiespb.CopiesClient) error {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.StallTimeout)
	defer cancel()
	_, err := client.Offer(ctx, &copiespb.OfferRequest{})
	return err
}
