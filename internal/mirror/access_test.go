package mirror_test

import (
	"errors"
	"fmt"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

var latest = oci.Reference{Tag: "latest"}

// withFarmCredential gives the farm a credential that can read the private repository.
func withFarmCredential(_ *hub.Config, up *mirror.Upstream) {
	up.Client.Username, up.Client.Password = "farm", "f"
}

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

// A link to a manifest of a private repository must not make the farm's credential answer for an anonymous client.
func TestALinkDoesNotMakeARepositoryPublic(t *testing.T) {
	inFarm(t, 1, withFarmCredential, func(f *farm) {
		d := f.put(privateRepo, "latest", "")
		f.mirrors[0].AddLink(privateRepo, d, -1)
		f.check("no credential", f.allow(0, "", privateRepo, oci.Reference{Digest: d}), oci.ErrUnauthorized)
	})
}

// A remembered answer covers only content that was known while the repository was public.
func TestNewContentOfARepositoryThatBecamePrivateIsNotServed(t *testing.T) {
	inFarm(t, 2, withFarmCredential, func(f *farm) {
		old := oci.Reference{Digest: f.put(publicRepo, "latest", "old")}
		for node := range f.mirrors {
			_, err := f.pull(node, "", publicRepo, latest)
			f.check("pull of a public tag", err, nil)
		}
		f.registry.SetReaders(publicRepo.Path, "alice", "farm")
		f.registry.RevokeTokens()
		f.check("old digest", f.allow(1, "", publicRepo, old), nil)
		added := oci.Reference{Digest: f.put(publicRepo, "latest", "new")}
		_, err := f.pull(0, "alice", publicRepo, added)
		f.check("alice", err, nil)
		f.check("new digest, which the farm has now", f.allow(1, "", publicRepo, added), oci.ErrUnauthorized)
		f.check("old digest, once the change is known", f.allow(1, "", publicRepo, old), oci.ErrUnauthorized)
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
		_ = f.allow(0, "", privateRepo, ref) // starts a question and does not wait for it
		synctest.Wait()
		time.Sleep(time.Second)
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

func TestPublicContentIsServedWhileTheUpstreamIsDown(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.put(publicRepo, "latest", "")
		_, err := f.pull(0, "", publicRepo, latest)
		f.check("pull at the owner", err, nil)
		f.registry.MustFault(hub.Fault{Do: hub.Down})
		time.Sleep(24 * time.Hour)
		for node := range f.mirrors { // the second one has never heard of the repository
			m, err := f.pull(node, "", publicRepo, latest)
			if err != nil || !m.Stale {
				t.Errorf("pull at node %d a day later = %+v, %v; want the last known manifest, marked as stale", node, m, err)
			}
		}
	})
}

func TestAnswersOfANodeThatLosesItsTrustAreDropped(t *testing.T) {
	for _, revoked := range []bool{false, true} {
		inFarm(t, 2, nil, func(f *farm) {
			f.put(publicRepo, "latest", "")
			_, err := f.pull(1, "", publicRepo, latest)
			f.check("pull through the first node", err, nil)
			f.registry.MustFault(hub.Fault{Do: hub.Down})
			time.Sleep(2 * tagTTL)
			f.revoked.Store(revoked)
			m, err := f.pull(1, "", publicRepo, latest)
			if got := err == nil && m.Stale; got == revoked {
				t.Errorf("pull of a tag that a node has passed on = %+v, %v; want it served unless the node was revoked (%v)", m, err, revoked)
			}
		})
	}
}

func TestAPermissionThatARevokedNodeHasPassedOnIsDropped(t *testing.T) {
	for _, revoked := range []bool{false, true} {
		inFarm(t, 2, nil, func(f *farm) {
			f.put(privateRepo, "latest", "")
			f.revoked.Store(true)
			f.check("no credential, without the first node", f.allow(1, "", privateRepo, latest), oci.ErrUnauthorized)
			f.revoked.Store(false)
			f.inside.Store(true)
			f.check("alice, through the first node", f.allow(1, "alice", privateRepo, latest), nil)
			f.registry.MustFault(hub.Fault{Do: hub.Down})
			f.revoked.Store(revoked)
			want := error(nil)
			if revoked {
				want = oci.ErrUnavailable
			}
			f.check(fmt.Sprintf("alice, while the upstream is down (first node revoked: %v)", revoked), f.allow(1, "alice", privateRepo, latest), want)
		})
	}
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

func TestAnOpenListOpensNoPrivateContent(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		ref := oci.Reference{Digest: f.put(privateRepo, "latest", "")}
		for node := range f.mirrors {
			_, err := f.pull(node, "alice", privateRepo, ref)
			f.check("alice", err, nil)
		}
		f.registry.SetPublic(privateRepo.Path)
		f.registry.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Status, Status: 401})
		time.Sleep(3 * time.Hour)
		for node := range f.mirrors {
			f.check("the list", f.allow(node, "", privateRepo, oci.Reference{}), nil)
		}
		for node := range f.mirrors {
			f.check("the manifest", f.allow(node, "", privateRepo, ref), oci.ErrUnauthorized)
		}
	})
}

func TestReferrersOfARepositoryThatBecamePrivateAreRefused(t *testing.T) {
	inFarm(t, 1, withFarmCredential, func(f *farm) {
		d := f.put(publicRepo, "latest", "")
		_, err := f.pull(0, "", publicRepo, latest)
		f.check("pull of a public tag", err, nil)
		f.registry.SetReaders(publicRepo.Path, "farm")
		f.registry.RevokeTokens()
		time.Sleep(10 * time.Minute)
		err = f.mirrors[0].Allow(f.t.Context(), access.Request{Repository: publicRepo, Action: access.Read, Subject: d})
		f.check("referrers", err, oci.ErrUnauthorized)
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

func TestAListThatNeedsACredentialIsNotPublic(t *testing.T) {
	inFarm(t, 2, withFarmCredential, func(f *farm) {
		f.put(publicRepo, "latest", "")
		f.check("a tag", f.allow(1, "", publicRepo, latest), nil)
		f.registry.SetReaders(publicRepo.Path, "alice", "farm")
		f.registry.RevokeTokens()
		for node := range f.mirrors {
			for user, want := range map[string]error{"": oci.ErrUnauthorized, "bob": oci.ErrUnauthorized, "alice": nil} {
				f.check("the access check", f.allow(node, user, publicRepo, oci.Reference{}), nil)
				_, err := f.mirrors[node].Tags(access.WithCaller(f.t.Context(), caller(user)), publicRepo, 0, "")
				f.check("the list for the user "+strconv.Quote(user), err, want)
			}
		}
	})
}

func TestARateLimitOpensNoNewPrivateContent(t *testing.T) {
	inFarm(t, 2, withFarmCredential, func(f *farm) {
		old := f.put(publicRepo, "latest", "")
		_, err := f.pull(1, "", publicRepo, latest)
		f.check("pull of a public tag", err, nil)
		f.registry.SetReaders(publicRepo.Path, "farm")
		f.registry.RevokeTokens()
		added := f.put(publicRepo, "latest", "new")
		limitNextRequest := func(ref string) {
			time.Sleep(2 * tagTTL)
			f.registry.MustFault(hub.Fault{Ref: ref, Count: 1, Do: hub.Status, Status: 429, Wait: tagTTL})
		}
		limitNextRequest("latest")
		a, err := f.mirrors[0].Document(f.t.Context(), tracker.Question{Kind: tracker.ResolveTag, Repository: publicRepo, Reference: latest})
		if err != nil || a.Digest != old {
			t.Errorf("the tag = %v, %v; want its last public digest %v", a.Digest, err, old)
		}
		limitNextRequest(added.String())
		if _, err := f.pull(1, "", publicRepo, oci.Reference{Digest: added}); err == nil {
			t.Error("an anonymous client has got the new manifest")
		}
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

// The owner of the tag is cut off while the tag changes. When it is back, the upstream is down.
func TestAnOutageTakesNoHostBackToAnOlderTag(t *testing.T) {
	for _, deleted := range []bool{false, true} {
		inFarm(t, 2, nil, func(f *farm) {
			f.put(publicRepo, "latest", "old")
			_, err := f.pull(1, "", publicRepo, latest)
			f.check("the first pull", err, nil)
			outage := f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
			time.Sleep(tagTTL + time.Second)
			_, err = f.pull(1, "", publicRepo, latest) // the owner asks the others only once in an outage
			f.check("a pull in the first outage", err, nil)

			f.check("ClearFault", f.registry.ClearFault(outage), nil)
			time.Sleep(tagTTL + time.Second)
			want, wantErr := f.put(publicRepo, "latest", "new"), error(nil)
			if deleted {
				f.check("DeleteTag", f.registry.DeleteTag(publicRepo.Path, "latest"), nil)
				want, wantErr = oci.Digest{}, oci.ErrUnavailable
			}
			f.lost.Store(true)
			_, _ = f.pull(1, "", publicRepo, latest)
			f.lost.Store(false)

			f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
			time.Sleep(tagTTL + time.Second)
			if got, err := f.pull(1, "", publicRepo, latest); got.Digest != want || !errors.Is(err, wantErr) {
				f.t.Errorf("deleted %v: pull in the second outage = %q, %v; want %q, %v", deleted, got.Digest, err, want, wantErr)
			}
		})
	}
}
