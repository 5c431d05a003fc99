package testfarm_test

import (
	"bytes"
	"io"
	"net"
	"net/http"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
)

// A tap passes connections on to a node's peer port, and records what other nodes send there.
type tap struct {
	listener net.Listener // at the address that other nodes know
	target   string       // the address at which the node itself listens

	mu       sync.Mutex
	recorded bytes.Buffer
}

// newTap opens a tap. It ends with the test.
func newTap(t *testing.T) *tap {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	_, port, _ := net.SplitHostPort(l.Addr().String())
	p := &tap{listener: l, target: net.JoinHostPort("127.0.0.2", port)}
	t.Cleanup(func() { _ = l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go p.pass(c)
		}
	}()
	return p
}

// pass copies one connection in both directions until either side closes it.
func (p *tap) pass(from net.Conn) {
	defer func() { _ = from.Close() }()
	to, err := net.Dial("tcp", p.target)
	if err != nil {
		return
	}
	defer func() { _ = to.Close() }()
	go func() {
		_, _ = io.Copy(from, to)
		_ = from.Close()
	}()
	_, _ = io.Copy(io.MultiWriter(to, p), from)
}

// Write implements io.Writer.
func (p *tap) Write(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.recorded.Write(b)
}

// heard reports whether other nodes have sent text.
func (p *tap) heard(text string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return bytes.Contains(p.recorded.Bytes(), []byte(text))
}

// A client's login stays on its node, whatever the owners of the image's blobs record. The farm has no TLS here, so that the test
// can read along.
func TestNoOtherNodeGetsTheLoginOfAClient(t *testing.T) {
	t.Parallel()
	for name, basic := range map[string]bool{"with a token service": false, "without one": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const nodes = 3
			var taps []*tap
			for range nodes {
				taps = append(taps, newTap(t))
			}
			f := privateFarmAt(t, hub.Config{Basic: basic}, nodes, false, func(i int, c *node.Config) {
				c.PeerListen, c.PeerAdvertise = taps[i].target, taps[i].listener.Addr().String()
			})
			i := image(t, f, 4300, secretRepo, "latest", 3<<20, 2<<20, 300<<10, 3000, 4<<20, 500<<10)
			for _, n := range f.Nodes {
				for _, c := range allWays(nameForms["as dockerd"], secretRepo, i) {
					header := append([]string{"Authorization", "Basic YWxpY2U6YS1wYXNz"}, c.header...)
					if r := n.Ask(t.Context(), c.method, c.path, header...); r.Status != c.want || r.Err != nil {
						t.Errorf("%s %s as alice = %d %.200s %v; want %d", c.method, c.path, r.Status, r.Body, r.Err, c.want)
					}
				}
				for _, b := range i.Blobs() {
					r := n.Ask(t.Context(), http.MethodGet, secretRepo+"/blobs/"+b.Digest.String(), "Authorization", "Basic YWxpY2U6YS1wYXNz")
					if r.Status != http.StatusOK || r.Size != b.Size || r.Err != nil {
						t.Errorf("blob of %d bytes as alice = %d with %d bytes, %v", b.Size, r.Status, r.Size, r.Err)
					}
				}
			}
			for at, p := range taps {
				if !p.heard("sha256:") {
					t.Errorf("node %d was asked nothing; the test must record what it gets", at)
				}
				for _, login := range []string{"a-pass", "YWxpY2U6YS1wYXNz"} {
					if p.heard(login) {
						t.Errorf("node %d was sent %q", at, login)
					}
				}
			}
			for _, b := range i.Blobs() {
				if got := crossed(f, b.Digest); got > b.Size+1<<20 {
					t.Errorf("%d bytes of a blob of %d crossed; want it once", got, b.Size)
				}
			}
		})
	}
}
