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

// orasRepository returns a hosted repository as a client of oras-go.
func orasRepository(t *testing.T, n *testfarm.Node, path string) *remote.Repository {
	t.Helper()
	repo, err := remote.NewRepository(n.RegistryAddresses()[0] + "/farm.internal/" + path)
	if err != nil {
		t.Fatal(err)
	}
	repo.PlainHTTP, repo.Client = true, n.Client()
	return repo
}

// This test pushes an image, an artifact that refers to it, and one that refers to the artifact, and finds them through
// other nodes.
func TestHostedArtifactsByOras(t *testing.T) {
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
				t.Fatalf("push of a blob: %v", err)
			}
			d, err := oras.PackManifest(t.Context(), repo, oras.PackManifestVersion1_1, artifactType,
				oras.PackManifestOptions{
					Subject:             &to,
					Layers:              []v1.Descriptor{layer},
					ManifestAnnotations: map[string]string{"text": text},
				})
			if err != nil {
				t.Fatalf("push of an artifact: %v", err)
			}
			return d
		}
		list := attach(subject, sbom, "parts")
		signed := attach(list, signature, "signed parts")
		for _, n := range f.Nodes {
			other := orasRepository(t, n, "oras/app")
			for _, c := range []struct {
				subject, want v1.Descriptor
				artifactType  string
			}{{subject, list, sbom}, {list, signed, signature}, {list, signed, ""}} {
				var found []v1.Descriptor
				err := other.Referrers(t.Context(), c.subject, c.artifactType, func(page []v1.Descriptor) error {
					found = append(found, page...)
					return nil
				})
				if err != nil ||
					len(found) != 1 || found[0].Digest != c.want.Digest || found[0].Annotations["text"] == "" {
					t.Errorf("referrers of %s at %s: %v, %v; want %s",
						c.subject.Digest, n.ID(), found, err, c.want.Digest)
				}
			}
			into := memory.New()
			if err := oras.ExtendedCopyGraph(t.Context(), other, into, subject,
				oras.ExtendedCopyGraphOptions{}); err != nil {
				t.Errorf("copy of the whole graph from %s: %v", n.ID(), err)
			}
			for _, d := range []v1.Descriptor{subject, list, signed} {
				if ok, err := into.Exists(t.Context(), d); err != nil || !ok {
					t.Errorf("copied from %s: %s is there %v, %v; want all of it", n.ID(), d.Digest, ok, err)
				}
			}
		}
		// From one repository of the farm to another one, at another node: by mounts.
		to := orasRepository(t, f.Nodes[2], "oras/copy")
		if _, err := oras.Copy(t.Context(), repo, "1", to, "2", oras.CopyOptions{}); err != nil {
			t.Fatalf("copy: %v", err)
		}
		if err := testfarm.HostedAt(t, f.Nodes[0], "oras/copy").Pull("2"); err != nil {
			t.Error(err)
		}
		if err := to.Delete(t.Context(), subject); err != nil {
			t.Errorf("delete: %v", err)
		}
		if got := testfarm.HostedAt(t, f.Nodes[1], "oras/copy").Resolved("2"); got != "" {
			t.Errorf("the tag of what was deleted is %q", got)
		}
	})
}
