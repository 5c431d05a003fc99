package testfarm_test

import (
	"testing"
)

// Members that are not trusted read blobs from the upstream for all others. Their word that the repository has a blob does not
// count, so a trusted node may ask the upstream for that.
func TestMembersThatAreNotTrustedCostTheUpstreamNoSecondPull(t *testing.T) {
	t.Parallel()
	f := withTokens(t, 2, 2)
	i := image(t, f, 6000, "library/shared", "latest", mib, mib, mib, mib, mib, mib, mib, mib)
	before := f.Hub.Stats()
	var pulls []func() error
	for _, n := range f.Nodes {
		pulls = append(pulls, func() error { return pullImage(t.Context(), n, "library/shared", "latest") })
	}
	atOnce(t, pulls...)
	after := f.Hub.Stats()
	if gets, heads := after.ManifestGets-before.ManifestGets, after.ManifestHeads-before.ManifestHeads; gets != 1 || heads > 1 {
		t.Errorf("4 nodes pulling an image at once cost %d manifest GETs and %d HEADs; want 1 and at most 1", gets, heads)
	}
	for _, layer := range i.Layers {
		if got := crossed(f, layer.Digest); got != layer.Size {
			t.Errorf("%d bytes of a layer of %d crossed; want each once", got, layer.Size)
		}
		if got := after.Blobs[layer.Digest.String()].Heads; got > 1 {
			t.Errorf("the upstream was asked %d times whether it has a layer; want once at most", got)
		}
	}
}
