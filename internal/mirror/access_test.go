package mirror_test

import (
	"errors"
	"net/http"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
)

func TestPermissionCostsNoExtraRequestForAPublicRepository(t *testing.T) {
	for name, c := range map[string]struct {
		change      func(*hub.Config, *mirror.Upstream)
		byTag       bool
		heads, gets int64
	}{
		"by tag":                           {nil, true, 1, 1},
		"by digest":                        {nil, false, 0, 1},
		"by digest, with farm credentials": {withFarmCredential, false, 1, 1}, // a GET of the farm has its own limit
	} {
		t.Run(name, func(t *testing.T) {
			inFarm(t, 2, c.change, func(f *farm) {
				ref := oci.Reference{Digest: f.put(publicRepo, "latest", "")}
				if c.byTag {
					ref = latest
				}
				for node := range f.mirrors {
					if m, err := f.pull(node, "", publicRepo, ref); err != nil || len(m.Raw) == 0 {
						t.Fatalf("pull at node %d = %d bytes, %v; want the manifest", node, len(m.Raw), err)
					}
				}
				if s := f.registry.Stats(); s.ManifestHeads != c.heads || s.ManifestGets != c.gets {
					t.Errorf("two nodes sent %d HEAD and %d GET; want %d and %d", s.ManifestHeads, s.ManifestGets, c.heads, c.gets)
				}
			})
		})
	}
}

func TestNothingIsReadForAClientThatMayNotReadIt(t *testing.T) {
	inFarm(t, 2, withFarmCredential, func(f *farm) {
		ref := oci.Reference{Digest: f.put(privateRepo, "latest", "")}
		for node := range f.mirrors {
			f.check("no credential", f.allow(node, "", privateRepo, latest), oci.ErrUnauthorized)
			f.check("bob", f.allow(node, "bob", privateRepo, ref), oci.ErrUnauthorized)
		}
		if n := f.registry.Stats().ByUser["farm"].Requests; n != 0 {
			t.Errorf("the farm's credential was used %d times for clients without permission; want 0", n)
		}
		for node := range f.mirrors {
			_, err := f.pull(node, "alice", privateRepo, latest)
			f.check("alice", err, nil)
			f.check("no credential after alice's pull", f.allow(node, "", privateRepo, ref), oci.ErrUnauthorized)
		}
	})
}

func TestAChangedVisibilityIsNoticedInTime(t *testing.T) {
	inFarm(t, 1, withFarmCredential, func(f *farm) {
		ref := oci.Reference{Digest: f.put(privateRepo, "latest", "")}
		f.check("private", f.allow(0, "", privateRepo, ref), oci.ErrUnauthorized)
		f.registry.SetPublic(privateRepo.Path)
		time.Sleep(tagTTL - time.Second)
		f.check("public, within the tag_ttl", f.allow(0, "", privateRepo, ref), oci.ErrUnauthorized)
		time.Sleep(2 * time.Second)
		f.check("public, after the tag_ttl", f.allow(0, "", privateRepo, ref), nil)
		f.registry.SetReaders(privateRepo.Path, "alice")
		f.registry.RevokeTokens()
		time.Sleep(3 * time.Hour)
		f.check("private again, three hours later", f.allow(0, "", privateRepo, ref), oci.ErrUnauthorized)
	})
}

func TestAHiddenRepositoryDoesNotExistForOthers(t *testing.T) {
	hide := func(c *hub.Config, up *mirror.Upstream) {
		withFarmCredential(c, up)
		c.Hide = true
	}
	inFarm(t, 2, hide, func(f *farm) {
		f.put(privateRepo, "latest", "")
		for node := range f.mirrors {
			f.check("no credential", f.allow(node, "", privateRepo, latest), oci.ErrNotFound)
			f.check("bob", f.allow(node, "bob", privateRepo, latest), oci.ErrNotFound)
			_, err := f.pull(node, "alice", privateRepo, latest)
			f.check("alice", err, nil)
			f.check("no credential after alice's pull", f.allow(node, "", privateRepo, latest), oci.ErrNotFound)
		}
	})
}

func TestAPermissionLastsWhileTheUpstreamIsDown(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		ref := oci.Reference{Digest: f.put(privateRepo, "latest", "")}
		_, err := f.pull(0, "alice", privateRepo, ref)
		f.check("alice", err, nil)
		f.registry.MustFault(hub.Fault{Do: hub.Down})
		time.Sleep(authTTL + authStale/2)
		_, err = f.pull(0, "alice", privateRepo, ref)
		f.check("alice within auth_stale", err, nil)
		f.check("bob", f.allow(0, "bob", privateRepo, ref), oci.ErrUnavailable)
		f.check("no credential", f.allow(0, "", privateRepo, ref), oci.ErrUnauthorized)
		time.Sleep(authStale)
		f.check("alice after auth_stale", f.allow(0, "alice", privateRepo, ref), oci.ErrUnavailable)
	})
}

func TestTheReadAfterAnAccessCheckCostsNoRequestEvenWithoutATTL(t *testing.T) {
	without := func(_ *hub.Config, up *mirror.Upstream) { up.TagTTL = 0 }
	inFarm(t, 2, without, func(f *farm) {
		f.put(publicRepo, "latest", "")
		for i := range 3 {
			want := f.put(publicRepo, "latest", strconv.Itoa(i))
			for node := range f.mirrors {
				if m, err := f.pull(node, "", publicRepo, latest); err != nil || m.Digest != want {
					t.Errorf("pull at node %d = %v, %v; want the tag's new digest %v", node, m.Digest, err, want)
				}
			}
		}
		if s := f.registry.Stats(); s.ManifestHeads != 6 || s.ManifestGets != 3 {
			t.Errorf("6 pulls without a tag_ttl sent %d HEAD and %d GET; want one HEAD for each, and 3 GET", s.ManifestHeads, s.ManifestGets)
		}
	})
}

func TestATagThatIsFoundMissingDuringARequestIsNotFound(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		f.put(publicRepo, "latest", "")
		ctx := access.WithCaller(f.t.Context(), access.Caller{Arrived: time.Now()})
		for _, what := range []string{"missing tag", "cached missing tag"} {
			_, err := f.mirrors[0].Manifest(ctx, publicRepo, oci.Reference{Tag: "missing"}, nil, false)
			f.check(what, err, oci.ErrNotFound)
		}
	})
}

func TestOnePublicObjectOpensNoPrivateContent(t *testing.T) {
	inFarm(t, 3, withFarmCredential, func(f *farm) {
		secret, open := oci.Reference{Digest: f.put(privateRepo, "latest", "")}, oci.Reference{Digest: f.put(privateRepo, "open", "open")}
		_, err := f.pull(1, "alice", privateRepo, secret)
		f.check("alice", err, nil)
		f.registry.SetPublic(privateRepo.Path)
		f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Status, Status: 401})
		for node := range f.mirrors { // the owner, alice's node, and another one
			time.Sleep(3 * time.Hour)
			f.check("the public manifest", f.allow(node, "", privateRepo, open), nil)
			f.check("the private manifest", f.allow(node, "", privateRepo, secret), oci.ErrUnauthorized)
		}
	})
}

func TestAPublicBlobGivesNoPermissionForItsRepository(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		f.put(privateRepo, "latest", "")
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("alice", err, nil)
		_, err = f.registry.PutBlob(privateRepo.Path, []byte("{}"))
		f.check("the push of a blob", err, nil)
		f.registry.SetPublic(privateRepo.Path)
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: 401})
		blob := access.Target{Blob: oci.FromBytes(oci.SHA256, []byte("{}"))}
		f.check("the blob for bob", f.mirrors[0].Allow(f.t.Context(), access.Request{Repository: privateRepo, Caller: caller("bob"), Target: blob}), nil)
		f.check("the manifest for bob", f.allow(0, "bob", privateRepo, latest), oci.ErrUnauthorized)
	})
}

func TestAMissingTagHidesNoOtherOneFromTheSameUser(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		f.put(privateRepo, "latest", "")
		f.check("no credential", f.allow(0, "", privateRepo, latest), oci.ErrUnauthorized)
		f.registry.MustFault(hub.Fault{Ref: "missing", Do: hub.Delay, Wait: time.Second})
		missing := make(chan error)
		go func() { missing <- f.allow(0, "alice", privateRepo, oci.Reference{Tag: "missing"}) }()
		synctest.Wait()
		f.check("the tag that exists", f.allow(0, "alice", privateRepo, latest), nil)
		f.check("the missing tag", <-missing, oci.ErrNotFound)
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

// The node has cached a private manifest for alice. Later the upstream shows everybody the rest of the repository.
func TestALostIndexOpensNoPrivateContent(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		secret, open := oci.Reference{Digest: f.put(privateRepo, "latest", "")}, oci.Reference{Digest: f.put(privateRepo, "open", "open")}
		_, err := f.pull(0, "alice", privateRepo, secret)
		f.check("alice", err, nil)
		pullBoth := func(when string, wantOpen, wantSecret error) {
			time.Sleep(3 * time.Hour)
			_, err := f.pull(0, "", privateRepo, open)
			f.check("the other manifest "+when, err, wantOpen)
			_, err = f.pull(0, "", privateRepo, secret)
			f.check("the private manifest "+when, err, wantSecret)
		}
		f.restartWithoutIndex()
		f.checkClosed(0, secret)
		pullBoth("in a private repository", oci.ErrUnauthorized, oci.ErrUnauthorized)

		f.registry.SetPublic(privateRepo.Path)
		f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Status, Status: 401})
		pullBoth("in a partly public repository, with the index", nil, oci.ErrUnauthorized)
		f.restartWithoutIndex()
		pullBoth("in a partly public repository, without the index", nil, oci.ErrUnauthorized)
	})
}

// What was public may be served for an hour, and nothing else may (P6).
func TestARepositoryThatBecomesPrivateClosesWithinAnHour(t *testing.T) {
	inFarm(t, 2, withFarmCredential, func(f *farm) {
		old, layer := oci.Reference{Digest: f.put(publicRepo, "latest", "old")}, f.putBlob(publicRepo, "old")
		_, err := f.pull(0, "", publicRepo, latest)
		f.check("a public tag", errors.Join(err, f.stat(0, "", publicRepo, layer)), nil)
		f.registry.SetReaders(publicRepo.Path, "alice", "farm")
		f.registry.RevokeTokens()
		added, addedLayer := oci.Reference{Digest: f.put(publicRepo, "latest", "new")}, f.putBlob(publicRepo, "new")
		_, err = f.pull(0, "alice", publicRepo, added)
		f.check("alice", errors.Join(err, f.stat(0, "alice", publicRepo, addedLayer)), nil)

		time.Sleep(59 * time.Minute)
		for node := range f.mirrors { // the second one must count the server's time too
			f.check("the old manifest within the hour", f.allow(node, "", publicRepo, old), nil)
			f.check("the old layer within the hour", f.stat(node, "", publicRepo, layer), nil)
			f.check("the tag", f.allow(node, "", publicRepo, latest), oci.ErrUnauthorized)
			f.check("the new manifest", f.allow(node, "", publicRepo, added), oci.ErrUnauthorized)
			f.check("the new layer", f.stat(node, "", publicRepo, addedLayer), oci.ErrUnauthorized)
		}
		time.Sleep(time.Minute)
		for _, when := range []string{"after the hour", "in a later outage"} {
			for node := range f.mirrors {
				f.check("the old manifest "+when, f.allow(node, "", publicRepo, old), oci.ErrUnauthorized)
				f.check("the old layer "+when, f.stat(node, "", publicRepo, layer), oci.ErrUnauthorized)
			}
			f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
			time.Sleep(2 * tagTTL)
		}
	})
}

// The store links a manifest to its repository, and that link outlasts the index (P6, P9).
func TestALostIndexOpensNothingInAnOutage(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		secret := oci.Reference{Digest: f.put(privateRepo, "latest", "")}
		_, err := f.pull(0, "alice", privateRepo, secret)
		f.check("alice", err, nil)
		f.restartWithoutIndex()
		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		f.check("no credential", f.allow(0, "", privateRepo, secret), oci.ErrUnavailable)
	})
}

func TestALongTagTTLKeepsNoTagPublicForMoreThanAnHour(t *testing.T) {
	inFarm(t, 1, func(_ *hub.Config, up *mirror.Upstream) { up.TagTTL = 24 * time.Hour }, func(f *farm) {
		f.becomePrivate(0, privateRepo)
		time.Sleep(time.Hour)
		f.check("no credential", f.allow(0, "", privateRepo, latest), oci.ErrUnauthorized)
	})
}

func TestAListThatNeedsACredentialIsNotPublic(t *testing.T) {
	inFarm(t, 2, withFarmCredential, func(f *farm) {
		d := f.put(publicRepo, "latest", "")
		f.check("a tag", f.allow(1, "", publicRepo, latest), nil)
		f.registry.SetReaders(publicRepo.Path, "alice", "farm")
		f.registry.RevokeTokens()
		for node, m := range f.mirrors {
			for _, user := range []string{"alice", "", "bob"} {
				want := oci.ErrUnauthorized
				if user == "alice" {
					want = nil
				}
				f.check("the tags for the user "+strconv.Quote(user), f.tags(node, user, publicRepo), want)
				_, err := m.Referrers(f.as(user), publicRepo, d, "")
				f.check("the referrers for the user "+strconv.Quote(user), err, want)
			}
		}
	})
}

func TestARightToListIsNoneToPull(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		f.put(privateRepo, "latest", "")
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("alice", err, nil)
		f.registry.SetReaders(privateRepo.Path, "alice", "bob")
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: 401})
		f.check("the list for bob", f.tags(0, "bob", privateRepo), nil)
		f.check("the manifest for bob", f.allow(0, "bob", privateRepo, latest), oci.ErrUnauthorized)

		f.registry.SetPublic(privateRepo.Path)
		time.Sleep(2 * tagTTL)
		f.check("the list for everybody", f.tags(0, "", privateRepo), nil)
		f.check("the manifest for everybody", f.allow(0, "", privateRepo, latest), oci.ErrUnauthorized)
	})
}

func TestATagThatMovesAfterTheAccessCheckOpensNoPrivateManifest(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		f.becomePrivate(0, privateRepo)
		f.put(privateRepo, "latest", "secret")
		ctx := f.as("")
		f.check("the access check", f.allowIn(ctx, 0, "", privateRepo, latest), nil)
		time.Sleep(tagTTL)
		_, err := f.pull(0, "alice", privateRepo, latest)
		f.check("alice", err, nil)
		got, err := f.mirrors[0].Manifest(ctx, privateRepo, latest, nil, false)
		if want := manifest + "\npublic"; err != nil || string(got.Raw) != want {
			f.t.Errorf("the read without a login = %q, %v; want %q", got.Raw, err, want)
		}
	})
}

func TestANodeWithoutEgressLetsAServerCheckItsClients(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.inside.Store(true)
		f.put(privateRepo, "latest", "")
		_, err := f.pull(1, "alice", privateRepo, latest)
		f.check("alice", err, nil)
		f.check("bob", f.allow(1, "bob", privateRepo, latest), oci.ErrUnauthorized)
		if f.checked.Load() != 1 {
			f.t.Errorf("the server has checked %d tokens; want alice's", f.checked.Load())
		}
	})
}

func TestOnlyRepositoriesWithoutPrivatePullsAreKnownAsPublic(t *testing.T) {
	inFarm(t, 1, nil, func(f *farm) {
		m := f.mirrors[0]
		before := m.KnownPublic(privateRepo)
		f.becomePrivate(0, privateRepo)
		public := m.KnownPublic(privateRepo)
		f.check("alice", f.allow(0, "alice", privateRepo, oci.Reference{Digest: f.put(privateRepo, "next", "")}), nil)
		f.check("the cached tag", f.allow(0, "", privateRepo, latest), nil)
		if after := m.KnownPublic(privateRepo); before || !public || after {
			f.t.Errorf("KnownPublic at first, after a public and after a private pull = %t, %t, %t; want false, true, false", before, public, after)
		}
	})
}

// P6.
func TestAKeptImageOutlivesItsDeletionButNotItsRefusal(t *testing.T) {
	for _, keeps := range []bool{true, false} {
		inFarm(t, 2, nil, func(f *farm) {
			f.keeps = keeps
			f.registry.SetPublic(privateRepo.Path)
			ref := oci.Reference{Digest: f.put(privateRepo, "latest", "")}
			_, err := f.pull(0, "", privateRepo, ref)
			f.check("the first pull", err, nil)

			deleted := f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: http.StatusNotFound})
			time.Sleep(3 * time.Hour)
			_, err = f.pull(1, "", privateRepo, ref)
			f.check("a pull after the deletion", err, map[bool]error{false: oci.ErrNotFound}[keeps])

			f.check("the end of the deletion", f.registry.ClearFault(deleted), nil)
			f.registry.SetReaders(privateRepo.Path, "farm")
			f.registry.RevokeTokens()
			time.Sleep(3 * time.Hour)
			f.checkClosed(1, ref)
		})
	}
}
