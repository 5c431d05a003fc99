package mirror_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// becomePrivate makes a node pull the tag latest of repo while repo is public. After that, only alice may read repo. No node knows that yet.
func (f *farm) becomePrivate(node int, repo oci.Repository) {
	f.t.Helper()
	f.registry.SetPublic(repo.Path)
	f.put(repo, "latest", "public")
	_, err := f.pull(node, "", repo, latest)
	f.check("a pull while the repository is public", err, nil)
	f.registry.SetReaders(repo.Path, "alice")
	f.registry.RevokeTokens()
}

// afterBecomingPrivate runs test twice in a farm of three nodes, with the tag and the digest of a new manifest in privateRepo. The first
// two nodes have seen the repository while it was public. Now only alice may read it, and token is hers. With shared, the
// configuration shares the repository. The farm has no credential.
func afterBecomingPrivate(t *testing.T, shared bool, test func(f *farm, secret oci.Reference, token string)) {
	t.Helper()
	pattern, err := access.ParsePattern(privateRepo.Path)
	if err != nil {
		t.Fatal(err)
	}
	configure := func(c *hub.Config, up *mirror.Upstream) {
		if c.Hide = true; shared {
			up.Shared = []access.Pattern{pattern}
		}
	}
	for _, byTag := range []bool{true, false} {
		inFarm(t, 3, configure, func(f *farm) {
			f.becomePrivate(1, privateRepo)
			secret := oci.Reference{Digest: f.put(privateRepo, "next", "secret")}
			if byTag {
				secret = oci.Reference{Tag: "next"}
			}
			f.check("alice", f.allow(2, "alice", privateRepo, secret), nil)
			token, err := f.clients[2].PullToken(f.t.Context(), privateRepo)
			f.check("a token", err, nil)
			time.Sleep(time.Second)
			test(f, secret, token)
		})
	}
}

// checkClosed reports an error if a node gives a manifest of privateRepo to a client without a login.
func (f *farm) checkClosed(node int, ref oci.Reference) {
	f.t.Helper()
	if got, err := f.pull(node, "", privateRepo, ref); err == nil {
		f.t.Errorf("a pull of %s without a login at node %d = %q; want an error", ref, node, got.Raw[len(manifest):])
	}
}

// sendToken gives the first node a token of mallory, with a question for a tag of privateRepo that does not exist.
func (f *farm) sendToken(token string) {
	_, _ = f.askForTag("mallory", token, oci.Reference{Tag: "missing"})
}

// Mallory uses up the limit for anonymous requests, and sends the owner a valid token.
func TestATokenOfAMemberReadsNothingForAnAnonymousClient(t *testing.T) {
	for _, c := range []struct {
		node   int
		shared bool
	}{{0, false}, {1, false}, {1, true}} {
		afterBecomingPrivate(t, c.shared, func(f *farm, secret oci.Reference, token string) {
			f.sendToken(token)
			f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Status, Status: 429, Wait: tagTTL, Count: 1})
			f.checkClosed(c.node, secret)
		})
	}
}

// Mallory uses up the limit for anonymous requests, and asks the owner for content that only alice's node has read.
func TestPrivateContentOfAnotherNodeStaysPrivateAfterARateLimit(t *testing.T) {
	afterBecomingPrivate(t, false, func(f *farm, secret oci.Reference, _ string) {
		f.lost.Store(true)
		_, err := f.pull(2, "alice", privateRepo, secret)
		f.check("a pull of alice", err, nil)
		f.lost.Store(false)
		f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Status, Status: 429, Wait: tagTTL, Count: 1})
		q := tracker.Question{Kind: tracker.GetVisibility, Repository: privateRepo, Reference: secret, Node: "mallory"}
		_, _ = f.mirrors[0].Document(f.t.Context(), q)
		f.checkClosed(2, secret)
		f.checkClosed(0, secret)
	})
}

// Mallory makes the second node read the content, while that node waits for the owner's answer about an anonymous client.
func TestAPrivateReadCountsForAnAccessCheckThatIsUnderWay(t *testing.T) {
	afterBecomingPrivate(t, false, func(f *farm, secret oci.Reference, token string) {
		f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Delay, Wait: time.Second, Count: 1})
		f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Status, Status: 429, Wait: tagTTL, Count: 1})
		done := make(chan struct{})
		go func() {
			defer close(done)
			f.checkClosed(1, secret)
		}()
		synctest.Wait()
		q := tracker.Question{Kind: tracker.GetManifest, Repository: privateRepo, Reference: secret, Token: token, Node: "mallory"}
		if secret.Tag != "" {
			q.Kind = tracker.ResolveTag
		}
		_, err := f.mirrors[1].Document(f.t.Context(), q)
		f.check("the question of mallory", err, nil)
		<-done
	})
}

// The tag has moved to private content, and mallory has sent its owner a valid token.
func TestATagThatExpiresAfterTheAccessCheckOpensNoPrivateManifest(t *testing.T) {
	afterBecomingPrivate(t, false, func(f *farm, _ oci.Reference, token string) {
		f.put(privateRepo, "latest", "secret")
		f.sendToken(token)
		ctx := access.WithCaller(f.t.Context(), access.Caller{Arrived: time.Now()})
		f.check("the access check", f.allowIn(ctx, 1, "", privateRepo, latest), nil)
		time.Sleep(tagTTL)
		got, err := f.mirrors[1].Manifest(ctx, privateRepo, latest, nil, false)
		if want := manifest + "\npublic"; err != nil || string(got.Raw) != want {
			f.t.Errorf("the read without a login = %q, %v; want %q", got.Raw, err, want)
		}
	})
}

// An operator warms the image on the third node only, and all nodes learn its tag. Mallory uses up the limit for anonymous requests.
func TestAWarmedPrivateTagStaysPrivateOnOtherHosts(t *testing.T) {
	afterBecomingPrivate(t, false, func(f *farm, secret oci.Reference, _ string) {
		f.lost.Store(true)
		warmed, err := f.pull(2, "alice", privateRepo, secret)
		f.check("a pull at the third node", err, nil)
		f.lost.Store(false)
		time.Sleep(time.Second)
		for _, m := range f.mirrors {
			m.Images().ExpireTag(oci.Image{Repository: privateRepo, Tag: "next", Digest: warmed.Digest}, time.Now())
		}
		f.registry.MustFault(hub.Fault{Ref: "next", Do: hub.Status, Status: 429, Wait: tagTTL})
		f.checkClosed(1, oci.Reference{Tag: "next"})
	})
}

// A member makes the node read a range of a public blob. The signed URL of that blob stays valid after the repository has become private.
func TestACachedRedirectMakesNoRepositoryPublicAgain(t *testing.T) {
	const ttl = 10 * time.Second
	inFarm(t, 1, func(cfg *hub.Config, up *mirror.Upstream) { cfg.CDNURL, up.TagTTL = "http://cdn.test", ttl }, func(f *farm) {
		f.registry.SetPublic(privateRepo.Path)
		image, layer := oci.Reference{Digest: f.put(privateRepo, "latest", "")}, []byte("layer")
		_, err := f.registry.PutBlob(privateRepo.Path, layer)
		f.check("PutBlob", err, nil)
		_, err = f.pull(0, "", privateRepo, latest)
		f.check("a pull of the public image", err, nil)
		time.Sleep(ttl + time.Second)
		d := oci.FromBytes(oci.SHA256, layer)
		body, err := f.sources[0].Blob(f.t.Context(), transfer.Reader{Repository: privateRepo, Node: "mallory"}, d, 0, 1)
		if err != nil {
			f.t.Fatal(err)
		}
		_ = body.Close()

		f.registry.SetReaders(privateRepo.Path, "alice")
		f.registry.RevokeTokens()
		f.check("the tag of the private image", f.allow(0, "", privateRepo, latest), oci.ErrUnauthorized)
		time.Sleep(ttl + time.Second)
		q := tracker.Question{Kind: tracker.GetVisibility, Repository: privateRepo, Reference: oci.Reference{Digest: d}, Blob: true, Node: "mallory"}
		_, _ = f.mirrors[0].Document(f.t.Context(), q)
		f.check("its manifest after the question of a member", f.allow(0, "", privateRepo, image), oci.ErrUnauthorized)
	})
}

// The tag was pinned while the repository was public. Only the farm's credential can read its present manifest.
func TestAPinThatEndsAfterTheAccessCheckOpensNoPrivateManifest(t *testing.T) {
	for node := range 2 {
		inFarm(t, 2, withFarmCredential, func(f *farm) {
			f.registry.SetPublic(privateRepo.Path)
			want := f.put(privateRepo, "latest", "")
			_, err := f.pull(node, "", privateRepo, oci.Reference{Digest: want})
			f.check("a pull while the repository is public", err, nil)
			f.registry.SetReaders(privateRepo.Path, "farm")
			f.registry.RevokeTokens()
			f.put(privateRepo, "latest", "secret")

			f.pinned = func() (oci.Digest, bool) {
				f.pinned = nil
				return want, true
			}
			if got, err := f.pull(node, "", privateRepo, latest); err != nil || got.Digest != want {
				f.t.Errorf("a pull without a login at node %d = %s, %v; want the pinned digest %s", node, got.Digest, err, want)
			}
			f.checkClosed(node, latest)
		})
	}
}
