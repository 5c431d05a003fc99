package procfarm_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"
	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/procfarm"
)

var attackTime = flag.Duration("attack", 20*time.Second, "how long the stolen nodes attack the farm")

const (
	trustedNodes = 5 // the farm trusts the first nodes that join
	stolenNodes  = 2
	// minRounds is how often each client pulls and pushes during the attack, even if that takes longer than attackTime.
	minRounds = 2
	password  = "a-pass" // of alice, at the upstream and in the farm
)

// An attacker has the two nodes of the farm that are not trusted. It calls all other nodes, and answers their calls. Meanwhile, clients
// pull and push through the five trusted nodes. They must get what the upstream or the last push says (P2, P6, P12). After both nodes are
// revoked, no node may answer them.
func TestStolenNodesChangeNothingForOthersAndAreGoneOnceRevoked(t *testing.T) {
	t.Parallel()
	w := newAttackedFarm(t)
	attackCtx, stop := context.WithCancel(t.Context())
	defer stop()
	var attacks sync.WaitGroup
	for _, s := range w.stolen {
		for _, target := range s.targets {
			attacks.Go(func() {
				for attackCtx.Err() == nil {
					target.Harm(attackCtx, s.ID(), w.forged)
					s.rounds.Add(1)
				}
			})
		}
	}
	end := time.Now().Add(*attackTime)
	clients, ctx := errgroup.WithContext(t.Context())
	for i, n := range w.honest {
		clients.Go(func() error {
			for round := 0; round < minRounds || time.Now().Before(end); round++ {
				if err := w.pullAndPush(ctx, n, fmt.Sprintf("client%d/app%d", i, round), uint64(100*i+round)); err != nil {
					return err
				}
			}
			return nil
		})
	}
	err := clients.Wait()
	if err == nil {
		for _, s := range w.stolen { // the other one still attacks
			w.revoke(t, s)
		}
	}
	stop()
	attacks.Wait()
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("%d and %d attacks, while clients read %d documents", w.stolen[0].rounds.Load(), w.stolen[1].rounds.Load(), len(w.reads))
	var reads errgroup.Group
	reads.SetLimit(4 * trustedNodes) // a node delays each refusal
	for _, r := range w.reads {
		for _, n := range w.honest {
			reads.Go(func() error { return w.read(t.Context(), n, r) })
		}
	}
	if err := reads.Wait(); err != nil {
		t.Errorf("after the revocation: %v", err)
	}
}

// An attackedFarm is a farm of which an attacker has some nodes.
type attackedFarm struct {
	*procfarm.Farm
	hub    *hub.Hub
	dir    string // for images
	honest []*procfarm.Node
	stolen []*stolenNode
	forged attacker.Forgery

	mu    sync.Mutex
	reads []expected // all successful reads of clients
}

// A stolenNode is a node whose certificate, key and address an attacker has.
type stolenNode struct {
	*attacker.Attacker
	targets []*attacker.Target // all honest nodes
	rounds  atomic.Int64       // completed calls of Harm
}

// An expected is a document or blob that clients may read, and what they must get.
type expected struct {
	path   string // below /v2/
	login  string // "" for anonymous clients
	digest string // "": clients must be refused
}

// newAttackedFarm starts a farm of seven nodes and gives the two that are not trusted to an attacker.
func newAttackedFarm(t *testing.T) *attackedFarm {
	t.Helper()
	h, err := hub.Start(hub.Config{Users: map[string]string{"alice": password}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = h.Close() })
	w := &attackedFarm{hub: h, dir: t.TempDir()}
	w.Farm = startFarm(t, procfarm.Config{Nodes: trustedNodes + stolenNodes, Upstream: h.URL(), Network: 31})
	var first adminapi.NodeStatus
	err = w.Await(t.Context(), func(ctx context.Context) (err error) {
		if first, err = w.Nodes[0].Status(ctx); err == nil && (len(first.Trust.Trusted) != trustedNodes || first.Catalog.ID == "") {
			err = fmt.Errorf("the first node knows %d trusted nodes and the catalog %q", len(first.Trust.Trusted), first.Catalog.ID)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	var ordinary []*procfarm.Node
	for _, n := range w.Nodes {
		status, err := n.Status(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if slices.Contains(first.Trust.Trusted, status.ID) {
			w.honest = append(w.honest, n)
		} else {
			ordinary = append(ordinary, n)
		}
	}
	if len(ordinary) != stolenNodes {
		t.Fatalf("%d nodes are not trusted; want %d", len(ordinary), stolenNodes)
	}
	hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	users := filepath.Join(w.dir, "users")
	if err := os.WriteFile(users, fmt.Appendf(nil, "alice:%s\n", hash), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := w.control(t.Context(), "user", "import", users); err != nil {
		t.Fatal(err)
	}
	forged, err := images.Random(w.dir, 1, 4096)
	if err != nil {
		t.Fatal(err)
	}
	w.forged = attacker.Forgery{Digest: forged.Digest.String(), MediaType: forged.MediaType, Raw: forged.Raw, Catalog: first.Catalog.ID}
	for _, n := range ordinary {
		w.steal(t, n)
	}
	if err := w.Settle(t.Context()); err != nil {
		t.Fatal(err)
	}
	return w
}

// control runs p2pctl on a trusted node until it succeeds, because the catalog may have no quorum for a moment. It returns how long the
// last run took, and fails after 3 minutes.
func (w *attackedFarm) control(ctx context.Context, args ...string) (took time.Duration, err error) {
	err = w.Await(ctx, func(ctx context.Context) error {
		start := time.Now()
		out, err := w.honest[1].Control(ctx, p2pctl, args...).CombinedOutput()
		took = time.Since(start)
		if err != nil {
			return fmt.Errorf("p2pctl %v: %w: %s", args, err, out)
		}
		return nil
	})
	return took, err
}

// steal gives the attacker a node: its identity, and the address at which others call it. The node itself still runs, so that gossip and
// the ring have it.
func (w *attackedFarm) steal(t *testing.T, n *procfarm.Node) {
	t.Helper()
	thief, err := attacker.Steal(n.Dir)
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	node := dialAs(t, thief, n)
	var lies sync.WaitGroup
	lies.Go(func() { thief.Lie(l, node, w.forged) })
	t.Cleanup(func() { _ = l.Close(); lies.Wait() })
	if err := errors.Join(n.Stop(), n.Start("P2PD_PEER_ADVERTISE="+l.Addr().String())); err != nil {
		t.Fatal(err)
	}
	s := &stolenNode{Attacker: thief}
	for _, victim := range w.honest {
		s.targets = append(s.targets, dialAs(t, thief, victim))
	}
	w.stolen = append(w.stolen, s)
}

// dialAs returns the attacker's clients for the peer address that n announces. They are closed when the test ends.
func dialAs(t *testing.T, thief *attacker.Attacker, n *procfarm.Node) *attacker.Target {
	t.Helper()
	status, err := n.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	target, err := thief.Dial(status.Addresses.Peer)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = target.Close() })
	return target
}

// pullAndPush creates a public, a private and a hosted image with the given name, and reads them through n and another node. It fails
// when a client gets anything else than its right content, or nothing within 3 minutes.
func (w *attackedFarm) pullAndPush(ctx context.Context, n *procfarm.Node, name string, seed uint64) error {
	first, err := images.Random(w.dir, 10+2*seed, 600<<10)
	if err != nil {
		return err
	}
	second, err := images.Random(w.dir, 11+2*seed, 4096)
	if err != nil {
		return err
	}
	w.hub.SetReaders("private/"+name, "alice")
	err = errors.Join(
		first.AddTo(w.hub, "public/"+name, "latest"), second.AddTo(w.hub, "private/"+name, "latest"),
		w.push(ctx, n, name, first), w.push(ctx, n, name, second),
	)
	if err != nil {
		return err
	}
	layer := second.Layers[0].Digest.String()
	for _, r := range []expected{
		{path: "public/" + name + "/manifests/latest", digest: first.Digest.String()},
		{path: "public/" + name + "/blobs/" + first.Layers[0].Digest.String(), digest: first.Layers[0].Digest.String()},
		{path: "private/" + name + "/manifests/latest", login: "alice", digest: second.Digest.String()},
		{path: "private/" + name + "/blobs/" + layer, login: "alice", digest: layer},
		{path: "private/" + name + "/manifests/latest"},
		{path: "private/" + name + "/manifests/" + second.Digest.String()},
		{path: "private/" + name + "/blobs/" + layer},
		{path: "farm.internal/" + name + "/manifests/latest", digest: second.Digest.String()},
		{path: "farm.internal/" + name + "/blobs/" + layer, digest: layer},
	} {
		for _, at := range []*procfarm.Node{n, w.honest[seed%trustedNodes]} {
			if err := w.read(ctx, at, r); err != nil {
				return err
			}
		}
		w.mu.Lock()
		w.reads = append(w.reads, r)
		w.mu.Unlock()
	}
	return nil
}

// read reads a document or a blob through a node, again and again until there is an answer: an attacker may disturb, but not deceive. It
// fails when the answer is wrong, and when there is none within 3 minutes.
func (w *attackedFarm) read(ctx context.Context, n *procfarm.Node, r expected) (wrong error) {
	err := w.Await(ctx, func(ctx context.Context) error {
		status, digest, err := send(ctx, http.MethodGet, n.Registry+"/v2/"+r.path, r.login, "", nil)
		switch {
		case err != nil:
			return err
		case status == http.StatusOK && digest != r.digest:
			wrong = fmt.Errorf("GET %s through %s as %q = %s; want %q", r.path, n.Name, r.login, digest, r.digest)
		case status != http.StatusOK && r.digest != "":
			return fmt.Errorf("GET %s through %s as %q: status %d", r.path, n.Name, r.login, status)
		}
		return nil
	})
	return errors.Join(wrong, err)
}

// push pushes an image to the hosted repository and moves its tag latest. It repeats requests that fail because the farm is disturbed,
// for up to 3 minutes each.
func (w *attackedFarm) push(ctx context.Context, n *procfarm.Node, name string, i *images.Image) error {
	base := n.Registry + "/v2/farm.internal/" + name
	put := func(method, url, mediaType string, body []byte) error {
		return w.Await(ctx, func(ctx context.Context) error {
			status, _, err := send(ctx, method, url, "alice", mediaType, body)
			if err == nil && status != http.StatusCreated {
				err = fmt.Errorf("%s %s: status %d; want 201", method, url, status)
			}
			return err
		})
	}
	for _, b := range i.Blobs() {
		data, err := os.ReadFile(b.Path)
		if err == nil {
			err = put(http.MethodPost, base+"/blobs/uploads/?digest="+b.Digest.String(), "application/octet-stream", data)
		}
		if err != nil {
			return err
		}
	}
	return put(http.MethodPut, base+"/manifests/latest", i.MediaType, i.Raw)
}

// send sends a request, with the password of the user login unless that is "". It returns the status and the digest of the body. It fails
// when the response is incomplete.
func send(ctx context.Context, method, url, login, mediaType string, body []byte) (status int, digest string, err error) {
	q, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return 0, "", err
	}
	q.Header.Set("Content-Type", mediaType)
	q.Header.Set("Accept", "*/*")
	if login != "" {
		q.SetBasicAuth(login, password)
	}
	r, err := http.DefaultClient.Do(q)
	if err != nil {
		return 0, "", err
	}
	defer func() { _ = r.Body.Close() }()
	sum := sha256.New()
	_, err = io.Copy(sum, r.Body)
	return r.StatusCode, fmt.Sprintf("sha256:%x", sum.Sum(nil)), err
}

// revoke revokes a node as an operator does, and then makes every call in its name, over old and new connections. It fails the test when
// a node answers one.
func (w *attackedFarm) revoke(t *testing.T, s *stolenNode) {
	t.Helper()
	took, err := w.control(t.Context(), "node", "revoke", s.ID())
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("p2pctl node revoke took %v", took)
	for _, old := range s.targets {
		fresh, err := s.Dial(old.Address)
		if err != nil {
			t.Fatal(err)
		}
		for _, target := range []*attacker.Target{old, fresh} {
			for call, err := range target.Answered(t.Context()) {
				t.Errorf("%s of a revoked node at %s = %v; want no connection", call, old.Address, err)
			}
		}
		_ = fresh.Close()
	}
}
