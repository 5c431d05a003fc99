package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// The farm has more nodes than voters and than copies (P7).
func TestHostedContentIsTheSameOnEveryNode(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 6})
		if voters, others := f.Nodes[0].Voters(); len(voters) != 5 || len(others) != 1 {
			t.Fatalf("%d voters and %d other nodes; want 5 and 1", len(voters), len(others))
		}
		pushesAreReadEverywhere(t, f)
		tagsMoveEverywhere(t, f)
		deletesAreSeenEverywhere(t, f)
		blobsArePrivate(t, f)
		listsAgree(t, f)
	})
}

// pushesAreReadEverywhere pushes an image through each node in turn, and pulls it at once through all others.
func pushesAreReadEverywhere(t *testing.T, f *testfarm.Farm) {
	for i, n := range f.Nodes {
		h := testfarm.HostedAt(t, n, fmt.Sprintf("everywhere/app%d", i))
		image := h.PushImage("1", 1000+uint64(i), 2*mib+17, 5000)
		var pulls []func() error
		for j, other := range f.Others(n) {
			ref := "1"
			if j%2 == 1 {
				ref = image.Digest.String()
			}
			pulls = append(pulls, func() error {
				if err := h.At(other).Pull(ref); err != nil {
					return fmt.Errorf("pull by %s of what was pushed at %s: %w", ref, n.ID(), err)
				}
				r := h.At(other).Want(http.StatusOK, http.MethodGet, "/manifests/1", nil, testfarm.AcceptAll...)
				if !bytes.Equal(r.Body, image.Raw) || r.Header.Get("Content-Type") != image.MediaType {
					t.Errorf("GET of the manifest at %s = %d %s %s; want what was pushed",
						other.ID(), r.Status, r.Header.Get("Content-Type"), r.Body)
				}
				return nil
			})
		}
		testfarm.Concurrently(t, pulls...)
	}
}

// tagsMoveEverywhere moves a tag through different nodes. After each move all nodes must resolve it to the new digest.
func tagsMoveEverywhere(t *testing.T, f *testfarm.Farm) {
	h := testfarm.HostedAt(t, f.Nodes[0], "moving/app")
	m := h.Small(1100, "latest")
	for i := range 18 {
		n := f.Nodes[(i*5+1)%len(f.Nodes)]
		next := pushVariant(h.At(n), m, "latest", i)
		var asks []func() error
		for _, other := range f.Nodes {
			asks = append(asks, func() error {
				if got := h.At(other).Resolved("latest"); got != next.Digest.String() {
					t.Errorf("move %d at %s: the tag at %s is %q; want %s", i, n.ID(), other.ID(), got, next.Digest)
				}
				return nil
			})
		}
		testfarm.Concurrently(t, asks...)
	}
}

// deletesAreSeenEverywhere deletes a tag, a manifest and a blob that all nodes have served before.
func deletesAreSeenEverywhere(t *testing.T, f *testfarm.Farm) {
	h := testfarm.HostedAt(t, f.Nodes[1], "deleted/app")
	m := h.Small(1200, "kept")
	h.Put(m, "gone")
	blob := h.Blob(testfarm.RandomBytes(1201, 300<<10))
	for _, n := range f.Nodes { // what they know now must not be what they say later
		for _, ref := range []string{"gone", "kept", m.Digest.String()} {
			h.At(n).Want(http.StatusOK, http.MethodGet, "/manifests/"+ref, nil, testfarm.AcceptAll...)
		}
		if err := n.Pull(t.Context(), h.Name, blob.Digest); err != nil {
			t.Fatal(err)
		}
	}
	h.At(f.Nodes[2]).Want(http.StatusAccepted, http.MethodDelete, "/manifests/gone", nil)
	for _, n := range f.Nodes {
		wantRefused(h.At(n), http.StatusNotFound, "MANIFEST_UNKNOWN", http.MethodGet, "/manifests/gone", nil,
			testfarm.AcceptAll...)
		h.At(n).Want(http.StatusOK, http.MethodGet, "/manifests/kept", nil, testfarm.AcceptAll...)
		h.At(n).Want(http.StatusOK, http.MethodGet, "/manifests/"+m.Digest.String(), nil, testfarm.AcceptAll...)
	}
	h.At(f.Nodes[3]).Want(http.StatusAccepted, http.MethodDelete, "/blobs/"+blob.Digest.String(), nil)
	for _, n := range f.Nodes {
		for _, method := range []string{http.MethodGet, http.MethodHead} {
			h.At(n).Want(http.StatusNotFound, method, "/blobs/"+blob.Digest.String(), nil)
		}
	}
	h.At(f.Nodes[4]).Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+m.Digest.String(), nil)
	for _, n := range f.Nodes {
		for _, ref := range []string{"kept", m.Digest.String()} {
			h.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/"+ref, nil, testfarm.AcceptAll...)
			h.At(n).Want(http.StatusNotFound, http.MethodHead, "/manifests/"+ref, nil, testfarm.AcceptAll...)
		}
	}
	wantRefused(h, http.StatusNotFound, "MANIFEST_UNKNOWN", http.MethodDelete, "/manifests/kept", nil)
	wantRefused(h, http.StatusNotFound, "MANIFEST_UNKNOWN", http.MethodDelete, "/manifests/"+m.Digest.String(), nil)
	h.Put(m, "back") // its blobs are still linked
	for _, n := range f.Nodes {
		if err := h.At(n).Pull("back"); err != nil {
			t.Errorf("pull of what was pushed again: %v", err)
		}
	}
}

// blobsArePrivate checks that a blob can only be read through repositories that contain it.
func blobsArePrivate(t *testing.T, f *testfarm.Farm) {
	one := testfarm.HostedAt(t, f.Nodes[0], "private/one")
	two := testfarm.HostedAt(t, f.Nodes[1], "private/two")
	three := testfarm.HostedAt(t,
		f.Nodes[2], "private/three")
	data := testfarm.RandomBytes(1300, 400<<10)
	d := one.Blob(data).Digest
	path := "/blobs/" + d.String()
	seen := func(h testfarm.HostedRepository, want bool) {
		t.Helper()
		for _, n := range f.Nodes {
			for _, method := range []string{http.MethodHead, http.MethodGet} {
				if got := h.At(n).Do(method, path, nil).Status == http.StatusOK; got != want {
					t.Errorf("%s through %s at %s: seen %v; want %v", method, h.Name, n.ID(), got, want)
				}
			}
		}
	}
	seen(one, true)
	seen(two, false)
	two.Blob([]byte("something else"))
	seen(two, false)
	two.At(f.Nodes[5]).Want(http.StatusCreated, http.MethodPost, "/blobs/uploads/?mount="+d.String()+"&from="+one.Name,
		nil)
	seen(two, true)
	seen(three, false)
	one.At(f.Nodes[4]).Want(http.StatusAccepted, http.MethodDelete, path, nil)
	seen(one, false)
	seen(two, true)
	for i, n := range f.Nodes { // without from, at every node, be it a holder or not
		h := testfarm.HostedAt(t, n, fmt.Sprintf("private/mounted%d", i))
		r := h.Want(http.StatusCreated, http.MethodPost, "/blobs/uploads/?mount="+d.String(), nil)
		if r.Header.Get("Docker-Content-Digest") != d.String() || r.Header.Get("Location") != "/v2/"+h.Name+path {
			t.Errorf("mount at %s: %v; want the digest and the blob's Location", n.ID(), r.Header)
		}
		seen(h, true)
	}
	// From a repository that has it no more, it is to be sent.
	r := three.Want(http.StatusAccepted, http.MethodPost, "/blobs/uploads/?mount="+d.String()+"&from="+one.Name, nil)
	three.Want(http.StatusNoContent, http.MethodDelete, r.Header.Get("Location"), nil)
	seen(three, false)
	// No manifest may list what its repository has not.
	m := testfarm.ManifestOf(t, oci.MediaTypeOCIManifest, map[string]any{
		"config": three.Blob([]byte("{}")),
		"layers": []oci.Descriptor{{MediaType: testfarm.OctetStream, Digest: d, Size: int64(len(data))}},
	})
	wantRefused(three, http.StatusNotFound, "MANIFEST_BLOB_UNKNOWN", http.MethodPut, "/manifests/1",
		bytes.NewReader(m.Raw),
		"Content-Type", m.MediaType)
	for _, n := range f.Nodes {
		three.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/1", nil, testfarm.AcceptAll...)
		three.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/"+m.Digest.String(), nil,
			testfarm.AcceptAll...)
	}
}

// listsAgree checks that all nodes return the same lists of tags and repositories.
func listsAgree(t *testing.T, f *testfarm.Farm) {
	h := testfarm.HostedAt(t, f.Nodes[3], "lists/app")
	m := h.Small(1400, "b")
	for _, tag := range []string{"a", "c"} {
		h.Put(m, tag)
	}
	for _, n := range f.Nodes {
		r := h.At(n).Want(http.StatusOK, http.MethodGet, "/tags/list", nil)
		if want := `{"name":"farm.internal/lists/app","tags":["a","b","c"]}`; string(r.Body) != want {
			t.Errorf("tags at %s: %s; want %s", n.ID(), r.Body, want)
		}
		r = n.Request(t.Context(), http.MethodGet, "_catalog?n=1&last=farm.internal/lists/aaa")
		if want := `{"repositories":["farm.internal/lists/app"]}`; string(r.Body) != want {
			t.Errorf("catalog at %s: %d %s; want %s", n.ID(), r.Status, r.Body, want)
		}
	}
}
