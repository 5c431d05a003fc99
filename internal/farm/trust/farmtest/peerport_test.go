package farmtest

import (
	"io"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/testfarm"
)

const mib = 1 << 20

func TestPeerPortRejectsAndCountsPlainHTTP(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		n := f.Nodes[0]

		for range 3 {
			c, err := f.Outside.DialContext(t.Context(), "tcp", n.MustStatus().Addresses.Peer)
			if err != nil {
				t.Fatal(err)
			}
			_ = c.SetDeadline(time.Now().Add(3 * time.Minute))
			_, _ = io.WriteString(c, "GET / HTTP/1.1\r\n\r\n")
			if _, err := io.Copy(io.Discard, c); testfarm.IsTimeout(err) {
				t.Error("connection is still open after 3 minutes; want it closed by the node")
			}
			_ = c.Close()
		}

		f.Eventually("the node to count 3 rejected connections", func() bool {
			return n.Metric("p2pd_transfer_refused_connections_total") >= 3
		})
		if got := n.Metric("p2pd_transfer_refused_connections_total"); got != 3 {
			t.Errorf("rejected connections = %v; want 3", got)
		}

		const size = 3 * mib
		d := testfarm.PutBlob(t, f, 810, size, "library/strangers")
		testfarm.PullAt(t, "library/strangers", d, f.Nodes...)
		if got := testfarm.UpstreamBytes(f, d); got != size {
			t.Errorf("upstream sent %d bytes; want %d", got, size)
		}
	})
}
