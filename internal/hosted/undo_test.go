package hosted_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

const signedV1 = "base v1 v1.arm v1.sbom v1.sig"

func withRepository(t *testing.T, test func(*repository)) {
	t.Helper()
	withRetention(t, keepRule("*", hosted.KeepAll, hosted.KeepAll), test)
}

func tagged(tag string) oci.Image { return oci.Image{Repository: app, Tag: tag} }

func (p *repository) image(name string) oci.Image {
	return oci.Image{Repository: app, Digest: p.named[name].Digest}
}

func (p *repository) signatureTag(name string) string {
	return "sha256-" + p.named[name].Digest.Hex() + ".sig"
}

func (p *repository) discard(image oci.Image) {
	p.t.Helper()
	p.must(p.tryRemove(p.t.Context(), image))
}

func (p *repository) tryRemove(ctx context.Context, image oci.Image) error {
	_, err := p.r.Remove(ctx, image, audit.New(ctx, audit.Remove))
	return err
}

func (p *repository) restore(image oci.Image) error {
	_, _, err := p.r.Restore(p.t.Context(), image)
	return err
}

func (p *repository) pruneAfter(d time.Duration) {
	p.t.Helper()
	time.Sleep(d)
	_, err := p.r.Retain(p.t.Context(), false)
	p.must(err)
	_, err = p.r.Collect(p.t.Context(), false)
	p.must(err)
}

// checkTag checks that a tag points to the named manifest, or does not exist if name is "".
func (p *repository) checkTag(tag, name string) {
	p.t.Helper()
	if d, _, _ := p.r.ResolveTag(p.t.Context(), app, tag); d != p.named[name].Digest {
		p.t.Errorf("ResolveTag(%s) = %s; want the digest of %q", tag, d, name)
	}
}

// checkDeleted checks the list of deleted images. want is a sorted, space-separated list of TAG@NAME.
func (p *repository) checkDeleted(want string) {
	p.t.Helper()
	deleted, err := p.r.Deleted(p.t.Context())
	p.must(err)

	var got []string
	for _, d := range deleted {
		for name, m := range p.named {
			if m.Digest == d.Name.Digest {
				got = append(got, d.Name.Tag+"@"+name)
			}
		}
	}
	if slices.Sort(got); strings.Join(got, " ") != want || len(got) != len(deleted) {
		p.t.Errorf("Deleted() = %v (%d entries); want [%s]", got, len(deleted), want)
	}
}

func (p *repository) checkSignedV1() {
	p.t.Helper()
	p.checkTag("v1", "v1")
	p.checkTag(p.signatureTag("v1"), "v1.sig")
	if _, err := p.r.ResolveBlob(p.t.Context(), app, oci.FromBytes(oci.SHA256, []byte("config"))); err != nil {
		p.t.Errorf("ResolveBlob(config of v1) = %v; want nil", err)
	}
	if found, err := p.r.Referrers(p.t.Context(), app, p.named["v1"].Digest, "test/v1.sbom"); len(found) != 1 {
		p.t.Errorf("Referrers(v1) = %v, %v; want the SBOM", found, err)
	}
}

func TestRestoreUndoesRetentionUntilExpiry(t *testing.T) {
	withRetention(t, keepRule("*", 1, 1), func(p *repository) {
		p.pushSigned("v1", "v1")
		first := p.config
		p.config = pushBlob(p.t, p.r, "another config")
		p.push("v2", "v2")
		p.pruneAfter(2 * time.Minute)
		p.pruneAfter(undoPeriod - time.Minute)
		p.checkManifests("v2")
		p.checkDeleted("v1@v1")

		p.must(p.restore(tagged("v1")))
		p.checkSignedV1()
		p.checkDeleted("")

		// The restored image is spared, and does not displace the newer one.
		p.pruneAfter(undoPeriod - time.Minute)
		p.checkManifests(signedV1 + " v2")
		p.pruneAfter(2 * time.Minute)
		p.checkManifests("v2")

		p.pruneAfter(undoPeriod)
		if err := p.restore(tagged("v1")); !errors.Is(err, oci.ErrNotFound) {
			p.t.Errorf("Restore after the undo period = %v; want ErrNotFound", err)
		}
		if _, err := p.f.store.Stat(first.Digest); !errors.Is(err, oci.ErrNotFound) {
			p.t.Errorf("Stat of a deleted blob after the undo period = %v; want ErrNotFound", err)
		}
		p.pruneAfter(0)
		for _, keys := range []string{"deleted", "restored/"} {
			if left := slices.Collect(p.f.Local().Settings(keys, "")); len(left) > 0 {
				p.t.Errorf("%d settings remain, such as %s; want none", len(left), left[0].Key)
			}
		}
	})
}

// Clients delete an image one request at a time, and in any order.
func TestRestoreUndoesClientRequests(t *testing.T) {
	for name, order := range map[string][]string{
		"index first": {"v1", "v1.sig", "v1.sbom", "base", "v1.arm", "blob"},
		"index last":  {"blob", "v1.sig", "v1.sbom", "base", "v1.arm", "tag", "v1"},
	} {
		t.Run(name, func(t *testing.T) {
			withRepository(t, func(p *repository) {
				p.pushSigned("v1", "v1")
				for _, name := range order {
					time.Sleep(time.Second)
					switch name {
					case "blob":
						p.must(p.r.DeleteBlob(p.t.Context(), app, p.config.Digest))
					case "tag":
						p.must(p.r.DeleteTag(p.t.Context(), app, "v1"))
					default:
						p.must(p.r.DeleteManifest(p.t.Context(), app, p.named[name].Digest))
					}
				}
				p.checkDeleted("v1@v1")

				p.must(p.restore(p.image("v1")))
				p.checkManifests(signedV1)
				p.checkSignedV1()
				p.checkDeleted("")
			})
		})
	}
}

func TestRestoreSkipsSignatureRevokedEarlier(t *testing.T) {
	withRepository(t, func(p *repository) {
		p.pushSigned("v1", "v1")
		p.must(p.r.DeleteManifest(p.t.Context(), app, p.named["v1.sig"].Digest))
		time.Sleep(11 * time.Minute)
		p.discard(tagged("v1"))

		p.must(p.restore(tagged("v1")))
		p.checkManifests("base v1 v1.arm v1.sbom")
		p.checkDeleted(p.signatureTag("v1") + "@v1.sig")
	})
}

func TestRestoreLeavesReusedAndPinnedTags(t *testing.T) {
	withRepository(t, func(p *repository) {
		p.push("old", "free", "reused", "pinned")
		p.discard(p.image("old"))
		pushBlob(p.t, p.r, "config")
		p.push("new", "reused")
		p.pin("pinned", "new")

		_, skipped, err := p.r.Restore(p.t.Context(), tagged("reused"))
		if p.must(err); len(skipped) != 2 {
			p.t.Errorf("Restore skipped %v; want the tags reused and pinned", skipped)
		}
		p.checkTag("free", "old")
		p.checkTag("reused", "new")
		p.checkTag("pinned", "")
	})
}

func TestRestoreOfTagLeavesOtherTags(t *testing.T) {
	withRepository(t, func(p *repository) {
		p.push("v1", "a", "b", "c")
		p.discard(tagged("a"))
		p.discard(tagged("b"))

		p.must(p.restore(tagged("a")))
		p.checkTag("a", "v1")
		p.checkDeleted("b@v1")
	})
}

func TestRestoreRejectsBlockedPlatform(t *testing.T) {
	withRepository(t, func(p *repository) {
		p.pushSigned("v1", "v1")
		p.discard(tagged("v1"))
		d := p.named["v1.arm"].Digest
		block := catalog.SetSetting{Key: state.BlockKeys + d.String(), Value: fmt.Appendf(nil, `{"digest":%q}`, d)}
		_, err := p.f.Apply(p.t.Context(), "", block)
		p.must(err)

		if err := p.restore(tagged("v1")); !errors.Is(err, imageapi.ErrRefused) {
			p.t.Errorf("Restore = %v; want ErrRefused", err)
		}
		p.checkManifests("")
	})
}

func TestRestoreOfManifestWithManyLayers(t *testing.T) {
	withRepository(t, func(p *repository) {
		var m oci.Manifest
		for i := range 1000 {
			d := oci.FromBytes(oci.SHA512, fmt.Append(nil, i))
			m.Layers = append(m.Layers, oci.Descriptor{Digest: d, URLs: []string{"https://example.com/layer"}})
		}
		p.must(p.tryPut("big", m, "big"))
		before, _ := p.f.Local().Manifest(app.Path, p.named["big"].Digest)
		p.discard(tagged("big"))

		p.must(p.restore(tagged("big")))
		if after, _ := p.f.Local().Manifest(app.Path, p.named["big"].Digest); !slices.Equal(after.Blobs, before.Blobs) {
			p.t.Errorf("the restored manifest has %d blobs; want the original %d", len(after.Blobs), len(before.Blobs))
		}
	})
}

// A leader may fail between any two commands of a deletion or a restore. No image may be lost.
func TestRestoreAfterInterruptedTransaction(t *testing.T) {
	for name, interruptsRestore := range map[string]bool{"deletion": false, "restore": true} {
		t.Run(name, func(t *testing.T) {
			withRepository(t, func(p *repository) {
				p.pushSigned("v1", "v1")
				for n, isDone := 1, false; !isDone; n++ {
					var err error
					if interruptsRestore {
						p.discard(p.image("v1"))
						p.f.failAfter = n
						err = p.restore(p.image("v1"))
					} else {
						p.f.failAfter = n
						err = p.tryRemove(p.t.Context(), p.image("v1"))
					}
					isDone = err == nil

					deleted, err := p.r.Deleted(p.t.Context())
					p.must(err)
					for _, d := range deleted {
						p.must(p.restore(d.Name))
					}
					p.checkManifests(signedV1)
					if p.checkSignedV1(); p.t.Failed() {
						p.t.Fatalf("the transaction was interrupted after %d commands", n)
					}
				}
			})
		})
	}
}

func TestEraseKeepsWhatOtherDeletionsNeed(t *testing.T) {
	withRepository(t, func(p *repository) {
		p.pushSigned("v1", "v1")
		p.pushSigned("v2", "v2")
		p.discard(tagged("v2"))
		p.must(p.r.DeleteManifest(p.t.Context(), app, p.named["v1"].Digest)) // leaves the platforms and signatures

		if _, err := p.r.Erase(p.t.Context(), p.image("v2.arm")); !errors.Is(err, imageapi.ErrRefused) {
			p.t.Errorf("Erase of a deleted image's platform = %v; want ErrRefused", err)
		}
		for range 2 { // the operator repeats the command if a host was unreachable
			_, err := p.r.Erase(p.t.Context(), p.image("v1"))
			p.must(err)
		}
		_, err := p.r.RemoveFreed(p.t.Context())
		p.must(err)
		for name, m := range p.named {
			if _, err := p.f.store.Stat(m.Digest); (err != nil) != strings.HasPrefix(name, "v1") {
				p.t.Errorf("Stat(%s) = %v; want an error only for the parts of v1", name, err)
			}
		}

		p.checkDeleted("v2@v2")
		p.must(p.restore(tagged("v2")))
		p.checkManifests("base v2 v2.arm v2.sbom v2.sig")
	})
}

func TestEraseRejectsAmbiguousTag(t *testing.T) {
	withRepository(t, func(p *repository) {
		p.push("leaky", "latest")
		p.discard(tagged("latest"))
		pushBlob(p.t, p.r, "config")
		p.push("fixed", "latest")

		if image, _, err := p.r.Identify(p.t.Context(), tagged("latest")); !errors.Is(err, imageapi.ErrRefused) {
			p.t.Errorf("Identify = %s, %v; want ErrRefused", image, err)
		}
	})
}

// An import stores all of its blobs before it links the first one.
func TestRemoveFreedSparesBlobBeingImported(t *testing.T) {
	withRepository(t, func(p *repository) {
		p.push("v1", "v1")
		p.discard(tagged("v1"))
		p.must(p.r.EraseDeleted(p.t.Context()))
		p.must(p.r.StoreBlob(p.t.Context(), p.config.Digest, p.config.Size, bytes.NewReader([]byte("config"))))
		time.Sleep(time.Minute)

		_, err := p.r.RemoveFreed(p.t.Context())
		p.must(err)
		p.must(p.r.AddStoredBlob(p.t.Context(), app, p.config.Digest, p.config.Size))
	})
}

func TestDoubtsReportSuspiciousRules(t *testing.T) {
	for _, c := range []struct {
		match, tags, want string
		isLikely          bool
	}{
		{"teams/*", "v*", "matches nothing, but nearly matches", true},
		{"taem/*", "*", "matches nothing, but nearly matches", true},
		{"app", "*", "matches nothing, but nearly matches", true},
		{"team/apq", "*", "nearly matches", false},
		{"team/*", "relase-*", "matches nothing", false},
		{"web/*", "*", "", false},
	} {
		t.Run(c.match+" "+c.tags, func(t *testing.T) {
			keep := hosted.DefaultRule()
			keep.Match, _ = auth.ParsePattern(c.match)
			keep.Tags = c.tags
			withRules(t, []hosted.Rule{keep, keepRule("*", 1, 1)}, func(p *repository) {
				p.push("v1", "v1")
				p.push("v2", "v2")
				for _, other := range []string{"team/apq", "web/ui"} {
					put := catalog.PutManifest{Repository: other, Descriptor: p.named["v2"], Tags: []string{"1"}}
					_, err := p.f.Apply(p.t.Context(), "", put)
					p.must(err)
				}
				p.pruneAfter(2 * time.Minute)

				doubts := p.r.Doubts()
				if c.want == "" && len(doubts) > 0 {
					p.t.Errorf("Doubts() = %+v; want none", doubts)
				}
				if c.want != "" && (len(doubts) != 1 || !strings.HasPrefix(doubts[0].Reason, "rule 1 "+c.want) ||
					doubts[0].Likely != c.isLikely || doubts[0].Tags != 1) {
					p.t.Errorf("Doubts() = %+v; want 1 tag with %q and Likely = %t", doubts, c.want, c.isLikely)
				}

				p.must(p.restore(tagged("v1")))
				if doubts := p.r.Doubts(); len(doubts) > 0 {
					p.t.Errorf("Doubts() after the restore = %+v; want none", doubts)
				}
			})
		})
	}
}

func TestRestoreAndEraseAreRecorded(t *testing.T) {
	withRepository(t, func(p *repository) {
		ctx := audit.WithActor(p.t.Context(), audit.Actor{LocalUser: "alice"})
		p.push("v1", "v1")
		p.discard(tagged("v1"))
		_, _, err := p.r.Restore(ctx, tagged("v1"))
		p.must(err)
		p.discard(tagged("v1"))
		_, err = p.r.Erase(ctx, p.image("v1"))
		p.must(err)

		for _, action := range []audit.Action{audit.Undelete, audit.Erase} {
			events := p.f.Local().Events(audit.Filter{Actions: []audit.Action{action}})
			if len(events) != 1 || events[0].Actor.LocalUser != "alice" || events[0].Images[0] != p.image("v1") {
				p.t.Errorf("%s events = %+v; want one by alice for v1", action, events)
			}
		}
	})
}

// A client may delete the layer with a secret, or its platform, long before the operator erases the image.
func TestEraseIncludesPartsDeletedEarlier(t *testing.T) {
	withRepository(t, func(p *repository) {
		p.pushSigned("v1", "v1")
		p.must(p.r.DeleteBlob(p.t.Context(), app, p.config.Digest))
		p.must(p.r.DeleteManifest(p.t.Context(), app, p.named["v1.arm"].Digest))
		time.Sleep(11 * time.Minute)
		p.discard(tagged("v1"))

		_, err := p.r.Erase(p.t.Context(), p.image("v1"))
		p.must(err)
		_, err = p.r.RemoveFreed(p.t.Context())
		p.must(err)
		p.checkDeleted("")
		for _, part := range []oci.Descriptor{p.config, p.named["v1.arm"]} {
			if _, err := p.f.store.Stat(part.Digest); !errors.Is(err, oci.ErrNotFound) {
				p.t.Errorf("Stat of an erased %s = %v; want ErrNotFound", part.MediaType, err)
			}
		}
	})
}

// The caller deletes a live image after Identify, so Erase would reject it too late.
func TestIdentifyRejectsLivePlatformOfDeletedImage(t *testing.T) {
	withRepository(t, func(p *repository) {
		p.pushSigned("v1", "v1")
		p.push("v1.arm", "arm")
		p.discard(tagged("v1"))

		for _, image := range []oci.Image{tagged("arm"), p.image("v1.arm")} {
			if _, _, err := p.r.Identify(p.t.Context(), image); !errors.Is(err, imageapi.ErrRefused) {
				p.t.Errorf("Identify(%s) = %v; want ErrRefused", image, err)
			}
		}
	})
}

func TestRestoreOfManifestWithLongArtifactType(t *testing.T) {
	withRepository(t, func(p *repository) {
		name := strings.Repeat("a", 70_000)
		p.push(name, "v1")
		p.must(p.r.DeleteManifest(p.t.Context(), app, p.named[name].Digest))
		p.must(p.restore(tagged("v1")))
	})
}

// A server may miss the collection that ends a deletion, because it is down or has just started.
func TestExpiredDeletionStaysFreeable(t *testing.T) {
	withRepository(t, func(p *repository) {
		p.push("v1", "v1")
		p.discard(tagged("v1"))
		time.Sleep(undoPeriod)
		p.must(p.r.StoreBlob(p.t.Context(), p.config.Digest, p.config.Size, strings.NewReader("config")))

		p.pruneAfter(0) // spares the blob that was just used
		if got := p.r.FreeableBytes(); got != p.config.Size {
			p.t.Errorf("FreeableBytes() = %d; want the %d bytes that the collection has left", got, p.config.Size)
		}
	})
}
