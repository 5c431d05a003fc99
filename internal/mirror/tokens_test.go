package mirror_test

import (
	"context"
	"fmt"
	"net"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Tests of the upstream tokens that come with the questions of other nodes.

func TestATokenOfANodeServesOnlyItsOwnQuestion(t *testing.T) {
	for _, node := range []string{"", "bob"} { // bob is trusted, or an ordinary member
		inFarm(t, 2, nil, func(f *farm) {
			f.put(privateRepo, "latest", "")
			_, err := f.askForTag(node, f.tokenOf("alice"), oci.Reference{Tag: "t"})
			f.check("a question with a token", err, nil)
			_, err = f.askForTag("", "", latest)
			f.check("the next question of a trusted node, without a token", err, oci.ErrUnauthorized)
		})
	}
}

func TestQuestionsWithDifferentTokensCostOneRequestForAManifest(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		d := f.put(privateRepo, "latest", "wanted")
		f.registry.SetReaders(privateRepo.Path, "alice", "bob", "farm")
		tokens := []string{f.tokenOf("alice"), f.tokenOf("bob"), f.tokenOf("farm")}
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Method: "GET", Do: hub.Delay, Wait: 500 * time.Millisecond})
		before := f.registry.Stats().ManifestGets
		var asking sync.WaitGroup
		for i, token := range tokens {
			asking.Go(func() {
				q := tracker.Question{Kind: tracker.GetManifest, Repository: privateRepo, Reference: oci.Reference{Digest: d}, Token: token, Node: fmt.Sprint(i)}
				_, err := f.mirrors[0].Document(f.t.Context(), q)
				f.check("a question", err, nil)
			})
		}
		asking.Wait()
		if got := f.registry.Stats().ManifestGets - before; got != 1 {
			f.t.Errorf("three members cost %d pulls; want 1", got)
		}
	})
}

func TestAFailureForTheTokenOfAMemberKeepsNoOldTagForOthers(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		old, token := f.put(privateRepo, "latest", "old"), f.tokenOf("alice")
		_, err := f.askForTag("mallory", token, latest)
		f.check("the first question", err, nil)
		want := f.put(privateRepo, "latest", "new")
		time.Sleep(tagTTL + time.Second)
		_, err = f.askForTag("mallory", token, oci.Reference{Tag: "t"}) // the owner learns again that the repository is private
		f.check("a question for another tag", err, nil)

		fault := f.registry.MustFault(hub.Fault{Ref: "latest", Do: hub.Status, Status: 429})
		if got, err := f.askForTag("mallory", token, latest); err != nil || got != old {
			f.t.Errorf("the tag during the failure is %s, %v; want the last known digest %s", got, err, old)
		}
		f.check("ClearFault", f.registry.ClearFault(fault), nil)
		f.registry.SetReaders(privateRepo.Path, "alice", "bob")
		if got, err := f.askForTag("bob", f.tokenOf("bob"), latest); err != nil || got != want {
			f.t.Errorf("the tag for another member is %s, %v; want %s", got, err, want)
		}
	})
}

// checkNoPrivateRead makes the first node ask for the size of a blob with a token, as package transfer does for any member. It reports an
// error if the node records a private read. The record would outlast the member's revocation, and fail pulls during an outage.
func (f *farm) checkNoPrivateRead(repo oci.Repository, d oci.Digest, token string) {
	f.t.Helper()
	_, _ = f.mirrors[0].Document(f.t.Context(), tracker.Question{Kind: tracker.StatBlob, Repository: repo, Reference: oci.Reference{Digest: d}, Token: token})
	if !f.stores[0].LastPrivateRead(repo).IsZero() {
		f.t.Error("the node has recorded a private read; want none")
	}
}

func TestAFailingTokenRecordsNoPrivateReadInAPublicRepository(t *testing.T) {
	inFarm(t, 2, withBadToken, func(f *farm) {
		f.lost.Store(true)
		d := f.put(publicRepo, "latest", "") // the upstream has no blob with this digest
		_, err := f.pull(1, "", publicRepo, latest)
		f.check("a pull at the second node", err, nil)
		f.checkNoPrivateRead(publicRepo, d, badToken)
	})
}

func TestARateLimitRecordsNoPrivateReadInAPublicRepository(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.lost.Store(true)
		token, layer := f.tokenOf("alice"), []byte("layer")
		f.registry.SetPublic(privateRepo.Path)
		_, err := f.registry.PutBlob(privateRepo.Path, layer)
		f.check("PutBlob", err, nil)
		f.registry.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: 429, Wait: tagTTL, Count: 1}) // for the anonymous request
		f.checkNoPrivateRead(privateRepo, oci.FromBytes(oci.SHA256, layer), token)
	})
}

func TestANodeKeepsNoHugeTokensOfAMember(t *testing.T) {
	const tokens, size = 64, 1 << 20
	heap := func() int64 {
		runtime.GC()
		runtime.GC() // the second one empties pools
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	for _, padding := range []string{"x", " "} { // the first makes a token invalid, and the second is ignored
		inFarm(t, 1, nil, func(f *farm) {
			before := heap()
			for i := range tokens {
				q := tracker.Question{Kind: tracker.CheckAccess, Repository: privateRepo, Reference: latest, Node: "mallory"}
				q.Token = fmt.Sprint(i, strings.Repeat(padding, size))
				_, err := f.mirrors[0].Document(f.t.Context(), q)
				f.check("a question", err, oci.ErrUnauthorized)
			}
			if kept := heap() - before; kept > tokens*size/4 {
				f.t.Errorf("the node keeps %d MiB after %d tokens of 1 MiB with the padding %q; want little", kept>>20, tokens, padding)
			}
		})
	}
}

// The upstream hides a repository behind a plain 404, and does so for a token that has expired since the node has checked it.
func TestAnExpiredTokenOfAMemberHidesNoReferrersFromOthers(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		subject, token := f.put(privateRepo, "latest", ""), f.tokenOf("alice")
		want := f.putSignature(subject)
		_, err := f.askForTag("mallory", token, latest)
		f.check("a question while the token is valid", err, nil)

		q := tracker.Question{Kind: tracker.ListReferrers, Repository: privateRepo, Reference: oci.Reference{Digest: subject}, Token: token, Node: "mallory"}
		fault := f.registry.MustFault(hub.Fault{Repo: privateRepo.Path, Do: hub.Status, Status: 404})
		_, _ = f.mirrors[0].Document(f.t.Context(), q)
		f.check("ClearFault", f.registry.ClearFault(fault), nil)
		q.Node = ""
		a, err := f.mirrors[0].Document(f.t.Context(), q)
		if err != nil || !strings.Contains(string(a.Body), want.String()) {
			f.t.Errorf("the referrers for another node = %s, %v; want %s among them", a.Body, err, want)
		}
	})
}

// The upstream lets the token list tags, and answers 404 to its requests for manifests and referrers.
func TestATokenThatOnlyListsTagsHidesNoReferrersFromOthers(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		subject, token := f.put(privateRepo, "latest", ""), f.tokenOf("alice")
		want := f.putSignature(subject)
		faults := []string{
			f.registry.MustFault(hub.Fault{Ref: subject.String(), Do: hub.Status, Status: 404}),
			f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: 404}),
		}
		q := tracker.Question{Kind: tracker.ListReferrers, Repository: privateRepo, Reference: oci.Reference{Digest: subject}, Token: token, Node: "mallory"}
		_, _ = f.mirrors[0].Document(f.t.Context(), q)
		for _, fault := range faults {
			f.check("ClearFault", f.registry.ClearFault(fault), nil)
		}
		q.Node = ""
		a, err := f.mirrors[0].Document(f.t.Context(), q)
		if err != nil || !strings.Contains(string(a.Body), want.String()) {
			f.t.Errorf("the referrers for another node = %s, %v; want %s among them", a.Body, err, want)
		}
	})
}

// The upstream hides a repository behind a plain 404. So does an upstream without the referrers API.
func TestAMemberHidesNoReferrersOfASharedRepositoryFromOthers(t *testing.T) {
	hiddenAndShared := func(cfg *hub.Config, up *mirror.Upstream) {
		withFarmCredential(cfg, up)
		all, _ := access.ParsePattern("*")
		cfg.Hide, up.Shared = true, []access.Pattern{all}
	}
	inFarm(t, 1, hiddenAndShared, func(f *farm) {
		subject := f.put(privateRepo, "latest", "")
		signature := f.putSignature(subject)
		f.registry.MustFault(hub.Fault{Ref: "sha256-" + subject.Hex(), Do: hub.Status, Status: 404})
		q := tracker.Question{Kind: tracker.ListReferrers, Repository: privateRepo, Reference: oci.Reference{Digest: subject}, Node: "mallory"}
		_, _ = f.mirrors[0].Document(f.t.Context(), q)

		_, err := f.pull(0, "", privateRepo, latest)
		f.check("a pull", err, nil)
		page, err := f.mirrors[0].Referrers(f.t.Context(), privateRepo, subject, "")
		if err != nil || !strings.Contains(string(page.Raw), signature.String()) {
			f.t.Errorf("Referrers() = %s, %v; want %s among them", page.Raw, err, signature)
		}
	})
}

// putSignature pushes a referrer of subject to privateRepo, and returns its digest.
func (f *farm) putSignature(subject oci.Digest) oci.Digest {
	f.t.Helper()
	raw := fmt.Appendf([]byte(strings.TrimSuffix(manifest, "}")), `,"subject":{"mediaType":%q,"digest":%q,"size":1}}`, oci.MediaTypeOCIManifest, subject)
	_, err := f.registry.PutManifest(privateRepo.Path, "signature", oci.MediaTypeOCIManifest, raw)
	f.check("PutManifest", err, nil)
	return oci.FromBytes(oci.SHA256, raw)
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
		_, err := f.askForTag("", ofAlice, oci.Reference{Tag: "t"}) // the next question then needs only one request
		f.check("a question for another tag", err, nil)

		delay.Store(int64(4 * time.Second))
		var slow sync.WaitGroup
		slow.Go(func() {
			if got, err := f.askForTag("", ofAlice, latest); err != nil || got != old {
				f.t.Errorf("the late answer is %s, %v; want %s", got, err, old)
			}
		})
		synctest.Wait()
		want := f.put(privateRepo, "latest", "new")
		for _, when := range []string{"before", "after"} {
			if got, err := f.askForTag("", ofBob, latest); err != nil || got != want {
				f.t.Errorf("the tag %s the late answer is %s, %v; want %s", when, got, err, want)
			}
			slow.Wait()
		}
	})
}

// The upstream answers a token that has expired since its check as it answers a missing tag.
func TestAnExpiredTokenOfAMemberDeletesNoTag(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		want := f.put(privateRepo, "latest", "")
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("the first pull", err, nil)
		time.Sleep(tagTTL + time.Second)
		token := f.tokenOf("alice")
		_, err = f.askForTag("mallory", token, oci.Reference{Tag: "t"})
		f.check("a question while the token is valid", err, nil)

		fault := f.registry.MustFault(hub.Fault{Repo: privateRepo.Path, Do: hub.Status, Status: 404})
		_, err = f.askForTag("mallory", token, latest)
		f.check("a question with the expired token", err, oci.ErrNotFound)
		f.check("ClearFault", f.registry.ClearFault(fault), nil)
		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		if got, err := f.pull(0, "alice", privateRepo, latest); err != nil || got.Digest != want || !got.Stale {
			f.t.Errorf("a pull in an outage = %s, stale %v, %v; want %s, stale", got.Digest, got.Stale, err, want)
		}
	})
}

func TestATagThatAMemberFindsDeletedIsNotFoundForOthers(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.put(privateRepo, "latest", "withdrawn")
		token := f.tokenOf("alice")
		_, err := f.askForTag("bob", token, latest)
		f.check("the first question", err, nil)
		f.check("DeleteTag", f.registry.DeleteTag(privateRepo.Path, "latest"), nil)
		time.Sleep(tagTTL + time.Second)
		for _, node := range []string{"bob", "carol", ""} {
			_, err = f.askForTag(node, token, latest)
			f.check(fmt.Sprintf("the question of %q", node), err, oci.ErrNotFound)
		}
		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		_, err = f.askForTag("bob", token, latest)
		f.check("a question in an outage, after that of a trusted node", err, oci.ErrUnavailable)
	})
}

// A public manifest names a layer that the upstream gives only to the farm and to alice.
func TestAMemberCausesNoPrivateReadWithTheCredentialOfTheFarm(t *testing.T) {
	inFarm(t, 1, withFarmCredential, func(f *farm) {
		layer := []byte("secret")
		d := oci.FromBytes(oci.SHA256, layer)
		_, err := f.registry.PutBlob(privateRepo.Path, layer)
		f.check("PutBlob", err, nil)
		raw := strings.Replace(manifest, `"layers":[]`, fmt.Sprintf(`"layers":[{"mediaType":"a/b","digest":%q,"size":6}]`, d), 1)
		_, err = f.registry.PutManifest(privateRepo.Path, "latest", oci.MediaTypeOCIManifest, []byte(raw))
		f.check("PutManifest", err, nil)
		f.registry.SetPublic(privateRepo.Path)
		_, err = f.pull(0, "", privateRepo, latest)
		f.check("a pull of the manifest", err, nil)
		f.registry.SetReaders(privateRepo.Path, "alice", "farm")
		f.registry.RevokeTokens()

		q := tracker.Question{Kind: tracker.StatBlob, Repository: privateRepo, Reference: oci.Reference{Digest: d}, Node: "mallory"}
		_, err = f.mirrors[0].Document(f.t.Context(), q)
		f.check("the question of mallory", err, oci.ErrUnauthorized)
		if !f.stores[0].LastPrivateRead(privateRepo).IsZero() {
			f.t.Error("the node has recorded a private read; want none")
		}
	})
}

// The upstream lists the tags for everybody, and answers 404 to anonymous requests for manifests and referrers.
func TestAPublicListOfTagsHidesNoReferrersFromOthers(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		subject, token := f.put(privateRepo, "latest", ""), f.tokenOf("alice")
		want := f.putSignature(subject)
		f.registry.SetPublic(privateRepo.Path)
		time.Sleep(tagTTL + time.Second) // the owner asks again who may read the repository
		faults := []string{
			f.registry.MustFault(hub.Fault{Ref: subject.String(), Do: hub.Status, Status: 404}),
			f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: 404}),
		}
		q := tracker.Question{Kind: tracker.ListReferrers, Repository: privateRepo, Reference: oci.Reference{Digest: subject}, Node: "mallory"}
		_, _ = f.mirrors[0].Document(f.t.Context(), q)
		for _, fault := range faults {
			f.check("ClearFault", f.registry.ClearFault(fault), nil)
		}
		q.Node, q.Token = "", token
		a, err := f.mirrors[0].Document(f.t.Context(), q)
		if err != nil || !strings.Contains(string(a.Body), want.String()) {
			f.t.Errorf("the referrers for another node = %s, %v; want %s among them", a.Body, err, want)
		}
	})
}
