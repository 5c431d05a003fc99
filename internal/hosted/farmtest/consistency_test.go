package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// All nodes serve the same hosted content, including nodes that are not voters or do not store a replica (P7).
func TestHostedContentConsistentAcrossNodes(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 6})
		if voters, others := f.Nodes[0].Voters(); len(voters) != 5 || len(others) != 1 {
			t.Fatalf("farm has %d voters and %d non-voters; want 5 and 1", len(voters), len(others))
		}

		checkPushVisibility(t, f)
		checkTagUpdates(t, f)
		checkDeleteVisibility(t, f)
		checkBlobIsolation(t, f)
		checkListsMatch(t, f)
	})
}

// checkPushVisibility pushes an image to each node in turn and immediately pulls it from all other nodes.
func checkPushVisibility(t *testing.T, f *testfarm.Farm) {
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
					return fmt.Errorf("pulling %s after pushing it to %s: %w", ref, n.ID(), err)
				}

				r := h.At(other).Want(http.StatusOK, http.MethodGet, "/manifests/1", nil, testfarm.AcceptAll...)
				if !bytes.Equal(r.Body, image.Raw) || r.Header.Get("Content-Type") != image.MediaType {
					t.Errorf("GET manifest from %s returned status %d, type %s, body %s; want the pushed manifest",
						other.ID(), r.Status, r.Header.Get("Content-Type"), r.Body)
				}
				return nil
			})
		}
		testfarm.Concurrently(t, pulls...)
	}
}

// checkTagUpdates updates a tag through different nodes. After each update, all nodes must resolve the tag to the new
// digest.
func checkTagUpdates(t *testing.T, f *testfarm.Farm) {
	h := testfarm.HostedAt(t, f.Nodes[0], "moving/app")
	m := h.PushSmallImage(1100, "latest")

	for i := range 18 {
		n := f.Nodes[(i*5+1)%len(f.Nodes)]
		next := pushVariant(h.At(n), m, "latest", i)

		var lookups []func() error
		for _, other := range f.Nodes {
			lookups = append(lookups, func() error {
				if got := h.At(other).Resolved("latest"); got != next.Digest.String() {
					t.Errorf("after update %d through node %s, node %s resolves the tag to %q; want %s",
						i, n.ID(), other.ID(), got, next.Digest)
				}
				return nil
			})
		}
		testfarm.Concurrently(t, lookups...)
	}
}

// checkDeleteVisibility deletes a tag, a manifest and a blob, and checks that all nodes stop serving them.
func checkDeleteVisibility(t *testing.T, f *testfarm.Farm) {
	h := testfarm.HostedAt(t, f.Nodes[1], "deleted/app")
	m := h.PushSmallImage(1200, "kept")
	h.Put(m, "gone")
	blob := h.Blob(testfarm.RandomBytes(1201, 300<<10))

	for _, n := range f.Nodes { // populate each node's cache before deleting
		for _, ref := range []string{"gone", "kept", m.Digest.String()} {
			h.At(n).Want(http.StatusOK, http.MethodGet, "/manifests/"+ref, nil, testfarm.AcceptAll...)
		}
		if err := n.Pull(t.Context(), h.Name, blob.Digest); err != nil {
			t.Fatal(err)
		}
	}

	h.At(f.Nodes[2]).Want(http.StatusAccepted, http.MethodDelete, "/manifests/gone", nil)
	for _, n := range f.Nodes {
		wantRejected(h.At(n), http.StatusNotFound, "MANIFEST_UNKNOWN", http.MethodGet, "/manifests/gone", nil,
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
	wantRejected(h, http.StatusNotFound, "MANIFEST_UNKNOWN", http.MethodDelete, "/manifests/kept", nil)
	wantRejected(h, http.StatusNotFound, "MANIFEST_UNKNOWN", http.MethodDelete, "/manifests/"+m.Digest.String(), nil)

	runCommand(t, f, imageapi.Restore, h.Name+":kept")
	for _, n := range f.Nodes {
		if err := h.At(n).Pull("kept"); err != nil {
			t.Errorf("pull after restoring the deleted manifest: %v", err)
		}
	}
}

// checkBlobIsolation checks that a blob can only be read through repositories that contain it.
func checkBlobIsolation(t *testing.T, f *testfarm.Farm) {
	one := testfarm.HostedAt(t, f.Nodes[0], "private/one")
	two := testfarm.HostedAt(t, f.Nodes[1], "private/two")
	three := testfarm.HostedAt(t, f.Nodes[2], "private/three")
	data := testfarm.RandomBytes(1300, 400<<10)
	d := one.Blob(data).Digest
	path := "/blobs/" + d.String()

	wantVisible := func(h testfarm.HostedRepository, want bool) {
		t.Helper()
		for _, n := range f.Nodes {
			for _, method := range []string{http.MethodHead, http.MethodGet} {
				if got := h.At(n).Do(method, path, nil).Status == http.StatusOK; got != want {
					t.Errorf("%s request for the blob in repository %s on node %s: found = %v; want %v",
						method, h.Name, n.ID(), got, want)
				}
			}
		}
	}

	wantVisible(one, true)
	wantVisible(two, false)
	two.Blob([]byte("something else"))
	wantVisible(two, false)

	two.At(f.Nodes[5]).Want(http.StatusCreated, http.MethodPost, "/blobs/uploads/?mount="+d.String()+"&from="+one.Name,
		nil)
	wantVisible(two, true)
	wantVisible(three, false)

	one.At(f.Nodes[4]).Want(http.StatusAccepted, http.MethodDelete, path, nil)
	wantVisible(one, false)
	wantVisible(two, true)

	// A mount without the "from" parameter works on every node, even if the node does not store the blob.
	for i, n := range f.Nodes {
		h := testfarm.HostedAt(t, n, fmt.Sprintf("private/mounted%d", i))
		r := h.Want(http.StatusCreated, http.MethodPost, "/blobs/uploads/?mount="+d.String(), nil)
		if r.Header.Get("Docker-Content-Digest") != d.String() || r.Header.Get("Location") != "/v2/"+h.Name+path {
			t.Errorf("mount on %s: response headers = %v; want the blob's digest and location", n.ID(), r.Header)
		}
		wantVisible(h, true)
	}

	// If the source repository no longer contains the blob, the mount falls back to an upload.
	r := three.Want(http.StatusAccepted, http.MethodPost, "/blobs/uploads/?mount="+d.String()+"&from="+one.Name, nil)
	three.Want(http.StatusNoContent, http.MethodDelete, r.Header.Get("Location"), nil)
	wantVisible(three, false)

	// A manifest may reference only blobs in its own repository.
	m := testfarm.ManifestOf(t, oci.MediaTypeOCIManifest, map[string]any{
		"config": three.Blob([]byte("{}")),
		"layers": []oci.Descriptor{{MediaType: testfarm.OctetStream, Digest: d, Size: int64(len(data))}},
	})
	wantRejected(three, http.StatusNotFound, "MANIFEST_BLOB_UNKNOWN", http.MethodPut, "/manifests/1",
		bytes.NewReader(m.Raw),
		"Content-Type", m.MediaType)
	for _, n := range f.Nodes {
		three.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/1", nil, testfarm.AcceptAll...)
		three.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/"+m.Digest.String(), nil,
			testfarm.AcceptAll...)
	}
}

// checkListsMatch checks that all nodes return the same lists of tags and repositories.
func checkListsMatch(t *testing.T, f *testfarm.Farm) {
	h := testfarm.HostedAt(t, f.Nodes[3], "lists/app")
	m := h.PushSmallImage(1400, "b")
	for _, tag := range []string{"a", "c"} {
		h.Put(m, tag)
	}

	for _, n := range f.Nodes {
		r := h.At(n).Want(http.StatusOK, http.MethodGet, "/tags/list", nil)
		if want := `{"name":"farm.internal/lists/app","tags":["a","b","c"]}`; string(r.Body) != want {
			t.Errorf("tag list on %s = %s; want %s", n.ID(), r.Body, want)
		}

		r = n.Request(t.Context(), http.MethodGet, "_catalog?n=1&last=farm.internal/lists/aaa")
		if want := `{"repositories":["farm.internal/lists/app"]}`; string(r.Body) != want {
			t.Errorf("GET _catalog on %s = %d %s; want %s", n.ID(), r.Status, r.Body, want)
		}
	}
}
