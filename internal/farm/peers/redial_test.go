package peers

import (
	"context"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/farm/member"
)

func TestFailedHandshakesAreRepeatedRarelyAndAProbeEndsThePause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := authority(t)
		l := bufconn.Listen(64 << 10)
		openTLS(t, a, l, io.Discard, nil)
		var dials atomic.Int64
		var recovered atomic.Bool
		client := dialer(t, func(ctx context.Context, _ string) (net.Conn, error) {
			dials.Add(1)
			conn, err := l.DialContext(ctx)
			if err == nil && !recovered.Load() {
				_ = conn.Close() // as a peer without a free slot for the handshake
			}
			return conn, err
		})
		client.dialer = memberDialer(t, a, "client")
		defer client.Close()
		server := member.Member{ID: "server", PeerAddr: "server"}

		client.Reachable(t.Context(), server)
		time.Sleep(time.Minute)
		if n := dials.Load(); n > 30 {
			t.Errorf("%d handshakes in a minute; want at most 30", n)
		}
		recovered.Store(true)
		if !client.Reachable(t.Context(), server) {
			t.Error("the peer has recovered, and fails a probe")
		}
	})
}
