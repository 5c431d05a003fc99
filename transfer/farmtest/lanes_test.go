package farmtest

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/http2"

	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// A wiretap is a man-in-the-middle that observes and optionally modifies connections between nodes.
type wiretap struct {
	// tamper, if set, modifies each chunk of data sent in either direction on an unencrypted connection. Its earlier
	// argument is the previous chunk of the same length, or nil if there is none.
	tamper func(data, earlier []byte) []byte

	dials, open, plaintextBytes, tampered atomic.Int64
}

type tappedNetwork struct {
	hostnet.Network
	tap *wiretap
}

func (n tappedNetwork) Dial(ctx context.Context, network, address string, control hostnet.Control) (net.Conn, error) {
	c, err := n.Network.Dial(ctx, network, address, control)
	if _, port, _ := net.SplitHostPort(address); err != nil || port != "5947" {
		return c, err
	}

	n.tap.dials.Add(1)
	n.tap.open.Add(1)
	return &tappedConn{Conn: c, tap: n.tap, earlier: map[int][]byte{}}, nil
}

type tappedConn struct {
	net.Conn
	tap         *wiretap
	closing     sync.Once
	isPlaintext atomic.Bool
	calls       int
	earlier     map[int][]byte // most recent chunk of each length
	unread      []byte
}

func (c *tappedConn) pass(data []byte) []byte {
	c.tap.plaintextBytes.Add(int64(len(data)))
	if c.calls++; c.tap.tamper == nil || c.calls < 10 { // leave the handshake intact
		return data
	}

	earlier := c.earlier[len(data)]
	c.earlier[len(data)] = bytes.Clone(data)
	changed := c.tap.tamper(bytes.Clone(data), earlier)
	if !bytes.Equal(changed, data) {
		c.tap.tampered.Add(1)
	}
	return changed
}

func (c *tappedConn) Write(p []byte) (int, error) {
	if bytes.HasPrefix(p, []byte(http2.ClientPreface)) {
		c.isPlaintext.Store(true)
	}
	if !c.isPlaintext.Load() {
		return c.Conn.Write(p)
	}
	_, err := c.Conn.Write(c.pass(p))
	return len(p), err
}

func (c *tappedConn) Read(p []byte) (int, error) {
	for len(c.unread) == 0 {
		n, err := c.Conn.Read(p)
		if err != nil || !c.isPlaintext.Load() {
			return n, err
		}
		c.unread = bytes.Clone(c.pass(p[:n]))
	}

	n := copy(p, c.unread)
	c.unread = c.unread[n:]
	return n, nil
}

func (c *tappedConn) Close() error {
	c.closing.Do(func() { c.tap.open.Add(-1) })
	return c.Conn.Close()
}

// startTapped starts a farm whose peer connections pass through tap. It starts one node for each element of encrypts,
// which sets that node's peer.encrypt_layers option.
func startTapped(t *testing.T, tap *wiretap, encrypts ...bool) *testfarm.Farm {
	t.Helper()
	f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: len(encrypts) - 1, Change: func(i int, c *node.Config) {
		if !encrypts[i] {
			c.Peers.EncryptLayers = false
		}
	}})

	for _, n := range f.Nodes {
		n.WrapNetwork = func(inner hostnet.Network) hostnet.Network { return tappedNetwork{inner, tap} }
		n.Restart()
	}
	f.Settle()
	return f
}

// Layers are sent unencrypted only if both hosts have disabled peer.encrypt_layers.
func TestLayersAreEncryptedUnlessBothHostsOptOut(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for _, c := range []struct {
		encrypts  []bool
		plaintext bool
	}{
		{[]bool{true, true}, false},
		{[]bool{false, true}, false},
		{[]bool{true, false}, false},
		{[]bool{false, false}, true},
		{[]bool{false, true, false}, true},
	} {
		t.Run(fmt.Sprint(c.encrypts), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				tap := &wiretap{}
				f := startTapped(t, tap, c.encrypts...)

				testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, f.Nodes[0], 4800, 32*mib), f.Nodes...)
				if got := tap.plaintextBytes.Load(); (got > 0) != c.plaintext || (c.plaintext && got < 4*mib) {
					t.Errorf("nodes sent %d unencrypted bytes; want at least 4 MiB if allowed, else 0 (allowed: %v)",
						got, c.plaintext)
				}
				if s, _ := testfarm.StatusAt(t, f.Nodes[0], ""); c.plaintext && s.Totals.Peers.UnencryptedNodes != 2 {
					t.Errorf("UnencryptedNodes = %d; want 2", s.Totals.Peers.UnencryptedNodes)
				}
			})
		})
	}
}

// Nodes open lanes (dedicated data connections) only for large blobs, and close them when they are idle (P4, P14).
func TestLaneOpensOnlyForLargeBlobs(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		tap := &wiretap{}
		f := startTapped(t, tap, true, true)
		lanesFor := func(size int) int64 {
			before := tap.dials.Load()
			testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, f.Nodes[0], uint64(size/mib), size),
				f.Nodes...)
			time.Sleep(11 * time.Second)
			return tap.dials.Load() - before
		}

		lanesFor(2 * mib) // establish the regular peer connections first
		open := tap.open.Load()
		if lanes := lanesFor(3 * mib); lanes != 0 {
			t.Errorf("pulling a small blob opened %d lanes; want 0", lanes)
		}

		if lanes := lanesFor(48 * mib); lanes == 0 || lanes > 12 {
			t.Errorf("pulling a large blob opened %d lanes; want 1 to 12", lanes)
		}
		if got := tap.open.Load(); got != open {
			t.Errorf("open connections after the pull = %d; want %d", got, open)
		}
	})
}

// An attacker who tampers with an unencrypted data connection can neither make a pull fail nor get an honest peer
// blamed for the corrupt data (P2, P3, P12).
func TestPullSurvivesTamperingWithUnencryptedTraffic(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	flip := func(isTarget func(size int) bool, at func(size int) int) func(data, _ []byte) []byte {
		return func(data, _ []byte) []byte {
			if isTarget(len(data)) {
				data[at(len(data))] ^= 1
			}
			return data
		}
	}
	isLarge := func(size int) bool { return size > 8<<10 }
	isSmall := func(size int) bool { return size < 1<<10 }

	for name, c := range map[string]struct {
		tamper         func(data, earlier []byte) []byte
		mayTryUpstream bool // the attack slows peers down so much that a node may also try the upstream
	}{
		"corrupt pieces":   {tamper: flip(isLarge, func(size int) int { return size / 2 })},
		"corrupt requests": {tamper: flip(isSmall, func(size int) int { return size - 1 })},
		"corrupt frames":   {tamper: flip(isSmall, func(size int) int { return size / 3 })},
		"injected data":    {tamper: func(data, _ []byte) []byte { return append(data, "injected"...) }},
		"dropped data":     {tamper: func(_, _ []byte) []byte { return nil }, mayTryUpstream: true},
		"forged busy status": {tamper: func(data, _ []byte) []byte {
			// Match the encoded status field, followed by the protobuf tag of the load field.
			if i := bytes.Index(data[:min(len(data), 64)], []byte{8, 1, 16}); i >= 0 {
				data[i+1] = 2
			}
			return data
		}},
		"replayed data": {tamper: func(data, earlier []byte) []byte {
			if earlier != nil && isLarge(len(data)) {
				return earlier
			}
			return data
		}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size = 40 * mib
				tap := &wiretap{tamper: c.tamper}
				f := startTapped(t, tap, false, false, false)
				d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 4810, size)

				testfarm.WantWithin(t, "the pull", testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...)(),
					time.Minute)
				isReadAgain := testfarm.UpstreamBytes(f, d) > size+mib
				if tap.tampered.Load() == 0 || (isReadAgain && !c.mayTryUpstream) {
					t.Errorf("attacker modified %d chunks, upstream sent %d bytes; want tampering and only 1 download",
						tap.tampered.Load(), testfarm.UpstreamBytes(f, d))
				}

				if s, _ := testfarm.StatusAt(t, f.Nodes[0], ""); s.Totals.Peers.Mismatches > 0 || s.Degraded {
					t.Errorf("farm status = %q, peer statistics = %+v; want a healthy farm with no checksum mismatches",
						s.Summary, s.Totals.Peers)
				}
			})
		})
	}
}

// After a corrupt piece arrives on an unencrypted connection, the node uses TLS with that peer for one minute (P2).
func TestPeerTrafficSwitchesToTLSAfterCorruptPiece(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		var hasFlipped atomic.Bool
		tap := &wiretap{tamper: func(data, _ []byte) []byte {
			if len(data) > 8<<10 && hasFlipped.CompareAndSwap(false, true) {
				data[len(data)/2] ^= 1
			}
			return data
		}}
		f := startTapped(t, tap, false, false)

		plaintextBytesForPull := func(seed uint64) int64 {
			d := testfarm.PutOwnedBy(t, f, f.Nodes[0], seed, 24*mib)
			testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[0])
			before := tap.plaintextBytes.Load()
			testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1])
			return tap.plaintextBytes.Load() - before
		}

		if plaintextBytesForPull(71_000); !hasFlipped.Load() {
			t.Fatal("first pull sent no unencrypted pieces; want at least one")
		}
		if got := plaintextBytesForPull(72_000); got >= mib {
			t.Errorf("nodes sent %d unencrypted bytes after a corrupt piece; want less than 1 MiB", got)
		}

		time.Sleep(time.Minute)
		if got := plaintextBytesForPull(73_000); got < mib {
			t.Errorf("nodes sent %d unencrypted bytes one minute after a corrupt piece; want at least 1 MiB", got)
		}
	})
}

// On high-latency links, nodes keep more than four piece requests in flight.
func TestRequestWindowGrowsWithLatency(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const delay = 50 * time.Millisecond
		pieces := testsize.Pick(64, 256)
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 4})
		d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 4820, pieces*mib)
		testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[0])
		for _, n := range f.Nodes {
			n.Host.SetNetworkLink(simnet.NetworkLink{Up: 1 << 40, Down: 1 << 40, Delay: delay / 2})
		}

		took := testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Agents()...)()
		t.Log("the pull took", took)
		withFourInFlight := time.Duration(pieces/4) * 2 * delay
		testfarm.WantWithin(t, "the pull", took, withFourInFlight*3/4)
	})
}
