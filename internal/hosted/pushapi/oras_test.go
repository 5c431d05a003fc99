package pushapi_test

import (
	"strings"
	"testing"

	"github.com/opencontainers/image-spec/specs-go/v1"
	"oras.land/oras-go/v2"
	"oras.land/oras-go/v2/content"
	"oras.land/oras-go/v2/registry/remote"

	"github.com/pullonce/pullonce/test/registrytest"
)

// The oras-go library, which the oras command uses, can push an artifact and find it through the referrers API.
func TestORASPushAndListReferrers(t *testing.T) {
	p, host, _, _ := registrytest.PushedImage(t)
	repo, err := remote.NewRepository(host + "/" + registrytest.HostedPrefix + "/team/app")
	if err != nil {
		t.Fatal(err)
	}
	repo.PlainHTTP = true
	subject, err := repo.Resolve(t.Context(), "1")
	if err != nil {
		t.Fatal(err)
	}

	layer := content.NewDescriptorFromBytes("application/vnd.example.sbom.layer", []byte("a list of parts"))
	if err := repo.Push(t.Context(), layer, strings.NewReader("a list of parts")); err != nil {
		t.Fatalf("pushing artifact layer: %v", err)
	}

	const sbom = "application/vnd.example.sbom"
	artifact, err := oras.PackManifest(t.Context(), repo, oras.PackManifestVersion1_1, sbom,
		oras.PackManifestOptions{
			Subject:             &subject,
			Layers:              []v1.Descriptor{layer},
			ManifestAnnotations: map[string]string{"k": "v"},
		})
	if err != nil {
		t.Fatalf("PackManifest: %v", err)
	}

	var found []v1.Descriptor
	err = repo.Referrers(t.Context(), subject, sbom, func(page []v1.Descriptor) error {
		found = append(found, page...)
		return nil
	})
	if err != nil || len(found) != 1 || found[0].Digest != artifact.Digest || found[0].Annotations["k"] != "v" {
		t.Errorf("Referrers() = %v, %v; want only the pushed artifact, with its annotations", found, err)
	}

	// The client must not have created a sha256-* tag, which it does if a registry lacks the referrers API.
	if got := p.Want(200, "GET", "/tags/list", nil).Body; strings.Contains(got, "sha256-") {
		t.Errorf("tags = %s; want no sha256-* referrers fallback tag", got)
	}

	if err := repo.Delete(t.Context(), artifact); err != nil {
		t.Errorf("Delete: %v", err)
	}
}
