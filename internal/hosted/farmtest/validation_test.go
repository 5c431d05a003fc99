package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// The checks for invalid and unusual pushes share one farm, because each check uses its own repositories.
func TestPushValidation(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Change: func(_ int, c *node.Config) {
			c.Store.MaxBlobSize = 8 * mib
		}})
		testfarm.PutImage(t, f, 3000, "library/shadowed", "1", 3000)

		checkNonHostedNames(t, f)
		checkManifestBombs(t, f)
		checkSizeLimits(t, f)
		checkSHA512(t, f)
		checkNamespaceParameter(t, f)
	})
}

func checkNonHostedNames(t *testing.T, f *testfarm.Farm) {
	raw := []byte(`{"schemaVersion":2}`)
	d := testfarm.Sum256(raw)
	for i, name := range []string{
		"library/shadowed", "shadowed", "docker.io/library/shadowed", "quay.io/team/app", "farm.internals/x",
	} {
		h := testfarm.HostedRepository{T: t, Node: f.Nodes[i%2], Name: name}
		for _, q := range [][2]string{
			{http.MethodPost, "/blobs/uploads/"},
			{http.MethodPost, "/blobs/uploads/?digest=" + d.String()},
			{http.MethodPost, "/blobs/uploads/?mount=" + d.String() + "&from=farm.internal/x"},
			{http.MethodPut, "/manifests/1"},
			{http.MethodDelete, "/manifests/1"},
			{http.MethodDelete, "/manifests/" + d.String()},
			{http.MethodDelete, "/blobs/" + d.String()},
		} {
			r := wantRejected(h, http.StatusForbidden, "DENIED", q[0], q[1], bytes.NewReader(raw), "Content-Type",
				oci.MediaTypeOCIManifest)
			if !strings.Contains(string(r.Body), "farm.internal/") {
				t.Errorf("%s %s in repository %s returned body %s; want it to mention the hosted prefix",
					q[0], q[1], name, r.Body)
			}
		}
	}

	// The hosted prefix by itself is not a valid repository name.
	h := testfarm.HostedRepository{T: t, Node: f.Nodes[0], Name: "farm.internal"}
	if r := h.Do(http.MethodPost, "/blobs/uploads/", nil); r.Status < 400 || r.Status >= 500 {
		t.Errorf("push to the bare hosted prefix = %d %s; want a 4xx status", r.Status, r.Body)
	}

	for _, n := range f.Nodes { // the rejected pushes must not affect the upstream image
		if err := testfarm.PullImage(t.Context(), n, "library/shadowed", "1"); err != nil {
			t.Error(err)
		}
	}
}

func checkManifestBombs(t *testing.T, f *testfarm.Farm) {
	h := testfarm.HostedAt(t, f.Nodes[0], "bombs/app")
	h.PushSmallImage(3100, "fine")

	descriptor := fmt.Sprintf(`{"mediaType":%q,"digest":%q,"size":1}`, testfarm.OctetStream,
		testfarm.Sum256([]byte("x")))
	config := fmt.Sprintf(`"schemaVersion":2,"mediaType":%q,"config":%s`, oci.MediaTypeOCIManifest, descriptor)
	known := strings.Replace(config, testfarm.Sum256([]byte("x")).String(), h.Blob([]byte("y")).Digest.String(), 1)
	foreign := strings.Replace(descriptor, "{", `{"urls":["https://example.com/x"],`, 1)

	for name, raw := range map[string]string{
		"too many descriptors": fmt.Sprintf(`{%s,"layers":[%s]}`,
			config, strings.Repeat(descriptor+",", 20_000)+descriptor),
		"too many URLs": fmt.Sprintf(`{%s,"layers":[%s]}`, known, strings.Repeat(foreign+",", 200)+foreign),
		"long artifact type": fmt.Sprintf(`{%s,"layers":[],"artifactType":"a/%s"}`,
			known, strings.Repeat("b", 900_000)),
		"empty descriptors": fmt.Sprintf(`{%s,"layers":[%s{}]}`, config, strings.Repeat("{},", 1_000_000)),
		"deep nesting": fmt.Sprintf(`{%s,"layers":[],"x":%s%s}`,
			config, strings.Repeat("[", 100_000), strings.Repeat("]", 100_000)),
		"many malformed annotations": fmt.Sprintf(`{%s,"layers":[],"annotations":{%s"z":"z"}}`,
			config, strings.Repeat(`"a":[],`, 300_000)),
	} {
		for _, ref := range []string{"bomb", testfarm.Sum256([]byte(raw)).String()} {
			r := h.Node.Send(t.Context(), http.MethodPut, h.Name+"/manifests/"+ref, strings.NewReader(raw),
				"Content-Type", oci.MediaTypeOCIManifest)
			if r.Status != http.StatusBadRequest && r.Status != http.StatusRequestEntityTooLarge {
				t.Errorf("PUT manifest with %s = %d %s, %v; want 400 or 413", name, r.Status, r.Body, r.Err)
			}
			for _, n := range f.Nodes {
				h.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/"+ref, nil, testfarm.AcceptAll...)
			}
		}
	}

	for _, n := range f.Nodes {
		if err := h.At(n).Pull("fine"); err != nil {
			t.Error(err)
		}
	}
}

func checkSizeLimits(t *testing.T, f *testfarm.Farm) {
	h := testfarm.HostedAt(t, f.Nodes[1], "large/app")
	h.PushSmallImage(3200, "fine")

	// The server may close the connection without reading the whole body, so the response can be lost.
	r := h.Node.Send(t.Context(), http.MethodPut, h.Name+"/manifests/large",
		bytes.NewReader(make([]byte, oci.MaxManifestBytes+1)), "Content-Type", oci.MediaTypeOCIManifest)
	if r.Err == nil && r.Status != http.StatusRequestEntityTooLarge {
		t.Errorf("PUT oversized manifest = %d %s; want 413", r.Status, r.Body)
	}

	data := testfarm.RandomBytes(3201, 8*mib+1)
	d := testfarm.Sum256(data)
	r = h.Node.Send(t.Context(), http.MethodPost, h.Name+"/blobs/uploads/?digest="+d.String(), bytes.NewReader(data))
	if r.Err == nil && r.Status != http.StatusRequestEntityTooLarge {
		t.Errorf("POST oversized blob = %d %s; want 413", r.Status, r.Body)
	}

	for _, n := range f.Nodes {
		h.At(n).Want(http.StatusNotFound, http.MethodGet, "/manifests/large", nil, testfarm.AcceptAll...)
		h.At(n).Want(http.StatusNotFound, http.MethodHead, "/blobs/"+d.String(), nil)
	}
}

// checkSHA512 pushes and pulls blobs and a manifest with SHA-512 digests.
func checkSHA512(t *testing.T, f *testfarm.Farm) {
	h := testfarm.HostedAt(t, f.Nodes[0], "sha512/app")
	var layers []oci.Descriptor
	for i, size := range []int{100, 3*mib + 1} {
		data := testfarm.RandomBytes(3300+uint64(i), size)
		d := oci.FromBytes(oci.SHA512, data)
		location := h.Want(http.StatusAccepted, http.MethodPost, "/blobs/uploads/?digest-algorithm=sha512",
			nil).Header.Get("Location")
		h.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(location, d), bytes.NewReader(data))
		layers = append(layers, oci.Descriptor{MediaType: testfarm.OctetStream, Digest: d, Size: int64(size)})

		r := h.At(f.Nodes[1]).Want(http.StatusOK, http.MethodGet, "/blobs/"+d.String(), nil)
		if "sha256:"+r.Sum != testfarm.Sum256(data).String() {
			t.Errorf("GET %s returned %d bytes that differ from the pushed data", d, r.Size)
		}
	}

	m := testfarm.ManifestOf(t, oci.MediaTypeOCIManifest, map[string]any{"config": layers[0], "layers": layers[1:]})
	manifestDigest := oci.FromBytes(oci.SHA512, m.Raw)
	r := h.Want(http.StatusCreated, http.MethodPut, "/manifests/"+manifestDigest.String()+"?tag=1",
		bytes.NewReader(m.Raw), "Content-Type", m.MediaType)
	if r.Header.Get("Docker-Content-Digest") != manifestDigest.String() {
		t.Errorf("PUT manifest: response headers = %v; want digest %s", r.Header, manifestDigest)
	}

	for _, n := range f.Nodes {
		for _, ref := range []string{manifestDigest.String(), "1"} {
			r := h.At(n).Want(http.StatusOK, http.MethodGet, "/manifests/"+ref, nil, testfarm.AcceptAll...)
			if !bytes.Equal(r.Body, m.Raw) || r.Header.Get("Docker-Content-Digest") != manifestDigest.String() {
				t.Errorf("GET manifest %s returned headers %v and body %s; want the pushed manifest and SHA-512 digest",
					ref, r.Header, r.Body)
			}
		}
	}
}

// checkNamespaceParameter pushes a blob with the ns query parameter, as containerd does when the node is configured as
// a mirror for farm.internal.
func checkNamespaceParameter(t *testing.T, f *testfarm.Farm) {
	data := testfarm.RandomBytes(3400, 5000)
	d := testfarm.Sum256(data)
	n := f.Nodes[0]

	r := n.Send(t.Context(), http.MethodPost, "own/app/blobs/uploads/?ns=farm.internal", nil)
	location := r.Header.Get("Location")
	if r.Status != http.StatusAccepted || !strings.HasPrefix(location, "/v2/own/app/blobs/uploads/") {
		t.Fatalf("POST with ns parameter = %d %s, Location %s; want 202 and a Location under /v2/own/app",
			r.Status, r.Body, location)
	}

	r = n.Send(t.Context(), http.MethodPut, testfarm.WithDigest(location, d), bytes.NewReader(data))
	if r.Status != http.StatusCreated {
		t.Fatalf("PUT with ns parameter = %d %s; want 201", r.Status, r.Body)
	}

	if err := f.Nodes[1].Pull(t.Context(), "farm.internal/own/app", d); err != nil {
		t.Error(err)
	}
	r = f.Nodes[1].Request(t.Context(), http.MethodGet, "own/app/blobs/"+d.String()+"?ns=farm.internal")
	if r.Status != http.StatusOK || "sha256:"+r.Sum != d.String() {
		t.Errorf("GET with ns parameter = %d, %d bytes; want 200 and the pushed blob", r.Status, r.Size)
	}
}
