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

// A wiretap is somebody on the path of the connections that nodes open.
type wiretap struct {
	// tamper may change bytes of a clear lane, in either direction. earlier are the bytes of the previous call with as
	// many. It may be nil.
	tamper func(data, earlier []byte) []byte

	dials, open, clearBytes, tampered atomic.Int64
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
	tap     *wiretap
	closing sync.Once
	isClear atomic.Bool
	calls   int
	earlier map[int][]byte // by length
	unread  []byte
}

func (c *tappedConn) pass(data []byte) []byte {
	c.tap.clearBytes.Add(int64(len(data)))
	if c.calls++; c.tap.tamper == nil || c.calls < 10 { // lets the lane open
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
		c.isClear.Store(true)
	}
	if !c.isClear.Load() {
		return c.Conn.Write(p)
	}
	_, err := c.Conn.Write(c.pass(p))
	return len(p), err
}

func (c *tappedConn) Read(p []byte) (int, error) {
	for len(c.unread) == 0 {
		n, err := c.Conn.Read(p)
		if err != nil || !c.isClear.Load() {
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

// startTapped starts a server and agents behind a wiretap, one node for each value of peer.encrypt_layers.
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

func TestLayersAreClearOnlyBetweenHostsThatBothAllowIt(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for _, c := range []struct {
		encrypts []bool
		isClear  bool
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
				if got := tap.clearBytes.Load(); (got > 0) != c.isClear || (c.isClear && got < 4*mib) {
					t.Errorf("%d bytes were not encrypted; want pieces unencrypted: %v", got, c.isClear)
				}
				if s, _ := testfarm.StatusAt(t, f.Nodes[0], ""); c.isClear && s.Totals.Peers.UnencryptedNodes != 2 {
					t.Errorf("status counts %d hosts that do not encrypt; want 2", s.Totals.Peers.UnencryptedNodes)
				}
			})
		})
	}
}

// P4, P14.
func TestOnlyLargeBlobsOpenLanesAndIdleOnesClose(t *testing.T) {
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
		lanesFor(2 * mib) // opens the ordinary connections
		open := tap.open.Load()
		if lanes := lanesFor(3 * mib); lanes != 0 {
			t.Errorf("a small blob has opened %d lanes; want none", lanes)
		}
		if lanes := lanesFor(48 * mib); lanes == 0 || lanes > 12 {
			t.Errorf("a large blob has opened %d lanes; want a few", lanes)
		}
		if got := tap.open.Load(); got != open {
			t.Errorf("%d connections are open after the pull; want the %d ordinary ones", got, open)
		}
	})
}

// P2, P3, P12.
func TestSomebodyOnThePathOfAClearLaneSpoilsNoPullAndGetsNobodyBlamed(t *testing.T) {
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
	isLarge, isSmall := func(size int) bool { return size > 8<<10 }, func(size int) bool { return size < 1<<10 }
	for name, tamper := range map[string]func(data, earlier []byte) []byte{
		"flips pieces":   flip(isLarge, func(size int) int { return size / 2 }),
		"flips requests": flip(isSmall, func(size int) int { return size - 1 }),
		"flips frames":   flip(isSmall, func(size int) int { return size / 3 }),
		"injects":        func(data, _ []byte) []byte { return append(data, "injected"...) },
		"stalls":         func(_, _ []byte) []byte { return nil },
		"says that it is busy": func(data, _ []byte) []byte {
			if i := bytes.Index(data[:min(len(data), 64)], []byte{8, 1, 16}); i >= 0 { // the status, and the load's tag
				data[i+1] = 2
			}
			return data
		},
		"replays": func(data, earlier []byte) []byte {
			if earlier != nil && isLarge(len(data)) {
				return earlier
			}
			return data
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				const size = 40 * mib
				tap := &wiretap{tamper: tamper}
				f := startTapped(t, tap, false, false, false)
				d := testfarm.PutOwnedBy(t, f, f.Nodes[0], 4810, size)
				testfarm.WantWithin(t, "the pull", testfarm.StartPulls(t, testfarm.BlobPull(t, d), f.Nodes...)(),
					time.Minute)
				mayTryUpstream := name == "stalls" // as beside any slow swarm
				isReadAgain := testfarm.UpstreamBytes(f, d) > size+mib
				if tap.tampered.Load() == 0 || (isReadAgain && !mayTryUpstream) {
					t.Errorf("%d changes, and %d bytes from the upstream; want some, and the blob once",
						tap.tampered.Load(), testfarm.UpstreamBytes(f, d))
				}
				if s, _ := testfarm.StatusAt(t, f.Nodes[0], ""); s.Totals.Peers.Mismatches > 0 || s.Degraded {
					t.Errorf("status = %q with %+v; want nobody blamed", s.Summary, s.Totals.Peers)
				}
			})
		})
	}
}

// P2.
func TestAWrongPieceOnAClearLaneKeepsThePeerOnTLSForAMinute(t *testing.T) {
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
		clearBytesOfPull := func(seed uint64) int64 {
			d := testfarm.PutOwnedBy(t, f, f.Nodes[0], seed, 24*mib)
			testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[0])
			before := tap.clearBytes.Load()
			testfarm.PullAt(t, testfarm.AppRepo, d, f.Nodes[1])
			return tap.clearBytes.Load() - before
		}
		if clearBytesOfPull(71_000); !hasFlipped.Load() {
			t.Fatal("no piece has travelled unencrypted")
		}
		if got := clearBytesOfPull(72_000); got >= mib {
			t.Errorf("%d bytes unencrypted after a wrong piece; want no piece", got)
		}
		time.Sleep(time.Minute)
		if got := clearBytesOfPull(73_000); got < mib {
			t.Errorf("%d bytes unencrypted a minute later; want pieces again", got)
		}
	})
}

func TestMorePiecesAreInFlightOnLinksWithDelay(t *testing.T) {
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
