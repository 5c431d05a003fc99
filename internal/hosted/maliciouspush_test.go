package hosted_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// Deleting a tag, an index and a referrer that an attacker added must not delete the existing images they point to.
func TestDeletingMaliciousPushesKeepsExistingImages(t *testing.T) {
	withRetention(t, keepRule("*", hosted.KeepAll, hosted.KeepAll), func(p *repository) {
		p.push("listed")
		p.push("tagged")
		p.push("tagged", "evil")
		p.must(p.tryPut("index", oci.Manifest{Manifests: []oci.Descriptor{p.named["listed"]}}))
		p.must(p.tryPut("referrer", oci.Manifest{Subject: new(p.named["tagged"])}))

		p.must(p.r.DeleteTag(p.t.Context(), app, "evil"))
		p.must(p.r.DeleteManifest(p.t.Context(), app, p.named["index"].Digest))
		p.must(p.r.DeleteManifest(p.t.Context(), app, p.named["referrer"].Digest))
		p.checkManifests("listed tagged")
	})
}

// Retention must keep pinned and released images, even if an attacker gives every image a short-lived tag and moves
// the release tag to a new image.
func TestRetentionResistsMaliciousTags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, f := newRegistry(t, keepRule("pr-*", 1, 1), keepRule("v*", hosted.KeepAll, hosted.KeepAll))
		p := &repository{t, r, f, pushBlob(t, r, "config"), map[string]oci.Descriptor{}}
		p.push("released", "v1")
		p.push("pinned")
		p.pin("stable", "pinned")
		p.push("untagged")

		for _, name := range []string{"released", "pinned", "untagged"} {
			p.push(name, "pr-"+name)
		}
		p.push("evil", "v1", "pr-evil")

		time.Sleep(time.Hour)
		p.checkRetain("evil pinned released")
	})
}
