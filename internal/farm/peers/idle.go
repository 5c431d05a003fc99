package peers

import (
	"container/list"
	"context"
	"io"
	"sync"

	"google.golang.org/grpc/peer"
)

// maxIdleConns limits the number of idle incoming connections, each of which uses about 40 KiB. They accumulate because
// every host that pulls a blob connects to the blob's owner.
const maxIdleConns = 2048

// idleConns limits the number of idle incoming connections by closing the least recently used one. gRPC cannot close a
// single connection gracefully, so a call that arrives at that moment fails as if this node had restarted.
type idleConns struct {
	limit int

	mu    sync.Mutex
	conns list.List // of *connUse, least recently used first
}

// A connUse counts the calls on one connection. idleConns.mu guards it.
type connUse struct {
	conn    io.Closer
	calls   int
	element *list.Element // nil while there are calls
}

// watch starts tracking conn. The caller must cancel the given context when conn closes.
func (l *idleConns) watch(open context.Context, conn io.Closer) *connUse {
	u := &connUse{conn: conn}
	l.add(u, 0)
	context.AfterFunc(open, func() { l.add(u, 1) }) // keep closed connections off the idle list
	return u
}

// beginCall marks the connection of an incoming call as in use until end is called.
func (l *idleConns) beginCall(ctx context.Context) (end func()) {
	caller, _ := peer.FromContext(ctx)
	u := caller.AuthInfo.(connInfo).use
	l.add(u, 1)
	return func() { l.add(u, -1) }
}

func (l *idleConns) add(u *connUse, calls int) {
	if surplus := l.update(u, calls); surplus != nil {
		_ = surplus.Close()
	}
}

// update adjusts u's call count by the given amount. If the limit on idle connections is then exceeded, it returns the
// oldest idle connection for the caller to close.
func (l *idleConns) update(u *connUse, calls int) io.Closer {
	l.mu.Lock()
	defer l.mu.Unlock()

	if u.element != nil {
		l.conns.Remove(u.element)
		u.element = nil
	}
	u.calls += calls
	if u.calls == 0 {
		u.element = l.conns.PushBack(u)
	}

	if l.conns.Len() <= l.limit {
		return nil
	}

	oldest := l.conns.Remove(l.conns.Front()).(*connUse)
	oldest.element = nil
	return oldest.conn
}
