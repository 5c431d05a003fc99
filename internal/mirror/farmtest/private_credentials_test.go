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

// A tap is a man-in-the-middle proxy that records what other nodes send to a node's peer port. It has every node's
// keys, so it can impersonate both ends of a connection and decrypt the traffic.
type tap struct {
	own     *attacker.Attacker
	callers map[string]*attacker.Attacker // keyed by node ID

	mu       sync.Mutex
	recorded bytes.Buffer
}

// A tap listens on tapPort and forwards connections to its node at behindTap.
const tapPort, behindTap = "5948", "127.0.0.1:5947"

// newTap puts a tap in front of n for the rest of the test.
func newTap(t *testing.T, f *testfarm.Farm, n *testfarm.Node) *tap {
	t.Helper()
	p := &tap{own: n.Steal(), callers: map[string]*attacker.Attacker{}}
	l := f.Listen(n.Host, ":"+tapPort)
	for _, caller := range f.Nodes {
		a := caller.Steal()
		a.Network = n.Host
		p.callers[a.ID()] = a
	}

	n.Config.PeerListen = behindTap
	n.Config.PeerAdvertise = l.Addr().String()
	n.Restart()

	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go p.forward(t.Context(), c)
		}
	}()
	return p
}

// forward copies one connection in both directions until either side closes it.
func (p *tap) forward(ctx context.Context, raw net.Conn) {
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

// contains reports whether the recorded traffic contains text.
func (p *tap) contains(text string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return bytes.Contains(p.recorded.Bytes(), []byte(text))
}

// A node must never send a client's password to other nodes, even if they download the image's blobs.
func TestClientPasswordNotSentToPeers(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, basic := range map[string]bool{"token authentication": false, "basic authentication": true} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.PrivateFarmAt(t, hub.Config{Basic: basic}, 3, false, nil)
				var taps []*tap
				for _, n := range f.Nodes {
					taps = append(taps, newTap(t, f, n))
				}
				time.Sleep(time.Minute) // wait for all nodes to learn the new addresses

				i := testfarm.PutImage(t, f, 4300, testfarm.SecretRepo, "latest", 3<<20, 2<<20, 300<<10, 3000, 4<<20,
					500<<10)
				for _, n := range f.Nodes {
					for _, c := range imageRequests(nameForms["as dockerd"], testfarm.SecretRepo, i) {
						header := append([]string{"Authorization", "Basic YWxpY2U6YS1wYXNz"}, c.header...)
						r := n.Request(t.Context(), c.method, c.path, header...)
						if r.Status != c.want || r.Err != nil {
							t.Errorf("%s %s as alice returned status %d, body %.200s, error %v; want status %d",
								c.method, c.path, r.Status, r.Body, r.Err, c.want)
						}
					}

					for _, b := range i.Blobs() {
						r := n.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/blobs/"+b.Digest.String(),
							"Authorization",
							"Basic YWxpY2U6YS1wYXNz")
						if r.Status != http.StatusOK || r.Size != b.Size || r.Err != nil {
							t.Errorf("GET of a %d-byte blob as alice = %d with %d bytes, %v; want 200 and all bytes",
								b.Size, r.Status, r.Size, r.Err)
						}
					}
				}

				if !slices.ContainsFunc(taps, func(p *tap) bool { return p.contains("sha256:") }) {
					t.Error("recorded peer traffic contains no digests; want at least one")
				}
				for at, p := range taps {
					for _, secret := range []string{"a-pass", "YWxpY2U6YS1wYXNz"} {
						if p.contains(secret) {
							t.Errorf("node %d received %q; want no client credentials in peer traffic", at, secret)
						}
					}
				}

				for _, b := range i.Blobs() {
					limit := b.Size + min(b.Size/2, mib)
					if got := testfarm.UpstreamBytes(f, b.Digest); got > limit {
						t.Errorf("upstream sent %d bytes of a %d-byte blob; want at most %d", got, b.Size, limit)
					}
				}
			})
		})
	}
}

// A password that a client sends to the farm's own host name must not be forwarded to the upstream, even if the
// upstream would accept it (P6).
func TestClientPasswordForFarmNotSentUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.PrivateFarm(t, 1, false, nil)
		testfarm.PutImage(t, f, 1, testfarm.SecretRepo, "latest", 3000)
		get := func(host string) int {
			return testfarm.StatusOf(t, f.Nodes[0], http.MethodGet,
				testfarm.SecretRepo+"/manifests/latest?ns=docker.io",
				"Host", host, "Authorization", testfarm.BasicAuth("alice:a-pass"))
		}

		status := get("farm.internal")
		if _, forwarded := f.Hub.Stats().ByUser["alice"]; forwarded || status != http.StatusForbidden {
			t.Errorf("GET at farm.internal = %d, credentials forwarded = %t; want 403, false",
				status, forwarded)
		}

		if status := get("localhost"); status != http.StatusOK {
			t.Errorf("GET at localhost = %d; want 200", status)
		}
	})
}

// Nodes keep accepting a previously verified token past auth_ttl if the upstream is down, but not if the upstream is
// only rate limiting requests.
func TestRateLimitDoesNotExtendCachedPermission(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	for name, c := range map[string]struct {
		fault hub.Fault
		want  int
	}{
		"429":                        {hub.Fault{Do: hub.Status, Status: 429}, 429},
		"429 with short Retry-After": {hub.Fault{Do: hub.Status, Status: 429, Wait: 2 * time.Second}, 429},
		"429 with long Retry-After":  {hub.Fault{Do: hub.Status, Status: 429, Wait: time.Minute}, 429},
		"503":                        {hub.Fault{Do: hub.Status, Status: 503}, 200},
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

				time.Sleep(6 * time.Minute) // wait for auth_ttl to expire
				m.Hub.MustFault(c.fault)
				wantWithToken(c.want, later)
				m.Want(http.StatusOK, "alice", later, m.Agent) // alice's password is still accepted
			})
		})
	}
}
