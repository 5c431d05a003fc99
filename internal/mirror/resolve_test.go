package mirror_test

import (
	"context"
	"fmt"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// These tests show what a server does for the questions of other nodes.

func TestAServerReadsNothingForAnotherNodeWithItsOwnCredentials(t *testing.T) {
	inFarm(t, 2, withFarmCredential, func(f *farm) {
		f.put(privateRepo, "latest", "1")
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("a pull of alice at the server", err, nil)
		token := f.tokenOf("alice")
		for name, q := range map[string]tracker.Question{
			"a manifest": {Kind: tracker.GetManifest, Reference: oci.Reference{Digest: f.put(privateRepo, "other", "2")}},
			"a tag":      {Kind: tracker.ResolveTag, Reference: oci.Reference{Tag: "other"}},
			"a blob":     {Kind: tracker.StatBlob, Reference: oci.Reference{Digest: f.putBlob(privateRepo, "3")}},
			"the tags":   {Kind: tracker.ListTags},
		} {
			q.Repository = privateRepo
			for _, q.Token = range []string{"", "forged"} {
				_, err := f.ask(0, q)
				f.check(name+" with the token "+strconv.Quote(q.Token), err, oci.ErrUnauthorized)
			}
			q.Token = token
			if a, err := f.ask(0, q); err != nil || !a.Private {
				f.t.Errorf("%s with the token of a client = private %t, %v; want a private answer", name, a.Private, err)
			}
		}
	})
}

// An agent has a valid token. The server has seen the repository while it was public, and the upstream limits anonymous requests (P12).
func TestTheTokenOfAnotherNodeOpensNothingToTheClientsOfAServer(t *testing.T) {
	for _, hide := range []bool{false, true} {
		inFarm(t, 3, func(c *hub.Config, _ *mirror.Upstream) { c.Hide = hide }, func(f *farm) {
			f.becomePrivate(0, privateRepo)
			next, secret := oci.Reference{Tag: "next"}, oci.Reference{Digest: f.put(privateRepo, "next", "secret")}
			layer := f.putBlob(privateRepo, "secret")
			token := f.tokenOf("alice")
			time.Sleep(2 * tagTTL)
			for kind, ref := range map[tracker.Kind]oci.Reference{tracker.ResolveTag: next, tracker.GetManifest: secret, tracker.StatBlob: {Digest: layer}} {
				f.limitOnce(ref)
				_, err := f.ask(0, tracker.Question{Kind: kind, Repository: privateRepo, Reference: ref, Token: token})
				f.check("the question of the agent", err, nil)
			}
			for range 2 {
				for _, node := range []int{0, 2} {
					f.checkClosed(node, next)
					f.checkClosed(node, secret)
					if f.stat(node, "", privateRepo, layer) == nil {
						f.t.Errorf("hide %t: node %d gives the private layer to a client without a login", hide, node)
					}
				}
				f.useUpRateLimit()
			}
		})
	}
}

func TestAQuestionWithoutItsReferenceIsNotFound(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		digest := oci.Reference{Digest: f.put(publicRepo, "latest", "")}
		for kind, ref := range map[tracker.Kind]oci.Reference{
			tracker.ResolveTag: digest, tracker.GetManifest: latest, tracker.StatBlob: latest, tracker.ListReferrers: {},
		} {
			_, err := f.ask(0, tracker.Question{Kind: kind, Repository: publicRepo, Reference: ref})
			f.check(fmt.Sprint("a question of kind ", kind), err, oci.ErrNotFound)
		}
	})
}

func TestQuestionsWithDifferentTokensCostOneRequestForAManifest(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		d := f.put(privateRepo, "latest", "wanted")
		f.registry.SetReaders(privateRepo.Path, "alice", "bob", "farm")
		tokens := []string{f.tokenOf("alice"), f.tokenOf("bob"), f.tokenOf("farm")}
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Method: "GET", Do: hub.Delay, Wait: 500 * time.Millisecond})
		before := f.registry.Stats().ManifestGets
		var asking sync.WaitGroup
		for _, token := range tokens {
			asking.Go(func() {
				q := tracker.Question{Kind: tracker.GetManifest, Repository: privateRepo, Reference: oci.Reference{Digest: d}, Token: token}
				_, err := f.mirrors[0].Document(f.t.Context(), q)
				f.check("a question", err, nil)
			})
		}
		asking.Wait()
		if got := f.registry.Stats().ManifestGets - before; got != 1 {
			f.t.Errorf("three nodes cost %d pulls; want 1", got)
		}
	})
}

// The upstream answers a token that has expired since its check as it answers a missing tag.
func TestAnExpiredTokenOfAnAgentDeletesNoTag(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		want := f.put(privateRepo, "latest", "")
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("the first pull", err, nil)
		time.Sleep(tagTTL + time.Second)
		token := f.tokenOf("alice")
		_, err = f.askForTag(token, oci.Reference{Tag: "t"})
		f.check("a question while the token is valid", err, nil)

		fault := f.registry.MustFault(hub.Fault{Repo: privateRepo.Path, Do: hub.Status, Status: 404})
		_, err = f.askForTag(token, latest)
		f.check("a question with the expired token", err, oci.ErrNotFound)
		f.check("ClearFault", f.registry.ClearFault(fault), nil)
		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		if got, err := f.pull(0, "alice", privateRepo, latest); err != nil || got.Digest != want || !got.Stale {
			f.t.Errorf("a pull in an outage = %s, stale %v, %v; want %s, stale", got.Digest, got.Stale, err, want)
		}
	})
}

// A slowConn delivers its next response late, if delay is set.
type slowConn struct {
	net.Conn
	delay *atomic.Int64
}

func (c slowConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	time.Sleep(time.Duration(c.delay.Swap(0)))
	return n, err
}

// Questions with different tokens share no request, so their answers can arrive in any order.
func TestALateAnswerDoesNotMoveATagBack(t *testing.T) {
	var delay atomic.Int64
	withDelay := func(_ *hub.Config, up *mirror.Upstream) {
		dial := up.Client.Dial
		up.Client.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dial(ctx, network, address)
			return slowConn{conn, &delay}, err
		}
	}
	inFarm(t, 2, withDelay, func(f *farm) {
		f.registry.SetReaders(privateRepo.Path, "alice", "bob")
		ofAlice, ofBob := f.tokenOf("alice"), f.tokenOf("bob")
		old := f.put(privateRepo, "latest", "old")
		_, err := f.askForTag(ofAlice, oci.Reference{Tag: "t"}) // the next question then needs only one request
		f.check("a question for another tag", err, nil)

		delay.Store(int64(4 * time.Second))
		var slow sync.WaitGroup
		slow.Go(func() {
			if got, err := f.askForTag(ofAlice, latest); err != nil || got != old {
				f.t.Errorf("the late answer is %s, %v; want %s", got, err, old)
			}
		})
		synctest.Wait()
		want := f.put(privateRepo, "latest", "new")
		for _, when := range []string{"before", "after"} {
			if got, err := f.askForTag(ofBob, latest); err != nil || got != want {
				f.t.Errorf("the tag %s the late answer is %s, %v; want %s", when, got, err, want)
			}
			slow.Wait()
		}
	})
}
