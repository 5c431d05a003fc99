package mirror_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

func TestAMemberReadsNothingPrivateWithTheCredentialsOfOthers(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		f.put(privateRepo, "latest", "1")
		next := f.put(privateRepo, "next", "2")
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("a pull of alice", err, nil)
		token, err := f.clients[0].PullToken(f.t.Context(), privateRepo)
		if err != nil || token == "" {
			f.t.Fatalf("PullToken() = %q, %v; want a token", token, err)
		}
		for name, q := range map[string]tracker.Question{
			"a manifest": {Kind: tracker.GetManifest, Reference: oci.Reference{Digest: next}},
			"a tag":      {Kind: tracker.ResolveTag, Reference: oci.Reference{Tag: "next"}},
			"the tags":   {Kind: tracker.ListTags},
		} {
			q.Repository, q.Node = privateRepo, "mallory"
			for _, token := range []string{"", "forged"} {
				q.Token = token
				_, err := f.mirrors[0].Document(f.t.Context(), q)
				f.check(name+" for a member with the token "+token, err, oci.ErrUnauthorized)
			}
			q.Token = token
			_, err := f.mirrors[0].Document(f.t.Context(), q)
			f.check(name+" for a member with the token of a client", err, nil)
		}
		f.put(publicRepo, "latest", "3")
		_, err = f.mirrors[0].Document(f.t.Context(), tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest, Node: "mallory"})
		f.check("a public tag for a member without a token", err, nil)
	})
}

func TestAMemberCannotUseUpThePullLimitOfAnUpstream(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		const allowed = 100 // of Docker Hub in six hours
		ask := func(node, note string) error {
			q := tracker.Question{Kind: tracker.GetManifest, Repository: publicRepo, Node: node}
			q.Reference.Digest = f.put(publicRepo, "latest", note)
			_, err := f.mirrors[0].Document(f.t.Context(), q)
			return err
		}
		f.check("the first question", ask("mallory", "0"), nil)
		for began := time.Now(); time.Since(began) < 6*time.Hour; time.Sleep(time.Minute) {
			_ = ask("mallory", fmt.Sprint(time.Now()))
		}
		if got := f.registry.Stats().ManifestGets; got >= allowed {
			f.t.Errorf("one member made the node get %d manifests in six hours; want fewer than %d", got, allowed)
		}
		_ = ask("mallory", "last") // may be allowed now
		f.check("a question beyond the limit", ask("mallory", "next"), oci.ErrUnavailable)
		f.check("a manifest that the node has", ask("mallory", "0"), nil)
		f.check("a question of another member", ask("bob", "next"), nil)
		f.check("a question of a trusted node", ask("", "last"), nil)
	})
}

func TestAMemberCannotFloodAnUpstreamWithQuestions(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		f.put(publicRepo, "latest", "1")
		refused := 0
		for i := range 5000 {
			q := tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: oci.Reference{Tag: fmt.Sprint("t", i)}, Node: "mallory"}
			if _, err := f.mirrors[0].Document(f.t.Context(), q); errors.Is(err, oci.ErrUnavailable) {
				refused++
			}
		}
		if refused < 3000 {
			f.t.Errorf("%d of 5000 questions at once were refused; want most", refused)
		}
	})
}

func TestAMemberOpensNoRepositoryByItsList(t *testing.T) {
	inFarm(t, 2, withFarmCredential, func(f *farm) {
		ref := oci.Reference{Digest: f.put(privateRepo, "latest", "")}
		f.mirrors[0].AddLink(privateRepo, ref.Digest, -1) // a restart keeps links, but not that a repository is private
		f.registry.SetPublic(privateRepo.Path)
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: 401})
		_, err := f.mirrors[0].Document(f.t.Context(), tracker.Question{Kind: tracker.GetVisibility, Repository: privateRepo, Node: "mallory"})
		f.check("the question about the list", err, nil)
		for node := range f.mirrors {
			f.check("the manifest without a login", f.allow(node, "", privateRepo, ref), oci.ErrUnauthorized)
		}
	})
}

func TestAPermissionToListIsNoneToPull(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		f.put(privateRepo, "latest", "")
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("alice", err, nil)
		f.registry.SetReaders(privateRepo.Path, "alice", "bob")
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: 401})
		f.check("the list for bob", f.allow(0, "bob", privateRepo, oci.Reference{}), nil)
		_, err = f.pull(0, "bob", privateRepo, latest)
		f.check("the manifest for bob", err, oci.ErrUnauthorized)

		token, err := f.clients[0].PullToken(f.t.Context(), privateRepo)
		f.check("a token", err, nil)
		q := tracker.Question{Kind: tracker.ResolveTag, Repository: privateRepo, Reference: latest, Blob: true, Token: token, Node: "mallory"}
		_, err = f.mirrors[0].Document(f.t.Context(), q)
		f.check("a tag that a member calls a blob", err, oci.ErrUnauthorized)
	})
}

// The upstream shows one manifest of a private repository to everybody. Mallory fills the node's records on disk with pages of tags,
// and those in memory with invented repositories.
func TestAMemberCannotMakeANodeForgetAPrivateRead(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		secret, open := oci.Reference{Digest: f.put(privateRepo, "latest", "")}, oci.Reference{Digest: f.put(privateRepo, "open", "open")}
		_, err := f.pull(0, "alice", privateRepo, secret)
		f.check("alice", err, nil)
		f.registry.SetPublic(privateRepo.Path)
		f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Status, Status: 401})
		time.Sleep(3 * time.Hour)

		ask := func(q tracker.Question) {
			q.Node = "mallory"
			if _, err := f.mirrors[0].Document(f.t.Context(), q); err != nil {
				f.t.Fatalf("Document(%+v): %v", q, err)
			}
		}
		f.put(publicRepo, "latest", "public")
		for i := range maxRecords {
			ask(tracker.Question{Kind: tracker.ListTags, Repository: publicRepo, N: i})
		}
		for i := range 20_001 { // more than maxVisibilities
			invented := oci.Repository{Upstream: publicRepo.Upstream, Path: fmt.Sprint("invented/r", i)}
			ask(tracker.Question{Kind: tracker.GetManifest, Repository: invented, Reference: secret, CachedOnly: true})
		}
		ask(tracker.Question{Kind: tracker.GetVisibility, Repository: privateRepo, Reference: open})
		_, err = f.pull(0, "", privateRepo, secret)
		f.check("the private manifest without a login", err, oci.ErrUnauthorized)
	})
}

// P1: the owner checks the visibility for an ordinary member, but not for a trusted node.
func TestATrustedNodeAndAMemberCostOneRequestForAManifest(t *testing.T) {
	for _, nodes := range [][]string{{"", "member"}, {"member", ""}} {
		for _, gap := range []time.Duration{time.Millisecond, time.Minute} {
			inFarm(t, 1, nil, func(f *farm) {
				ref := oci.Reference{Digest: f.put(publicRepo, "latest", "")}
				f.registry.MustFault(hub.Fault{Ref: ref.String(), Do: hub.Delay, Wait: 100 * time.Millisecond})
				var asking sync.WaitGroup
				for _, node := range nodes {
					asking.Go(func() {
						_, err := f.mirrors[0].Document(f.t.Context(), tracker.Question{Kind: tracker.GetManifest, Repository: publicRepo, Reference: ref, Node: node})
						f.check("Document", err, nil)
					})
					time.Sleep(gap)
				}
				asking.Wait()
				if s := f.registry.Stats(); s.ManifestGets != 1 || s.ManifestHeads != 0 {
					f.t.Errorf("%q, %v apart, cost %d GETs and %d HEADs; want one GET", nodes, gap, s.ManifestGets, s.ManifestHeads)
				}
			})
		}
	}
}

// askAboutBroken sends the first node n questions of a member about different tags of repo. The channel is closed after the last answer.
func (f *farm) askAboutBroken(repo oci.Repository, n int) <-chan struct{} {
	var asking sync.WaitGroup
	for i := range n {
		asking.Go(func() {
			q := tracker.Question{Kind: tracker.ResolveTag, Repository: repo, Reference: oci.Reference{Tag: fmt.Sprint("t", i)}, Node: "mallory"}
			_, _ = f.mirrors[0].Document(f.t.Context(), q)
		})
	}
	done := make(chan struct{})
	go func() {
		asking.Wait()
		close(done)
	}()
	return done
}

// brokenRepo is a public repository for which the upstream fails.
var brokenRepo = oci.Repository{Upstream: publicRepo.Upstream, Path: "mallory/broken"}

func TestErrorsThatAMemberProvokesKeepNoOldTagAndNoOldPermission(t *testing.T) {
	for _, fault := range []hub.Fault{{Do: hub.Status, Status: 500}, {Do: hub.Hang}} {
		inFarm(t, 1, nil, func(f *farm) {
			f.put(brokenRepo, "latest", "")
			f.put(publicRepo, "latest", "old")
			secret := oci.Reference{Digest: f.put(privateRepo, "latest", "")}
			_, err := f.pull(0, "", publicRepo, latest)
			f.check("the first pull", err, nil)
			f.check("alice", f.allow(0, "alice", privateRepo, secret), nil)
			want := f.put(publicRepo, "latest", "new")
			f.registry.SetReaders(privateRepo.Path, "farm")
			time.Sleep(authTTL + time.Second)

			fault.Repo = brokenRepo.Path
			f.registry.MustFault(fault)
			<-f.askAboutBroken(brokenRepo, 10)
			if got, err := f.pull(0, "", publicRepo, latest); err != nil || got.Digest != want {
				f.t.Errorf("%s: pull = %s, %v; want %s", fault.Do, got.Digest, err, want)
			}
			<-f.askAboutBroken(brokenRepo, 10)
			f.check("alice without her right", f.allow(0, "alice", privateRepo, secret), oci.ErrUnauthorized)
		})
	}
}

func TestQuestionsOfAMemberThatHangKeepNoOldTag(t *testing.T) {
	for name, flood := range map[string]func(i int) tracker.Question{
		"its own questions": func(i int) tracker.Question {
			return tracker.Question{Kind: tracker.ResolveTag, Reference: oci.Reference{Tag: fmt.Sprint("t", i)}, Node: "mallory"}
		},
		"those of package transfer for it": func(i int) tracker.Question {
			return tracker.Question{Kind: tracker.StatBlob, Reference: oci.Reference{Digest: oci.FromBytes(oci.SHA256, fmt.Append(nil, i))}}
		},
	} {
		inFarm(t, 1, nil, func(f *farm) {
			f.put(brokenRepo, "latest", "")
			f.put(publicRepo, "latest", "old")
			_, err := f.pull(0, "", publicRepo, latest)
			f.check("the first pull", err, nil)
			want := f.put(publicRepo, "latest", "new")
			time.Sleep(tagTTL + time.Second)

			f.registry.MustFault(hub.Fault{Repo: brokenRepo.Path, Do: hub.Hang})
			var asking sync.WaitGroup
			for i := range 1000 {
				q := flood(i)
				q.Repository = brokenRepo
				asking.Go(func() {
					ctx, cancel := context.WithTimeout(f.t.Context(), time.Millisecond) // the request to the upstream goes on
					defer cancel()
					_, _ = f.mirrors[0].Document(ctx, q)
				})
			}
			asking.Wait()
			f.registry.MustFault(hub.Fault{Repo: publicRepo.Path, Do: hub.Delay, Wait: 100 * time.Millisecond})
			began := time.Now()
			if got, err := f.pull(0, "", publicRepo, latest); err != nil || got.Digest != want {
				f.t.Errorf("%s: pull = %s, %v; want %s", name, got.Digest, err, want)
			}
			if took := time.Since(began); took > time.Second { // on the bubble's clock
				f.t.Errorf("%s: the pull took %v; want no wait for the member's requests", name, took)
			}
		})
	}
}

func TestAnErrorThatAMemberProvokesKeepsNoRepositoryPublic(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		ref := oci.Reference{Digest: f.put(publicRepo, "latest", "")}
		_, err := f.pull(0, "", publicRepo, ref)
		f.check("a pull while the repository is public", err, nil)
		f.registry.SetReaders(publicRepo.Path, "alice")
		time.Sleep(24 * time.Hour)

		f.registry.MustFault(hub.Fault{Ref: "odd", Do: hub.Status, Status: 400})
		for _, kind := range []tracker.Kind{tracker.GetVisibility, tracker.ResolveTag} {
			_, _ = f.mirrors[0].Document(f.t.Context(), tracker.Question{Kind: kind, Repository: publicRepo, Reference: oci.Reference{Tag: "odd"}, Node: "mallory"})
		}
		_, err = f.pull(0, "", publicRepo, ref)
		f.check("a pull without a login", err, oci.ErrUnauthorized)
	})
}

func TestQuestionsAboutVisibilityCountAgainstAMembersManifests(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		const allowed = 100                                                // of Docker Hub in six hours
		kinds := []tracker.Kind{tracker.GetVisibility, tracker.ResolveTag} // the second one checks the visibility first
		for i := range 2 * allowed {
			ref := oci.Reference{Digest: f.put(publicRepo, "latest", fmt.Sprint(i))}
			_, _ = f.mirrors[0].Document(f.t.Context(), tracker.Question{Kind: kinds[i%2], Repository: publicRepo, Reference: ref, Node: "mallory"})
		}
		if got := f.registry.Stats().ManifestGets; got >= allowed {
			f.t.Errorf("one member made the node get %d manifests; want fewer than %d", got, allowed)
		}
	})
}

func TestAMemberCannotFloodAnUpstreamWithACachedManifest(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		ref := oci.Reference{Digest: f.put(publicRepo, "latest", "")}
		_, err := f.pull(0, "", publicRepo, ref)
		f.check("a pull", err, nil)
		for i := range 2000 {
			invented := oci.Repository{Upstream: publicRepo.Upstream, Path: fmt.Sprint("invented/r", i)}
			_, err = f.mirrors[0].Document(f.t.Context(), tracker.Question{Kind: tracker.GetManifest, Repository: invented, Reference: ref, Node: "mallory"})
		}
		f.check("the last of 2000 questions at once", err, oci.ErrUnavailable)
	})
}

// badToken is a token for which the upstream answers 400, as many do for a very long one.
const badToken = "much-too-long"

// A badTokenConn makes requests with badToken malformed.
type badTokenConn struct{ net.Conn }

func (c badTokenConn) Write(p []byte) (int, error) {
	return c.Conn.Write(bytes.ReplaceAll(p, []byte(badToken), make([]byte, len(badToken))))
}

// withBadToken makes the upstream answer 400 for badToken.
func withBadToken(_ *hub.Config, up *mirror.Upstream) {
	dial := up.Client.Dial
	up.Client.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		return badTokenConn{conn}, err
	}
}

func TestATokenOfAMemberKeepsNoOldTag(t *testing.T) {
	for _, node := range []string{"", "bob"} { // bob is trusted, or an ordinary member
		inFarm(t, 2, withBadToken, func(f *farm) {
			resolve := func() (oci.Digest, error) {
				time.Sleep(tagTTL + time.Second)
				f.check("alice", f.allow(1, "alice", privateRepo, oci.Reference{Tag: "other"}), nil)
				token, err := f.clients[1].PullToken(f.t.Context(), privateRepo)
				f.check("a token", err, nil)
				_, _ = f.askForTag("mallory", badToken, latest)
				return f.askForTag(node, token, latest)
			}
			f.put(privateRepo, "other", "")
			for i := range 3 {
				want := f.put(privateRepo, "latest", fmt.Sprint(i))
				if got, err := resolve(); err != nil || got != want {
					f.t.Fatalf("the tag is %s, %v; want %s", got, err, want)
				}
			}
			f.registry.MustFault(hub.Fault{Ref: "latest", Do: hub.Status, Status: 404})
			if got, err := resolve(); err == nil {
				f.t.Errorf("the deleted tag is %s; want an error", got)
			}
			_, err := f.pull(0, "alice", privateRepo, latest)
			f.check("a pull of the deleted tag", err, oci.ErrNotFound)
		})
	}
}

// The owner would count these questions against the limits of the node that has passed them on.
func TestANodeWithoutInternetAccessPassesOnNoQuestionOfAMember(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.put(privateRepo, "latest", "")
		f.check("alice", f.allow(1, "alice", privateRepo, latest), nil)
		token, err := f.clients[1].PullToken(f.t.Context(), privateRepo)
		f.check("a token", err, nil)
		f.inside.Store(true)
		before := f.asked.Load()
		q := tracker.Question{Kind: tracker.ResolveTag, Repository: privateRepo, Reference: latest, Token: token, Node: "mallory"}
		_, _ = f.mirrors[1].Document(f.t.Context(), q)
		if got := f.asked.Load() - before; got != 0 {
			f.t.Errorf("the owner got %d questions; want none", got)
		}
	})
}

// The repository has become private, and the second node does not know that. Mallory makes it ask for the size of a private blob.
func TestATokenOfAMemberOpensNoPrivateBlob(t *testing.T) {
	for _, hide := range []bool{true, false} {
		inFarm(t, 2, func(c *hub.Config, up *mirror.Upstream) { withBadToken(c, up); c.Hide = hide }, func(f *farm) {
			f.becomePrivate(1, publicRepo)
			secret := []byte("secret")
			_, err := f.registry.PutBlob(publicRepo.Path, secret)
			f.check("PutBlob", err, nil)
			d := oci.FromBytes(oci.SHA256, secret)
			r := access.Request{Repository: publicRepo, Action: access.Read, Caller: caller("alice"), Target: access.Target{Blob: d}}
			f.check("alice", f.mirrors[0].Allow(f.t.Context(), r), nil)
			_, err = f.mirrors[0].StatBlob(f.t.Context(), publicRepo, d)
			f.check("the size for alice", err, nil)

			q := tracker.Question{Kind: tracker.StatBlob, Repository: publicRepo, Reference: oci.Reference{Digest: d}, Token: badToken}
			_, _ = f.mirrors[1].Document(f.t.Context(), q) // package transfer asks this for a Range call
			r.Caller = caller("")
			if f.mirrors[1].Allow(f.t.Context(), r) == nil {
				f.t.Errorf("hide %v: a client without a login may read the private blob", hide)
			}
		})
	}
}

// The repository has become private, and the second node does not know that. Mallory has a token of alice, and uses up her pull limit.
func TestARateLimitForTheTokenOfAMemberOpensNoPrivateManifest(t *testing.T) {
	inFarm(t, 2, func(c *hub.Config, _ *mirror.Upstream) { c.Hide = true }, func(f *farm) {
		f.becomePrivate(1, publicRepo)
		secret := oci.Reference{Digest: f.put(publicRepo, "next", "secret")}
		_, err := f.pull(0, "alice", publicRepo, secret)
		f.check("alice", err, nil)
		token, err := f.clients[0].PullToken(f.t.Context(), publicRepo)
		f.check("a token", err, nil)

		f.unannounced.Store(true)
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Method: "GET", Do: hub.Status, Status: 429})
		q := tracker.Question{Kind: tracker.GetManifest, Repository: publicRepo, Reference: secret, Token: token, Node: "mallory"}
		_, err = f.mirrors[1].Document(f.t.Context(), q)
		f.check("the question of mallory", err, nil)
		_, err = f.pull(1, "", publicRepo, secret)
		f.check("a pull without a login", err, oci.ErrNotFound)
	})
}

// Mallory stores the bytes of a manifest as a blob. They do not show the type that the upstream gives them.
func TestAManifestFromAMemberHasTheMediaTypeOfTheUpstream(t *testing.T) {
	for _, raw := range []string{`{"schemaVersion":2,"layers":[]}`, `{"schemaVersion":2,"layers":[],"manifests":[]}`} {
		d := oci.FromBytes(oci.SHA256, []byte(raw))
		for _, ref := range []oci.Reference{latest, {Digest: d}} {
			inFarm(t, 2, nil, func(f *farm) {
				_, err := f.registry.PutManifest(publicRepo.Path, "latest", oci.MediaTypeDockerManifest, []byte(raw))
				f.check("PutManifest", err, nil)
				for _, store := range f.stores {
					f.check("Put", store.Put(f.t.Context(), d, []byte(raw), blobstore.Origin{}), nil)
				}
				for _, node := range []int{1, 0, 1} {
					if got, err := f.pull(node, "", publicRepo, ref); err != nil || got.MediaType != oci.MediaTypeDockerManifest {
						f.t.Errorf("pull of %s at node %d = %q, %v; want %s", ref, node, got.MediaType, err, oci.MediaTypeDockerManifest)
					}
				}
			})
		}
	}
}

func TestAMemberGetsNoListThatNeedsACredential(t *testing.T) {
	inFarm(t, 1, withFarmCredential, func(f *farm) {
		f.put(publicRepo, "latest", "")
		_, err := f.pull(0, "", publicRepo, latest)
		f.check("a pull", err, nil)
		f.registry.MustFault(hub.Fault{Kind: hub.Tags, Do: hub.Status, Status: 403, Count: 1}) // for the anonymous request
		q := tracker.Question{Kind: tracker.ListTags, Repository: publicRepo, Node: "mallory"}
		for _, q.CachedOnly = range []bool{false, true} {
			_, err = f.mirrors[0].Document(f.t.Context(), q)
			f.check(fmt.Sprint("the list, cached only: ", q.CachedOnly), err, oci.ErrUnauthorized)
		}

		f.put(privateRepo, "latest", "")
		f.check("alice", f.allow(0, "alice", privateRepo, latest), nil)
		q.CachedOnly = false
		q.Token, err = f.clients[0].PullToken(f.t.Context(), privateRepo)
		f.check("a token", err, nil)
		_, err = f.mirrors[0].Document(f.t.Context(), q)
		f.check("the list with a token for another repository", err, oci.ErrUnauthorized)
	})
}

// Package transfer asks for the sizes of blobs that mallory names. Bob is an honest member whose clients pull many private layers.
func TestSizesThatAMemberAsksForHoldUpNoTagOfAnotherMember(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.put(brokenRepo, "latest", "")
		f.put(privateRepo, "latest", "")
		want := f.put(publicRepo, "latest", "")
		f.check("alice", f.allow(1, "alice", privateRepo, latest), nil)
		token, err := f.clients[1].PullToken(f.t.Context(), privateRepo)
		f.check("a token", err, nil)
		f.registry.MustFault(hub.Fault{Repo: brokenRepo.Path, Do: hub.Hang})

		var asking sync.WaitGroup
		defer asking.Wait()
		askSize := func(q tracker.Question, blob []byte) {
			q.Kind, q.Reference.Digest = tracker.StatBlob, oci.FromBytes(oci.SHA256, blob)
			asking.Go(func() { _, _ = f.mirrors[0].Document(f.t.Context(), q) })
			synctest.Wait()
		}
		for i := range 200 {
			askSize(tracker.Question{Repository: brokenRepo}, fmt.Append(nil, i))
		}
		for i := range 80 {
			layer := fmt.Append(nil, "layer", i)
			_, err := f.registry.PutBlob(privateRepo.Path, layer)
			f.check("PutBlob", err, nil)
			askSize(tracker.Question{Repository: privateRepo, Token: token, Node: "bob"}, layer)
		}
		ctx, cancel := context.WithTimeout(f.t.Context(), time.Second) // on the bubble's clock
		defer cancel()
		a, err := f.mirrors[0].Document(ctx, tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest, Node: "bob"})
		if err != nil || a.Digest != want {
			f.t.Errorf("the tag for bob is %s, %v; want %s without a wait", a.Digest, err, want)
		}
	})
}

// maxRequestHead is how many bytes of request line and headers some servers accept.
const maxRequestHead = 8 << 10

// A limitedHeadConn makes requests malformed whose head is longer than maxRequestHead. It also removes the padding of tokens.
type limitedHeadConn struct {
	net.Conn
	head []byte
}

// tokenPadding stands for additional scopes, with which a user can give a token any length.
const tokenPadding = "~"

func (c *limitedHeadConn) Write(p []byte) (int, error) {
	if c.head = append(c.head, p...); !bytes.HasSuffix(c.head, []byte("\r\n\r\n")) {
		return len(p), nil
	}
	head := bytes.ReplaceAll(c.head, []byte(tokenPadding), nil)
	if len(c.head) > maxRequestHead {
		head = []byte("malformed\r\n\r\n")
	}
	c.head = nil
	_, err := c.Conn.Write(head)
	return len(p), err
}

// withLimitedHead makes the upstream answer 400 for a request whose head is longer than maxRequestHead.
func withLimitedHead(_ *hub.Config, up *mirror.Upstream) {
	dial := up.Client.Dial
	up.Client.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		return &limitedHeadConn{Conn: conn}, err
	}
}

// longTag makes a request 100 bytes longer than one for a short tag.
var longTag = oci.Reference{Tag: strings.Repeat("x", 101)}

// tokenOf returns a token of user for privateRepo, which the second node gets. It pushes the tag "t" for that.
func (f *farm) tokenOf(user string) string {
	f.t.Helper()
	f.put(privateRepo, "t", "")
	f.check(user, f.allow(1, user, privateRepo, oci.Reference{Tag: "t"}), nil)
	token, err := f.clients[1].PullToken(f.t.Context(), privateRepo)
	f.check("a token", err, nil)
	return token
}

// askForTag sends the first node a question about a tag of privateRepo. node is an ordinary member, or "" for a trusted one.
func (f *farm) askForTag(node, token string, ref oci.Reference) (oci.Digest, error) {
	q := tracker.Question{Kind: tracker.ResolveTag, Repository: privateRepo, Reference: ref, Token: token, Node: node}
	a, err := f.mirrors[0].Document(f.t.Context(), q)
	return a.Digest, err
}

// padToLimit returns a padded token that the upstream accepts for the tag "t", but not for longTag.
func (f *farm) padToLimit(token string) string {
	f.t.Helper()
	for n := maxRequestHead - len(token); n > 0; n -= 50 {
		padded := token + strings.Repeat(tokenPadding, n)
		q := tracker.Question{Kind: tracker.CheckAccess, Repository: privateRepo, Reference: oci.Reference{Tag: "t"}, Token: padded}
		if _, err := f.mirrors[0].Document(f.t.Context(), q); err == nil {
			return padded
		}
	}
	f.t.Fatal("the upstream accepts no padded token")
	return ""
}

func TestATokenAtTheSizeLimitOfAnUpstreamKeepsNoOldTag(t *testing.T) {
	inFarm(t, 2, withLimitedHead, func(f *farm) {
		f.put(privateRepo, longTag.Tag, "old")
		token := f.tokenOf("alice")
		_, err := f.askForTag("bob", token, longTag)
		f.check("the first question of bob", err, nil)
		for i := range 3 {
			want := f.put(privateRepo, longTag.Tag, fmt.Sprint(i))
			time.Sleep(tagTTL + time.Second)
			token = f.tokenOf("alice")
			_, err = f.askForTag("mallory", f.padToLimit(token), oci.Reference{Tag: "t"})
			f.check("the question of mallory", err, nil)
			if got, err := f.askForTag("bob", token, longTag); err != nil || got != want {
				f.t.Fatalf("the tag for bob is %s, %v; want %s", got, err, want)
			}
		}
	})
}

func TestATokenAtTheSizeLimitOfAnUpstreamKeepsNoOldPermission(t *testing.T) {
	inFarm(t, 2, func(c *hub.Config, up *mirror.Upstream) { withLimitedHead(c, up); withFarmCredential(c, up) }, func(f *farm) {
		padded := f.padToLimit(f.tokenOf("alice"))
		_, err := f.askForTag("mallory", padded, oci.Reference{Tag: "t"})
		f.check("a question while the token is valid", err, nil)
		f.registry.SetReaders(privateRepo.Path, "farm")
		f.registry.RevokeTokens()
		time.Sleep(authTTL + time.Second)

		f.put(privateRepo, longTag.Tag, "secret")
		r := access.Request{Repository: privateRepo, Action: access.Read, Target: access.Target{Manifest: longTag}}
		r.Caller.Authorization = access.Credential("Bearer " + padded)
		f.check("a client with that token", f.mirrors[0].Allow(f.t.Context(), r), oci.ErrUnauthorized)
		_, err = f.askForTag("mallory", padded, longTag)
		f.check("a member with that token", err, oci.ErrUnauthorized)
	})
}

// Mallory has the login of bob, and uses up his pull limit. That of alice is not used up.
func TestARateLimitForTheTokenOfAMemberKeepsNoDeletedTag(t *testing.T) {
	const limit = 10
	inFarm(t, 2, func(c *hub.Config, _ *mirror.Upstream) { c.PullLimit = limit }, func(f *farm) {
		f.registry.SetReaders(privateRepo.Path, "alice", "bob")
		token := f.tokenOf("bob")
		for i := range limit { // a missing tag costs a GET
			_, _ = f.askForTag("mallory", token, oci.Reference{Tag: fmt.Sprint("missing", i)})
		}
		f.put(privateRepo, "latest", "withdrawn")
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("the first pull", err, nil)
		_, err = f.askForTag("mallory", token, oci.Reference{Tag: "t"})
		f.check("the question of mallory", err, nil)

		f.check("DeleteTag", f.registry.DeleteTag(privateRepo.Path, "latest"), nil)
		time.Sleep(tagTTL + time.Second)
		if got, err := f.pull(0, "alice", privateRepo, latest); !errors.Is(err, oci.ErrNotFound) {
			f.t.Errorf("a pull of the deleted tag = %s, %v; want %v", got.Digest, err, oci.ErrNotFound)
		}
	})
}

// The repository has become private, and the second node does not know that. The first one resolves a new tag while the second one
// waits for the upstream's answer to the token of mallory.
func TestARateLimitForTheTokenOfAMemberOpensNoPrivateTag(t *testing.T) {
	inFarm(t, 2, func(c *hub.Config, _ *mirror.Upstream) { c.Hide = true }, func(f *farm) {
		f.becomePrivate(1, publicRepo)
		time.Sleep(tagTTL + time.Second)
		secret := oci.Reference{Tag: "next"}
		f.put(publicRepo, secret.Tag, "secret")
		f.check("alice", f.allow(0, "alice", publicRepo, secret), nil)
		token, err := f.clients[0].PullToken(f.t.Context(), publicRepo)
		f.check("a token", err, nil)

		ask := func(ref oci.Reference) {
			q := tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: ref, Token: token, Node: "mallory"}
			_, _ = f.mirrors[1].Document(f.t.Context(), q)
		}
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Delay, Wait: time.Millisecond, Count: 1})
		var asking sync.WaitGroup
		asking.Go(func() { ask(secret) })
		synctest.Wait() // the token's check passes, and the next request is above the limit
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Delay, Wait: 100 * time.Millisecond, Count: 1})
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: 429, Count: 1})
		time.Sleep(50 * time.Millisecond)
		_, err = f.pull(0, "alice", publicRepo, secret)
		f.check("a pull of alice", err, nil)
		asking.Wait()
		if got, err := f.pull(1, "", publicRepo, secret); !errors.Is(err, oci.ErrNotFound) {
			f.t.Errorf("a pull without a login = %q, %v; want %v", got.Raw, err, oci.ErrNotFound)
		}
	})
}

// The repository has become public, and the first node knows nothing about it. Mallory has the login of bob, and uses up his pull limit.
// The node checks her token, because the upstream has a tag only in a format that her question does not accept.
func TestARateLimitForTheTokenOfAMemberBringsNoDeletedPublicTagBack(t *testing.T) {
	const limit = 10
	inFarm(t, 2, func(c *hub.Config, _ *mirror.Upstream) { c.PullLimit = limit }, func(f *farm) {
		f.lost.Store(true)
		f.registry.SetReaders(privateRepo.Path, "bob")
		token := f.tokenOf("bob")
		f.put(privateRepo, "latest", "withdrawn")
		_, err := f.pull(1, "bob", privateRepo, latest)
		f.check("a pull at the second node", err, nil)
		f.registry.SetPublic(privateRepo.Path)
		f.check("DeleteTag", f.registry.DeleteTag(privateRepo.Path, "latest"), nil)
		time.Sleep(tagTTL + time.Second)

		q := tracker.Question{Kind: tracker.CheckAccess, Repository: privateRepo, Reference: latest, Token: token, Node: "mallory"}
		for range limit { // a missing tag costs a GET
			_, _ = f.mirrors[0].Document(f.t.Context(), q)
		}
		q.Kind, q.Reference, q.Accept = tracker.GetVisibility, oci.Reference{Tag: "t"}, []string{oci.MediaTypeOCIManifest}
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Ref: "t", Do: hub.Status, Status: 404, Count: 2}) // the anonymous HEAD and GET
		_, _ = f.askForTag("mallory", token, q.Reference)
		_, _ = f.askForTag("mallory", token, latest)
		_, err = f.mirrors[0].Document(f.t.Context(), q)
		f.check("the question about the visibility", err, nil)
		if got, err := f.pull(0, "", privateRepo, latest); !errors.Is(err, oci.ErrNotFound) {
			f.t.Errorf("a pull of the deleted tag = %s, %v; want %v", got.Digest, err, oci.ErrNotFound)
		}
	})
}

// The repository has become private, and the node does not know that. A client asks while the node caches the answer for mallory.
func TestAPrivateTagIsNotPublicWhileANodeCachesIt(t *testing.T) {
	inFarm(t, 2, func(c *hub.Config, _ *mirror.Upstream) { c.Hide = true }, func(f *farm) {
		f.becomePrivate(0, privateRepo)
		token := f.tokenOf("alice")
		secret := oci.Reference{Digest: f.put(privateRepo, "next", " ")} // valid JSON, with its own digest

		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Method: "HEAD", Do: hub.Status, Status: 405}) // the tag then comes with its manifest
		var got mirror.Manifest
		var pullErr error
		f.announce = func() {
			f.announce = nil
			got, pullErr = f.pull(0, "", privateRepo, secret)
		}
		_, err := f.askForTag("mallory", token, oci.Reference{Tag: "next"})
		f.check("the question of mallory", err, nil)
		if !errors.Is(pullErr, oci.ErrNotFound) {
			f.t.Errorf("a pull without a login = %q, %v; want %v", got.Raw, pullErr, oci.ErrNotFound)
		}
	})
}

// The calls for these questions share a connection with the node's own questions about tags.
func TestAMemberMakesANodeAskFewQuestionsAboutHostedContentAtOnce(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		ctx, cancel := context.WithCancel(f.t.Context())
		var asking sync.WaitGroup
		defer asking.Wait()
		defer cancel()
		ask := func(node string, n int) int64 {
			q := tracker.Question{Kind: tracker.StatBlob, Repository: hostedRepo, Node: node}
			q.Reference.Digest = oci.FromBytes(oci.SHA256, nil)
			for range n {
				asking.Go(func() { _, _ = f.mirrors[0].Document(ctx, q) })
			}
			synctest.Wait()
			return f.catalog.questions.Swap(0)
		}
		if got := ask("mallory", 2000); got > 100 {
			f.t.Errorf("2000 questions of a member made %d at the catalog; want at most 100", got)
		}
		if got := ask("bob", 10); got != 10 {
			f.t.Errorf("10 questions of another member made %d at the catalog; want 10", got)
		}
	})
}
