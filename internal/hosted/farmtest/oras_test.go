package farmtest

import (
	"strings"
	"testing"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"
	"oras.land/oras-go/v2"
	"oras.land/oras-go/v2/content"
	"oras.land/oras-go/v2/content/memory"
	"oras.land/oras-go/v2/registry/remote"

	"github.com/pullonce/pullonce/test/testfarm"
)

// orasRepository returns an oras-go client for the hosted repository at path on n.
func orasRepository(t *testing.T, n *testfarm.Node, path string) *remote.Repository {
	t.Helper()
	repo, err := remote.NewRepository(n.RegistryAddresses()[0] + "/farm.internal/" + path)
	if err != nil {
		t.Fatal(err)
	}

	repo.PlainHTTP = true
	repo.Client = n.Client()
	return repo
}

// An ORAS client attaches an SBOM to an image and a signature to the SBOM. Every node must list and serve both
// artifacts.
func TestORASArtifactsVisibleOnAllNodes(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		testfarm.HostedAt(t, f.Nodes[0], "oras/app").PushImage("1", 9100, 300<<10)
		repo := orasRepository(t, f.Nodes[1], "oras/app")
		subject, err := repo.Resolve(t.Context(), "1")
		if err != nil {
			t.Fatal(err)
		}

		const sbom, signature = "application/vnd.example.sbom", "application/vnd.example.signature"
		attach := func(to v1.Descriptor, artifactType, text string) v1.Descriptor {
			t.Helper()
			layer := content.NewDescriptorFromBytes(artifactType+".layer", []byte(text))
			if err := repo.Push(t.Context(), layer, strings.NewReader(text)); err != nil {
				t.Fatalf("pushing artifact layer: %v", err)
			}

			d, err := oras.PackManifest(t.Context(), repo, oras.PackManifestVersion1_1, artifactType,
				oras.PackManifestOptions{
					Subject:             &to,
					Layers:              []v1.Descriptor{layer},
					ManifestAnnotations: map[string]string{"text": text},
				})
			if err != nil {
				t.Fatalf("pushing artifact manifest: %v", err)
			}
			return d
		}

		sbomDesc := attach(subject, sbom, "parts")
		sigDesc := attach(sbomDesc, signature, "signed parts")

		for _, n := range f.Nodes {
			other := orasRepository(t, n, "oras/app")
			for _, c := range []struct {
				subject, want v1.Descriptor
				artifactType  string
			}{{subject, sbomDesc, sbom}, {sbomDesc, sigDesc, signature}, {sbomDesc, sigDesc, ""}} {
				var found []v1.Descriptor
				err := other.Referrers(t.Context(), c.subject, c.artifactType, func(page []v1.Descriptor) error {
					found = append(found, page...)
					return nil
				})
				if err != nil ||
					len(found) != 1 || found[0].Digest != c.want.Digest || found[0].Annotations["text"] == "" {
					t.Errorf("Referrers(%s) on %s = %v, %v; want only %s, with its annotations",
						c.subject.Digest, n.ID(), found, err, c.want.Digest)
				}
			}

			dst := memory.New()
			err := oras.ExtendedCopyGraph(t.Context(), other, dst, subject, oras.ExtendedCopyGraphOptions{})
			if err != nil {
				t.Errorf("ExtendedCopyGraph from %s: %v", n.ID(), err)
			}
			for _, d := range []v1.Descriptor{subject, sbomDesc, sigDesc} {
				if ok, err := dst.Exists(t.Context(), d); err != nil || !ok {
					t.Errorf("after copying from %s: Exists(%s) = %v, %v; want true, nil", n.ID(), d.Digest, ok, err)
				}
			}
		}

		// Copy the image to another hosted repository through a different node.
		to := orasRepository(t, f.Nodes[2], "oras/copy")
		if _, err := oras.Copy(t.Context(), repo, "1", to, "2", oras.CopyOptions{}); err != nil {
			t.Fatalf("copying image between repositories: %v", err)
		}
		if err := testfarm.HostedAt(t, f.Nodes[0], "oras/copy").Pull("2"); err != nil {
			t.Error(err)
		}

		if err := to.Delete(t.Context(), subject); err != nil {
			t.Errorf("deleting copied image: %v", err)
		}
		if got := testfarm.HostedAt(t, f.Nodes[1], "oras/copy").Resolved("2"); got != "" {
			t.Errorf("deleted image's tag resolves to %q; want not found", got)
		}
	})
}
