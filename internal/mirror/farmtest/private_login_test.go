package farmtest

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// A tap passes connections on to a node's peer port, and records what other nodes send there. It has the keys of all
// nodes, so that it can read along: to each end it is the other one.
type tap struct {
	own     *attacker.Attacker
	callers map[string]*attacker.Attacker // by node id

	mu       sync.Mutex
	recorded bytes.Buffer
}

// The port at which other nodes reach a tap, and the address at which the node behind it listens.
const tapPort, behindTap = "5948", "127.0.0.1:5947"

// newTap puts a tap in front of a node. It ends with the test.
func newTap(t *testing.T, f *testfarm.Farm, n *testfarm.Node) *tap {
	t.Helper()
	p, l := &tap{own: n.Steal(), callers: map[string]*attacker.Attacker{}}, f.Listen(n.Host, ":"+tapPort)
	for _, caller := range f.Nodes {
		a := caller.Steal()
		a.Network = n.Host
		p.callers[a.ID()] = a
	}
	n.Config.PeerListen, n.Config.PeerAdvertise = behindTap, l.Addr().String()
	n.Restart()
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go p.pass(t.Context(), c)
		}
	}()
	return p
}

// pass copies one connection in both directions until either side closes it.
func (p *tap) pass(ctx context.Context, raw net.Conn) {
	cfg := p.own.TLS(attacker.ProtocolGRPC)
	cfg.NextProtos = append(cfg.NextProtos, attacker.ProtocolRaft)
	cfg.ClientAuth = tls.RequireAnyClientCert
	from := tls.Server(raw, cfg)
	defer func() { _ = from.Close() }()
	if from.HandshakeContext(ctx) != nil {
		return
	}
	state := from.ConnectionState()
	caller := p.callers[state.PeerCertificates[0].Subject.CommonName]
	to, err := caller.DialTLS(ctx, behindTap, state.NegotiatedProtocol)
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

// A client's login stays on its node, whatever the owners of the image's blobs record.
func TestNoOtherNodeGetsTheLoginOfAClient(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, basic := range map[string]bool{"with a token service": false, "without one": true} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.PrivateFarmAt(t, hub.Config{Basic: basic}, 3, false, nil)
				var taps []*tap
				for _, n := range f.Nodes {
					taps = append(taps, newTap(t, f, n))
				}
				time.Sleep(time.Minute) // until all nodes know the new addresses
				i := testfarm.PutImage(t, f, 4300, testfarm.SecretRepo, "latest", 3<<20, 2<<20, 300<<10, 3000, 4<<20,
					500<<10)
				for _, n := range f.Nodes {
					for _, c := range allWays(nameForms["as dockerd"], testfarm.SecretRepo, i) {
						header := append([]string{"Authorization", "Basic YWxpY2U6YS1wYXNz"}, c.header...)
						if r := n.Request(t.Context(), c.method, c.path, header...); r.Status != c.want ||
							r.Err != nil {
							t.Errorf("%s %s as alice = %d %.200s %v; want %d",
								c.method, c.path, r.Status, r.Body, r.Err, c.want)
						}
					}
					for _, b := range i.Blobs() {
						r := n.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/blobs/"+b.Digest.String(),
							"Authorization",
							"Basic YWxpY2U6YS1wYXNz")
						if r.Status != http.StatusOK || r.Size != b.Size || r.Err != nil {
							t.Errorf("blob of %d bytes as alice = %d with %d bytes, %v",
								b.Size, r.Status, r.Size, r.Err)
						}
					}
				}
				if !slices.ContainsFunc(taps, func(p *tap) bool { return p.heard("sha256:") }) {
					t.Error("no node was asked anything; the test must record what the nodes get")
				}
				for at, p := range taps {
					for _, login := range []string{"a-pass", "YWxpY2U6YS1wYXNz"} {
						if p.heard(login) {
							t.Errorf("node %d was sent %q", at, login)
						}
					}
				}
				for _, b := range i.Blobs() {
					if got := testfarm.UpstreamBytes(f, b.Digest); got > b.Size+1<<20 {
						t.Errorf("%d bytes of a blob of %d crossed; want it once", got, b.Size)
					}
				}
			})
		})
	}
}

// A client sends its password for the farm to the farm's own name. The upstream must not see it, even if it would
// accept it (P6).
func TestALoginForTheFarmReachesNoUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 1, false, nil)
		testfarm.PutImage(t, f, 1, testfarm.SecretRepo, "latest", 3000)
		get := func(host string) int {
			return testfarm.StatusOf(t, f.Nodes[0], http.MethodGet,
				testfarm.SecretRepo+"/manifests/latest?ns=docker.io",
				"Host", host, "Authorization", testfarm.BasicAuth("alice:a-pass"))
		}
		status := get("farm.internal")
		if _, isSeen := f.Hub.Stats().ByUser["alice"]; isSeen || status != http.StatusForbidden {
			t.Errorf("GET at the farm's name = %d, and the upstream has seen the user: %t; want 403, and not",
				status, isSeen)
		}
		if status := get("localhost"); status != http.StatusOK {
			t.Errorf("GET at localhost = %d; want 200", status)
		}
	})
}

func TestARateLimitDoesNotExtendThePermissionOfAToken(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		fault hub.Fault
		want  int
	}{
		"429":                    {hub.Fault{Do: hub.Status, Status: 429}, 429},
		"429 with a short pause": {hub.Fault{Do: hub.Status, Status: 429, Wait: 2 * time.Second}, 429},
		"429 with a long pause":  {hub.Fault{Do: hub.Status, Status: 429, Wait: time.Minute}, 429},
		"503":                    {hub.Fault{Do: hub.Status, Status: 503}, 200},
	} {
		t.Run(name, func(t *testing.T) {
			inMirrorFarm(t, func(m mirrorFarm) {
				token := testfarm.BearerOf(m.T, m.Farm, "alice", testfarm.SecretRepo)
				wantWithToken := func(want int, object string) {
					r := m.Agent.Request(m.T.Context(), http.MethodGet, testfarm.SecretRepo+"/"+object, token...)
					if r.Status != want {
						m.T.Errorf("GET %s with the token = %d; want %d", object, r.Status, want)
					}
				}
				wantWithToken(http.StatusOK, m.Push("1", "first"))
				later := m.Push("2", "later")
				m.Want(http.StatusOK, "alice", later, m.Agent)
				time.Sleep(6 * time.Minute) // longer than auth_ttl
				m.Hub.MustFault(c.fault)
				wantWithToken(c.want, later)
				m.Want(http.StatusOK, "alice", later, m.Agent) // with her password
			})
		})
	}
}
