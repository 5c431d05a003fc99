package trust

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A thief has broken into an ordinary member. It knows the tokens that this node has joined with.

func TestWhoeverTakesTheIDOfATrustedNodeIsNotTrusted(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "b")[0]
		if err := a.SetTrustedPlaces(t.Context(), 0); err != nil {
			t.Fatal(err)
		}
		farm.node("b").stop()
		farm.mu.Lock()
		delete(farm.catalog, nodeKeysKey+"b") // as for every node that was off for five months
		farm.mu.Unlock()
		thief := open(t, Config{Node: "b"})
		thief.enrollment.client.dial = farm.dial
		if err := thief.Join(t.Context(), farm.token(a, 1), []string{"a"}); !errors.Is(err, ErrIDTaken) {
			t.Errorf("Join() with the id of a trusted node = %v; want %v", err, ErrIDTaken)
		}
		if err := a.Readmit(t.Context(), "b"); err != nil {
			t.Fatal(err)
		}
		if err := thief.Join(t.Context(), farm.token(a, 1), []string{"a"}); err != nil {
			t.Errorf("Join() after Readmit() = %v", err)
		}
		if a.IsTrusted("b") || thief.IsTrusted("b") {
			t.Error("a new node has the trust of the one that had its id before")
		}
	})
}

func TestARevokedNodeKnowsNoTokenThatItJoinedWithEarlier(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		stolen, first, second := farm.open("stolen"), farm.token(a, 10), farm.token(a, 10)
		for _, token := range []Token{first, second} { // the second one is from another stolen host
			if err := stolen.Join(t.Context(), token, []string{"a"}); err != nil {
				t.Fatal(err)
			}
			if err := farm.open("with "+token.ID()).Join(t.Context(), token, []string{"a"}); err != nil {
				t.Fatal(err)
			}
		}
		report, err := a.Revoke(t.Context(), "stolen")
		if err != nil {
			t.Fatal(err)
		}
		for _, token := range []Token{first, second} {
			if err := farm.open("thief").Join(t.Context(), token, []string{"a"}); !errors.Is(err, ErrBadToken) {
				t.Errorf("Join() with a token that the revoked node knew = %v; want %v", err, ErrBadToken)
			}
			if !slices.ContainsFunc(report.Invited, func(n InvitedNode) bool { return n.ID == "with "+token.ID() }) {
				t.Errorf("Revoke() reports %v; want also the node that has joined with %s", report.Invited, token.ID())
			}
		}
	})
}

// A certificate that is issued while its node is being revoked would be newer than the revocation, and so be valid again after Readmit.
func TestANodeGetsNoCertificateWhileItIsRevoked(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "stolen")
		a, stolen := all[0], all[1]
		time.Sleep(5 * 24 * time.Hour) // so that a renewal writes to the catalog
		var once sync.Once
		farm.mu.Lock()
		farm.swapFault = func(_, key string) error {
			if key == nodeKeysKey+"stolen" {
				once.Do(func() {
					if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
						t.Error(err)
					}
				})
			}
			return nil
		}
		farm.mu.Unlock()
		if _, _, err := stolen.enrollment.client.renew(t.Context(), "a"); !errors.Is(err, ErrRevoked) {
			t.Errorf("renew() during the revocation = %v; want %v", err, ErrRevoked)
		}
		if !a.IsRevoked("stolen") {
			t.Error("the node was not revoked during the renewal")
		}
	})
}

func TestAFloodOfMalformedTokensKeepsNobodyOut(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		good := farm.token(a, 1)
		for range 2 * wrongTokensBurst { // no node sends a token without an id, so nothing is looked up
			_ = a.tokens.check(t.Context(), &trustpb.Request_Join{Token: "?"})
		}
		if _, _, err := farm.open("b").enrollment.client.join(t.Context(), "a", good); err != nil {
			t.Errorf("join() with a good token = %v", err)
		}
	})
}

func TestAFloodOfRequestsOfAMemberKeepsNobodyFromRenewing(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "b", "stolen")
		b, stolen := all[1], all[2]
		time.Sleep(5 * 24 * time.Hour) // so that a renewal writes to the catalog
		slow := make(chan struct{})
		farm.mu.Lock()
		farm.swapFault = func(_, key string) error {
			if key == nodeKeysKey+"stolen" {
				<-slow
			}
			return nil
		}
		farm.mu.Unlock()
		request, err := stolen.credentials.renewRequest()
		if err != nil {
			t.Fatal(err)
		}
		conn, err := stolen.conn("a")
		if err != nil {
			t.Fatal(err)
		}
		var calls sync.WaitGroup
		for range 3 * requestsAtOnce {
			calls.Go(func() { _, _ = trustpb.NewTrustClient(conn).Certify(t.Context(), request) })
		}
		synctest.Wait()
		if err := b.renewByMembers(t.Context()); err != nil {
			t.Errorf("renewal of another member = %v", err)
		}
		close(slow)
		calls.Wait()
	})
}

// joinAs lets a new host with its own key join under an ID, and returns it with the result.
func (f *virtualFarm) joinAs(id string, token Token) (*Trust, error) {
	n := open(f.t, Config{Node: id})
	n.enrollment.client.dial = f.dial
	return n, n.Join(f.t.Context(), token, []string{"a"})
}

// A member learns the ID of a new node from its request. With its own token, it can take the ID first.
func TestWhoeverHadAnIDBeforeReadmitIsNotTheNextNodeWithIt(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		if err := a.SetTrustedPlaces(t.Context(), 0); err != nil {
			t.Fatal(err)
		}
		thief, err := farm.joinAs("new", farm.token(a, 1))
		if err != nil {
			t.Fatal(err)
		}
		token, _, err := a.CreateToken(t.Context(), time.Hour, 1, true)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := farm.joinAs("new", token); !errors.Is(err, ErrIDTaken) {
			t.Fatalf("Join() = %v; want %v", err, ErrIDTaken)
		}
		if err := a.Readmit(t.Context(), "new"); err != nil { // as the error advises
			t.Fatal(err)
		}
		honest, err := farm.joinAs("new", token)
		if err != nil || !a.IsTrusted("new") {
			t.Fatalf("Join() after Readmit() = %v; want a trusted node", err)
		}
		mustConnect(t, honest, a.Trust).close()
		if c := connect(t, thief, a.Trust, "a"); c.acceptedError == nil {
			t.Error("the former owner of the ID is accepted as the trusted node")
		}
	})
}

func TestANodeGetsNoCertificateWhileItIsReadmitted(t *testing.T) {
	for _, outer := range []string{"Readmit", "renew"} { // the other one happens before its write of the node's key
		withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
			all := farm.start(1, "a", "stolen")
			a, stolen := all[0], all[1]
			time.Sleep(5 * 24 * time.Hour) // so that a renewal writes to the catalog
			first := func() {
				if err := a.Readmit(t.Context(), "stolen"); err != nil {
					t.Error(err)
				}
			}
			second := func() {
				if _, _, err := stolen.enrollment.client.renew(t.Context(), "a"); err == nil {
					t.Errorf("%s first: the node gets a certificate", outer)
				}
			}
			if outer == "renew" {
				first, second = second, first
			}
			var raced atomic.Bool
			farm.mu.Lock()
			farm.swapFault = func(_, key string) error {
				if key == nodeKeysKey+"stolen" && !raced.Swap(true) {
					second()
				}
				return nil
			}
			farm.mu.Unlock()
			if first(); !raced.Load() {
				t.Errorf("%s has not written the node's key", outer)
			}
		})
	}
}

// renewWithoutCertificate asks the node "a" for a renewal, and shows a certificate that no CA of the farm has issued.
func (n *virtualNode) renewWithoutCertificate() error {
	req, err := n.renewRequest()
	if err != nil {
		return err
	}
	req.GetRenew().Certificate = n.State().Root
	_, _, err = n.enrollment.client.ask(n.farm.t.Context(), "a", n.State().anchor(), req)
	return err
}

func TestABackupOfTheCatalogLetsNoRevokedNodeBackIn(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		stolen, token := farm.open("stolen"), farm.token(a, 10)
		if err := stolen.Join(t.Context(), token, []string{"a"}); err != nil {
			t.Fatal(err)
		}
		farm.mu.Lock()
		backup := maps.Clone(farm.catalog)
		farm.mu.Unlock()
		if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		if err := a.Readmit(t.Context(), "stolen"); err != nil { // for the host, which is installed again
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		synctest.Wait()
		farm.mu.Lock()
		farm.catalog = backup
		farm.mu.Unlock()

		for _, when := range []string{"at once", "later"} {
			if _, _, err := farm.open("thief "+when).enrollment.client.join(t.Context(), "a", token); err == nil {
				t.Errorf("%s, the token of the revoked node is accepted", when)
			}
			if err := stolen.renewWithoutCertificate(); err == nil {
				t.Errorf("%s, the key of the revoked node gets a certificate", when)
			}
			time.Sleep(5 * time.Minute)
		}
		if _, err := farm.joinAs("stolen", farm.token(a, 1)); err != nil {
			t.Errorf("Join() with a new token and a new key = %v", err)
		}
	})
}

// beforeWrite calls do once, before the next write of a key to the catalog for which when is true.
func (f *virtualFarm) beforeWrite(key string, when func() bool, do func()) *atomic.Bool {
	called := new(atomic.Bool)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.swapFault = func(_, written string) error {
		if written == key && when() && !called.Swap(true) {
			do()
		}
		return nil
	}
	return called
}

func TestANodeGetsNoCertificateWhileItIsRemoved(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		gone, token := farm.open("gone"), farm.token(a, 1)
		if err := gone.Join(t.Context(), token, []string{"a"}); err != nil {
			t.Fatal(err)
		}
		void := func() bool { return len(farm.record().GetRevoked()) > 0 }
		raced := farm.beforeWrite(tokenKeys+token.ID(), void, func() {
			if gone.renewWithoutCertificate() == nil {
				t.Error("the node renews its certificate")
			}
			if _, _, err := gone.enrollment.client.join(t.Context(), "a", token); err == nil {
				t.Error("the node repeats its join")
			}
		})
		if err := a.RemoveNode(t.Context(), "gone"); err != nil || !raced.Load() {
			t.Errorf("RemoveNode() = %v, and has changed the token: %t; want nil and true", err, raced.Load())
		}
	})
}

func TestARenewalThatIsUnderWayBringsNoDeletedKeyBack(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "stolen")
		a, stolen := all[0], all[1]
		time.Sleep(5 * 24 * time.Hour) // so that a renewal writes to the catalog
		raced := farm.beforeWrite(nodeKeysKey+"stolen", func() bool { return true }, func() {
			if err := a.Readmit(t.Context(), "stolen"); err != nil {
				t.Error(err)
			}
		})
		if _, _, err := stolen.enrollment.client.renew(t.Context(), "a"); err == nil || !raced.Load() {
			t.Fatalf("renew() = %v, and has written the key: %t; want an error and true", err, raced.Load())
		}
		if stolen.renewWithoutCertificate() == nil {
			t.Error("after Readmit(), the old key gets a certificate without a token")
		}
	})
}

func TestARevocationFindsInvitedNodesAfterTheLossOfTheCatalog(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		token, joined := farm.token(a, 2), time.Now()
		for _, id := range []string{"stolen", "invited"} {
			if _, err := farm.joinAs(id, token); err != nil {
				t.Fatal(err)
			}
		}
		time.Sleep(time.Hour)
		synctest.Wait()
		farm.mu.Lock()
		farm.catalog = map[string]Entry{}
		farm.mu.Unlock()
		time.Sleep(5 * time.Minute)
		report, err := a.Revoke(t.Context(), "stolen")
		if err != nil || len(report.Invited) != 1 || report.Invited[0].ID != "invited" || report.Invited[0].Joined.Sub(joined) > time.Minute {
			t.Errorf("Revoke() = %+v, %v; want the node that has joined at %v", report.Invited, err, joined)
		}
	})
}

// fillList adds revocations to the catalog until one more with a long ID does not fit into limit bytes.
func (f *virtualFarm) fillList(at *virtualNode, limit int, readmitted bool) {
	f.t.Helper()
	_, err := at.operations.records.changeFarm(f.t.Context(), func(r *trustpb.FarmRecord, _ bool) (edit, error) {
		for i := 0; proto.Size(r) <= limit; i++ {
			r.Revoked = append(r.Revoked, &trustpb.Revocation{Node: fmt.Sprintf("%064d", i), At: time.Now().UnixNano(), Epoch: 1, Readmitted: readmitted})
		}
		r.Revoked = r.GetRevoked()[:len(r.GetRevoked())-1]
		return put, nil
	})
	if err != nil {
		f.t.Fatal(err)
	}
}

// A token for many nodes lets a thief add more nodes than the list of revocations holds.
func TestANodeIsShutOutAlthoughTheListOfRevocationsIsFull(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		id := strings.Repeat("x", pki.MaxName)
		a := farm.start(1, "a")[0]
		stolen, token := farm.open(id), farm.token(a, 1000)
		if err := stolen.Join(t.Context(), token, []string{"a"}); err != nil {
			t.Fatal(err)
		}
		farm.fillList(a, fullForRevocations+200, false)
		report, err := a.Revoke(t.Context(), id)
		if err != nil || !report.Unlisted || len(report.Tokens) != 1 || a.IsTrusted(id) {
			t.Fatalf("Revoke() = %+v, %v; want an unlisted node without token and trust", report, err)
		}
		if err := a.Readmit(t.Context(), id); err == nil {
			t.Error("Readmit() frees the ID of a node whose certificate is valid")
		}
		lists, err := a.NewCA(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if err := a.ReplaceCA(t.Context(), signLists(t, a.Trust, lists)); err != nil {
			t.Fatal(err)
		}
		for range 2 { // while the CA is being replaced, and afterwards
			if _, _, err := stolen.enrollment.client.renew(t.Context(), "a"); !errors.Is(err, ErrIDTaken) {
				t.Errorf("renew() = %v; want %v", err, ErrIDTaken)
			}
			time.Sleep(2 * replacementTimeout)
		}
		if c := connect(t, stolen.Trust, a.Trust, "a"); c.acceptedError == nil {
			t.Error("the node is accepted")
		}
		if contains(a.GossipKeys(), stolen.GossipKeys()[0]) {
			t.Error("the node knows a gossip key")
		}
		if _, err := farm.joinAs("new", farm.token(a, 1)); err != nil {
			t.Errorf("Join() of another node = %v", err)
		}
	})
}

func TestRemovedNodesLeaveRoomForRevocations(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		id := strings.Repeat("x", pki.MaxName)
		a := farm.start(1, "a", id, "stolen")[0]
		farm.fillList(a, fullForRemovals, true)
		if err := a.RemoveNode(t.Context(), id); !errors.Is(err, errListFull) {
			t.Errorf("RemoveNode() = %v; want %v", err, errListFull)
		}
		if _, err := a.Revoke(t.Context(), "stolen"); err != nil || !a.IsRevoked("stolen") {
			t.Errorf("Revoke() = %v; want a revoked node", err)
		}
	})
}

func TestARemovalEndsNoRevocationThatHappensMeanwhile(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "stolen")[0]
		void := func() bool { return len(farm.record().GetRevoked()) > 0 }
		raced := farm.beforeWrite(nodeKeysKey+"stolen", void, func() {
			if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
				t.Error(err)
			}
		})
		if err := a.RemoveNode(t.Context(), "stolen"); err != nil || !raced.Load() {
			t.Fatalf("RemoveNode() = %v, and has deleted the key: %t; want nil and true", err, raced.Load())
		}
		if !a.IsRevoked("stolen") {
			t.Error("the node is not revoked")
		}
	})
}

func TestATokenFromAfterARestoreStaysValid(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "stolen")[0]
		farm.token(a, 1)
		farm.mu.Lock()
		backup := maps.Clone(farm.catalog)
		farm.mu.Unlock()
		if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		restore := func() {
			synctest.Wait()
			farm.mu.Lock()
			defer farm.mu.Unlock()
			farm.catalog = maps.Clone(backup)
		}
		restore()
		if err := a.AwaitCatalog(t.Context()); err != nil {
			t.Fatal(err)
		}
		if tokens, err := a.Tokens(t.Context()); err != nil || len(tokens) > 0 {
			t.Errorf("Tokens() after AwaitCatalog = %v, %v; want none", tokens, err)
		}
		restore()
		token := farm.token(a, 1)
		time.Sleep(5 * time.Minute)
		if _, err := farm.joinAs("new", token); err != nil {
			t.Errorf("Join() with a token from after the restore = %v; want nil", err)
		}
	})
}
