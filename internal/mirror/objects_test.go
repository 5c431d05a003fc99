package mirror_test

import (
	"context"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// checkNot reports an error if a client without a login gets the manifest secret for the tag latest of privateRepo.
func (f *farm) checkNot(node int, secret oci.Digest) {
	f.t.Helper()
	if got, err := f.pull(node, "", privateRepo, latest); err == nil && got.Digest == secret {
		f.t.Errorf("a pull without a login at node %d = %q; want another manifest or an error", node, got.Raw[len(manifest):])
	}
}

// askAbout sends the first node mallory's question about the visibility of a manifest of privateRepo.
func (f *farm) askAbout(ref oci.Reference) {
	q := tracker.Question{Kind: tracker.GetVisibility, Repository: privateRepo, Reference: ref, Node: "mallory"}
	_, _ = f.mirrors[0].Document(f.t.Context(), q)
}

// withPublicTag has alice read the private manifest "earlier" at the first node. Then the node finds the tag latest public.
func (f *farm) withPublicTag() (earlier, public oci.Digest) {
	f.t.Helper()
	earlier = f.put(privateRepo, "earlier", "earlier")
	_, err := f.pull(0, "alice", privateRepo, oci.Reference{Digest: earlier})
	f.check("a pull of alice", err, nil)
	time.Sleep(tagTTL + time.Second)
	f.registry.SetPublic(privateRepo.Path)
	public = f.put(privateRepo, "latest", "public")
	f.askAbout(latest)
	_, err = f.pull(0, "", privateRepo, latest)
	f.check("a pull of the public tag", err, nil)
	time.Sleep(time.Second)
	return earlier, public
}

// The last private read is in memory only. Mallory pushes it out of there, as a restart would.
func TestAnAnswerAboutAPublicTagOpensNoLaterDigest(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		_, public := f.withPublicTag()
		f.registry.SetReaders(privateRepo.Path, "alice")
		f.registry.RevokeTokens()
		secret := f.put(privateRepo, "latest", "secret")
		time.Sleep(tagTTL + time.Second)
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("the second pull of alice", err, nil)

		time.Sleep(tagTTL + time.Second)
		f.registry.SetPublic(privateRepo.Path)
		f.askAbout(oci.Reference{Digest: public})
		q := tracker.Question{Kind: tracker.GetManifest, Reference: oci.Reference{Digest: public}, CachedOnly: true, Node: "mallory"}
		for i := range 20_000 {
			q.Repository = oci.Repository{Upstream: privateRepo.Upstream, Path: fmt.Sprint("mallory/", i)}
			_, _ = f.mirrors[0].Document(f.t.Context(), q)
		}
		f.limitOnce(latest)
		f.checkNot(0, secret)
	})
}

// An operator warms the tag on other hosts after it has moved to a private manifest. Mallory uses up the limit for anonymous requests.
func TestAnAnswerAboutAPublicTagOpensNoWarmedDigest(t *testing.T) {
	for node := range 2 {
		inFarm(t, 2, nil, func(f *farm) {
			secret, _ := f.withPublicTag()
			f.mirrors[0].Images().ExpireTag(oci.Image{Repository: privateRepo, Tag: "latest", Digest: secret}, time.Now())
			f.lost.Store(true)
			f.limitOnce(latest)
			f.checkNot(node, secret)
		})
	}
}

// The tag has moved from a manifest that only alice may read to one that the farm's credential reads.
func TestASharedTagOpensNoEarlierPrivateDigest(t *testing.T) {
	for node := range 2 {
		afterSharedPull(t, func(f *farm, _ oci.Digest) {
			secret := f.loseRight()
			time.Sleep(3 * time.Hour)
			_, err := f.pull(0, "alice", privateRepo, latest)
			f.check("a pull of alice", err, nil)
			time.Sleep(tagTTL + time.Second)
			f.registry.SetReaders(privateRepo.Path, "alice", "farm")
			f.registry.RevokeTokens()
			want := f.put(privateRepo, "latest", "shared again")
			f.askAbout(latest)

			f.registry.MustFault(hub.Fault{Ref: "latest", Do: hub.Status, Status: 429, Wait: tagTTL})
			if got, err := f.pull(node, "", privateRepo, latest); err != nil || got.Digest != want {
				f.t.Errorf("a pull at node %d = %s, %v; want %s, and never %s", node, got.Digest, err, want, secret.Digest)
			}
		})
	}
}

// The second node has missed that the repository is private, and has the manifest from elsewhere. The owner has only its link.
func TestTheVisibilityAtAHolderOpensNoManifestThatItHasNotLinked(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.becomePrivate(1, privateRepo)
		secret := oci.Reference{Digest: f.put(privateRepo, "latest", " ")}
		f.check("Put", f.stores[1].Put(f.t.Context(), secret.Digest, []byte(manifest+"\n "), blobstore.Origin{}), nil)
		time.Sleep(2 * tagTTL)
		f.check("the access check of alice", f.allow(0, "alice", privateRepo, latest), nil)
		_, err := f.mirrors[0].Manifest(f.t.Context(), privateRepo, latest, nil, true)
		f.check("a HEAD of alice", err, nil)
		time.Sleep(2 * tagTTL)
		f.checkClosed(1, secret)
	})
}

// Mallory delays the search for a manifest, and meanwhile makes another question hit the limit for anonymous requests.
func TestTheCredentialOfTheFarmMakesNoRepositoryPublicAgain(t *testing.T) {
	inFarm(t, 1, withFarmCredential, func(f *farm) {
		f.registry.SetPublic(privateRepo.Path)
		ref := oci.Reference{Digest: f.put(privateRepo, "latest", "")}
		f.check("the tag while it is public", f.allow(0, "", privateRepo, latest), nil)
		f.registry.SetReaders(privateRepo.Path, "alice", "farm")
		f.registry.RevokeTokens()
		time.Sleep(3 * time.Hour)

		f.search = func() {
			f.limitOnce(latest)
			f.askAbout(latest)
		}
		f.askAbout(ref)
		f.search = nil
		time.Sleep(time.Minute)
		f.checkClosed(0, ref)
	})
}

// The node counts the repository as public again. Bob's reads stand for those that mallory causes with her own account.
func TestPrivateReadsInOtherRepositoriesDeleteNoRecordOfOne(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		secret, _ := f.withPublicTag()
		f.registry.SetReaders(privateRepo.Path, "alice")
		f.registry.RevokeTokens()
		q := tracker.Question{Kind: tracker.GetManifest, Reference: oci.Reference{Digest: secret}, CachedOnly: true, Node: "mallory"}
		for i := range maxRecords {
			repo := oci.Repository{Upstream: privateRepo.Upstream, Path: fmt.Sprint("bob/", i)}
			f.registry.SetReaders(repo.Path, "bob")
			f.put(repo, "latest", "")
			f.check("the access check of bob", f.allow(0, "bob", repo, latest), nil)
		}
		for i := range 20_000 { // pushes the record out of memory
			q.Repository = oci.Repository{Upstream: privateRepo.Upstream, Path: fmt.Sprint("mallory/", i)}
			_, _ = f.mirrors[0].Document(f.t.Context(), q)
		}
		f.checkClosed(0, oci.Reference{Digest: secret})
	})
}

// runStore runs the store of node for a little more than a second. It writes its records to disk in that time.
func (f *farm) runStore(node int) {
	ctx, cancel := context.WithTimeout(f.t.Context(), 1100*time.Millisecond)
	defer cancel()
	_ = f.stores[node].Run(ctx)
}

// crash returns the index of a new node that starts with the files that node has now.
func (f *farm) crash(node int) int {
	f.t.Helper()
	dir := f.t.TempDir()
	f.check("CopyFS", os.CopyFS(dir, os.DirFS(f.dirs[node])), nil)
	f.mirrors = append(f.mirrors, f.start(dir))
	return len(f.mirrors) - 1
}

// The repository has become private, and the node does not know that. Mallory makes the node run out of memory after her question.
func TestAPrivateReadOutlastsACrash(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.becomePrivate(0, privateRepo)
		f.runStore(0)

		f.lost.Store(true) // the first node must not hear of the token
		secret := oci.Reference{Digest: f.put(privateRepo, "next", " ")}
		q := tracker.Question{Kind: tracker.GetManifest, Repository: privateRepo, Reference: secret, Token: f.tokenOf("alice"), Node: "mallory"}
		_, err := f.mirrors[0].Document(f.t.Context(), q)
		f.check("the question of mallory", err, nil)
		f.checkClosed(f.crash(0), secret)
	})
}
