package hosted_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// The attacker tags an earlier image, lists another one in an index, and adds a referrer.
func TestTheRegistryAPIDeletesOnlyWhatTheAttackerHasAdded(t *testing.T) {
	withRetention(t, keeping("*", hosted.KeepAll, hosted.KeepAll), func(p *repository) {
		p.push("listed")
		p.push("tagged")
		p.push("tagged", "evil")
		p.must(p.tryPut("index", oci.Manifest{Manifests: []oci.Descriptor{p.named["listed"]}}))
		p.must(p.tryPut("referrer", oci.Manifest{Subject: new(p.named["tagged"])}))
		p.must(p.r.DeleteTag(p.t.Context(), app, "evil"))
		p.must(p.r.DeleteManifest(p.t.Context(), app, p.named["index"].Digest))
		p.must(p.r.DeleteManifest(p.t.Context(), app, p.named["referrer"].Digest))
		p.has("listed tagged")
	})
}

// The attacker gives all images a short-lived tag, takes the tag of a release, and then pushes a newer image.
func TestShortLivedTagsOfAnAttackerRemoveNoPinnedOrReleasedImage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, f := newRegistry(t, keeping("pr-*", 1, 1), keeping("v*", hosted.KeepAll, hosted.KeepAll))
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
		p.retains("evil pinned released")
	})
}
