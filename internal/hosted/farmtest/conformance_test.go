package farmtest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A roundRobin cycles through a farm's nodes, so that consecutive requests go to different nodes.
type roundRobin struct {
	nodes []*testfarm.Node
	index int
}

func (r *roundRobin) next() *testfarm.Node {
	r.index++
	return r.nodes[r.index%len(r.nodes)]
}

// A conformance is the fixture for the OCI conformance checks: a repository and the nodes that serve it.
type conformance struct {
	testfarm.HostedRepository
	readers *roundRobin
}

// other returns a client for the same repository on the next node in round-robin order.
func (c conformance) other() testfarm.HostedRepository {
	return c.HostedRepository.At(c.readers.next())
}

// Hosted repositories must conform to the OCI distribution specification. The checks follow the order of the official
// conformance suite, and each group runs once against a server and once against an agent.
func TestOCIDistributionConformance(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		r := &roundRobin{nodes: f.Nodes}

		for i, part := range []struct {
			repo string
			do   func(conformance)
		}{
			{"pull", checkPull},
			{"push_blobs", checkBlobUploads},
			{"push_in_parts", checkChunkedUpload},
			{"push_by_mount", checkMounts},
			{"push_manifests", checkManifests},
			{"tags", checkTagList},
			{"referrers", checkReferrers},
			{"deletes", checkDeletes},
		} {
			for role, n := range map[string]*testfarm.Node{"server": f.Servers()[i%3], "agent": f.Agents()[i%2]} {
				name := "conform/" + role + "/" + part.repo
				part.do(conformance{testfarm.HostedAt(t, n, name), r})
			}
		}

		if r := f.Nodes[1].Request(t.Context(), http.MethodGet, ""); r.Status != http.StatusOK {
			t.Errorf("GET /v2/ = %d; want 200", r.Status)
		}
	})
}

func checkPull(c conformance) {
	t := c.T
	wantRejected(c.HostedRepository, http.StatusNotFound, "MANIFEST_UNKNOWN", http.MethodGet, "/manifests/1", nil)

	m := c.PushSmallImage(2000, "1")
	layer := testfarm.RandomBytes(2000, 700)
	blob := "/blobs/" + testfarm.Sum256(layer).String()
	unknownDigest := testfarm.Sum256([]byte("nothing")).String()
	c.other().Want(http.StatusNotFound, http.MethodHead, "/blobs/"+unknownDigest, nil)
	wantRejected(c.other(), http.StatusNotFound, "BLOB_UNKNOWN", http.MethodGet, "/blobs/"+unknownDigest, nil)

	for _, method := range []string{http.MethodHead, http.MethodGet} {
		r := c.other().Want(http.StatusOK, method, blob, nil)
		if r.Header.Get("Docker-Content-Digest") != testfarm.Sum256(layer).String() ||
			r.Header.Get("Content-Length") != "700" {
			t.Errorf("%s blob: headers = %v; want the blob's digest and Content-Length 700", method, r.Header)
		}
		if method == http.MethodGet && !bytes.Equal(r.Body, layer) {
			t.Errorf("GET blob returned %d bytes that differ from the pushed data", len(r.Body))
		}
	}

	r := c.other().Want(http.StatusPartialContent, http.MethodGet, blob, nil, "Range", "bytes=10-19")
	if !bytes.Equal(r.Body, layer[10:20]) || r.Header.Get("Content-Range") != "bytes 10-19/700" {
		t.Errorf("range request returned headers %v and %d bytes; want bytes 10-19/700", r.Header, len(r.Body))
	}
	c.other().Want(http.StatusRequestedRangeNotSatisfiable, http.MethodGet, blob, nil, "Range", "bytes=700-")

	for _, ref := range []string{"nothere", unknownDigest} {
		c.other().Want(http.StatusNotFound, http.MethodHead, "/manifests/"+ref, nil)
		wantRejected(c.other(), http.StatusNotFound, "MANIFEST_UNKNOWN", http.MethodGet, "/manifests/"+ref, nil)
	}

	for _, ref := range []string{"1", m.Digest.String()} {
		for _, method := range []string{http.MethodHead, http.MethodGet} {
			r := c.other().Want(http.StatusOK, method, "/manifests/"+ref, nil, "Accept", m.MediaType)
			if r.Header.Get("Docker-Content-Digest") != m.Digest.String() ||
				r.Header.Get("Content-Type") != m.MediaType ||
				r.Header.Get("Content-Length") != strconv.Itoa(len(m.Raw)) {
				t.Errorf("%s manifest %s: headers = %v; want the manifest's digest, length and media type",
					method, ref, r.Header)
			}
			if method == http.MethodGet && !bytes.Equal(r.Body, m.Raw) {
				t.Errorf("GET manifest %s = %s; want the pushed manifest", ref, r.Body)
			}
		}
	}

	wantRejected(c.other(), http.StatusBadRequest, "DIGEST_INVALID", http.MethodGet, "/blobs/sha256:totallywrong", nil)
}

// wantCreated checks the response to a blob upload, then verifies the blob's content through the next node.
func (c conformance) wantCreated(r testfarm.Reply, data []byte) {
	c.T.Helper()
	d := testfarm.Sum256(data)
	location := r.Header.Get("Location")
	if location != "/v2/"+c.Name+"/blobs/"+d.String() || r.Header.Get("Docker-Content-Digest") != d.String() {
		c.T.Errorf("blob upload response headers = %v; want the blob's location and digest", r.Header)
	}

	if r := c.other().Want(http.StatusOK, http.MethodGet, location, nil); "sha256:"+r.Sum != d.String() {
		c.T.Errorf("GET blob returned %d bytes that differ from the pushed data", r.Size)
	}
}

func checkBlobUploads(c conformance) {
	data := testfarm.RandomBytes(2100, 3000)
	d := testfarm.Sum256(data)
	r := c.Want(http.StatusCreated, http.MethodPost, "/blobs/uploads/?digest="+d.String(), bytes.NewReader(data),
		"Content-Type", testfarm.OctetStream)
	c.wantCreated(r, data)

	data = testfarm.RandomBytes(2101, 2*mib+1)
	d = testfarm.Sum256(data)
	r = c.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(c.Start(), d), bytes.NewReader(data),
		"Content-Type",
		testfarm.OctetStream)
	c.wantCreated(r, data)

	// A streamed upload has neither Content-Length nor Content-Range.
	data = testfarm.RandomBytes(2102, 2*mib+3)
	d = testfarm.Sum256(data)
	r = c.Want(http.StatusAccepted, http.MethodPatch, c.Start(), struct{ io.Reader }{bytes.NewReader(data)},
		"Content-Type", testfarm.OctetStream)
	if want := fmt.Sprintf("0-%d", len(data)-1); r.Header.Get("Range") != want {
		c.T.Errorf("streamed PATCH: Range = %q; want %q", r.Header.Get("Range"), want)
	}
	c.wantCreated(c.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(r.Header.Get("Location"), d), nil),
		data)

	c.wantCreated(c.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(c.Start(), testfarm.Sum256(nil)), nil),
		nil)

	for _, wrong := range []oci.Digest{testfarm.Sum256([]byte("wrong")), oci.FromBytes(oci.SHA512, []byte("wrong"))} {
		data = testfarm.RandomBytes(2103, 100)
		wantRejected(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodPut,
			testfarm.WithDigest(c.Start(), wrong),
			bytes.NewReader(data))
		wantRejected(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodPost,
			"/blobs/uploads/?digest="+wrong.String(),
			bytes.NewReader(data))
		for _, n := range c.readers.nodes {
			c.At(n).Want(http.StatusNotFound, http.MethodGet, "/blobs/"+wrong.String(), nil)
			c.At(n).Want(http.StatusNotFound, http.MethodGet, "/blobs/"+testfarm.Sum256(data).String(), nil)
		}
	}

	wantRejected(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodPut, c.Start(),
		bytes.NewReader(data))

	location := c.Start()
	c.Want(http.StatusNoContent, http.MethodDelete, location, nil)
	wantRejected(c.HostedRepository, http.StatusNotFound, "BLOB_UPLOAD_UNKNOWN", http.MethodGet, location, nil)
}

func checkChunkedUpload(c conformance) {
	data := testfarm.RandomBytes(2200, 3000)
	d := testfarm.Sum256(data)
	location := c.Start()

	sendOutOfOrder := func(location, span string, part []byte) {
		c.T.Helper()
		r := wantRejected(c.HostedRepository, http.StatusRequestedRangeNotSatisfiable, "BLOB_UPLOAD_INVALID",
			http.MethodPatch, location,
			bytes.NewReader(part), "Content-Range", span, "Content-Type", testfarm.OctetStream)
		if r.Header.Get("Location") == "" || r.Header.Get("Range") == "" {
			c.T.Errorf("out-of-order PATCH: response headers = %v; want Location and Range", r.Header)
		}
	}

	sendChunk := func(first, last int) {
		c.T.Helper()
		r := c.Want(http.StatusAccepted, http.MethodPatch, location, bytes.NewReader(data[first:last+1]),
			"Content-Range", fmt.Sprintf("%d-%d", first, last), "Content-Type", testfarm.OctetStream)
		if want := fmt.Sprintf("0-%d", last); r.Header.Get("Range") != want {
			c.T.Errorf("PATCH: Range = %q; want %q", r.Header.Get("Range"), want)
		}
		location = r.Header.Get("Location")
	}

	sendOutOfOrder(location, "1000-1999", data[1000:2000])
	sendChunk(0, 999)
	sendOutOfOrder(location, "0-999", data[:1000])
	sendOutOfOrder(location, "2000-2999", data[2000:])

	r := c.Want(http.StatusNoContent, http.MethodGet, location, nil)
	if r.Header.Get("Range") != "0-999" || r.Header.Get("Location") == "" {
		c.T.Errorf("GET upload: headers = %v; want Range 0-999 and a Location", r.Header)
	}

	sendChunk(1000, 1999)
	r = c.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(location, d), bytes.NewReader(data[2000:]),
		"Content-Range",
		"2000-2999", "Content-Type", testfarm.OctetStream)
	c.wantCreated(r, data)
}

func checkMounts(c conformance) {
	from := testfarm.HostedAt(c.T, c.readers.next(), "conform/from")
	data := testfarm.RandomBytes(2300, 5000)
	d := from.Blob(data).Digest
	r := c.Want(http.StatusCreated, http.MethodPost, "/blobs/uploads/?mount="+d.String()+"&from="+from.Name, nil)
	c.wantCreated(r, data)

	missing := testfarm.Sum256([]byte("missing"))
	for _, query := range []string{
		"?mount=" + missing.String() + "&from=" + from.Name, "?mount=" + missing.String(),
		"?mount=" + d.String() + "&from=farm.internal/conform/nowhere",
	} {
		r := c.Want(http.StatusAccepted, http.MethodPost, "/blobs/uploads/"+query, nil)
		sent := c.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(r.Header.Get("Location"), d),
			bytes.NewReader(data))
		c.wantCreated(sent, data)
	}
}

func checkManifests(c conformance) {
	config := c.Blob([]byte(`{"architecture":"arm64","os":"linux"}`))
	config.MediaType = "application/vnd.oci.image.config.v1+json"
	layer := c.Blob(testfarm.RandomBytes(2400, 900))
	image := func(mediaType string, change int) testfarm.Document {
		return testfarm.ManifestOf(c.T, mediaType, map[string]any{
			"config":      config,
			"layers":      []oci.Descriptor{layer},
			"annotations": map[string]string{"change": strconv.Itoa(change)},
		})
	}

	var children []oci.Descriptor
	for i, mediaType := range []string{oci.MediaTypeOCIManifest, oci.MediaTypeDockerManifest} {
		m := image(mediaType, i)
		c.Put(m, "")
		c.Put(m, fmt.Sprintf("tag%d", i))
		c.readBack(m, fmt.Sprintf("tag%d", i))
		children = append(children, oci.Descriptor{MediaType: mediaType, Digest: m.Digest, Size: int64(len(m.Raw))})
	}

	for i, mediaType := range []string{oci.MediaTypeOCIIndex, oci.MediaTypeDockerList} {
		m := testfarm.ManifestOf(c.T, mediaType, map[string]any{"manifests": children})
		c.Put(m, fmt.Sprintf("index%d", i))
		c.readBack(m, fmt.Sprintf("index%d", i))
	}

	empty := testfarm.ManifestOf(c.T, oci.MediaTypeOCIManifest,
		map[string]any{"config": config, "layers": []oci.Descriptor{}})
	c.Put(empty, "empty")
	c.readBack(empty, "empty")

	m := image(oci.MediaTypeOCIManifest, 10)
	r := c.Want(http.StatusCreated, http.MethodPut, "/manifests/"+m.Digest.String()+"?tag=one&tag=two",
		bytes.NewReader(m.Raw), "Content-Type", m.MediaType)
	if got := r.Header.Values("OCI-Tag"); !slices.Equal(got, []string{"one", "two"}) {
		c.T.Errorf("PUT with tag parameters: OCI-Tag = %q; want [one two]", got)
	}
	c.readBack(m, "one")
	c.readBack(m, "two")

	wrong := map[string]any{
		"config": config,
		"layers": []oci.Descriptor{{
			MediaType: testfarm.OctetStream,
			Digest:    testfarm.Sum256([]byte("missing")),
			Size:      7,
		}},
	}
	incomplete := testfarm.ManifestOf(c.T, oci.MediaTypeOCIManifest, wrong)
	index := testfarm.ManifestOf(c.T, oci.MediaTypeOCIIndex, map[string]any{
		"manifests": []oci.Descriptor{
			{MediaType: oci.MediaTypeOCIManifest, Digest: testfarm.Sum256([]byte("missing")), Size: 7},
		},
	})

	for _, bad := range []struct {
		status      int
		code        string
		contentType string
		raw         []byte
	}{
		{404, "MANIFEST_BLOB_UNKNOWN", incomplete.MediaType, incomplete.Raw},
		{404, "MANIFEST_BLOB_UNKNOWN", index.MediaType, index.Raw},
		{400, "MANIFEST_INVALID", oci.MediaTypeOCIIndex, m.Raw},
		{400, "MANIFEST_INVALID", oci.MediaTypeOCIManifest, []byte("{")},
		{
			400, "MANIFEST_INVALID", "application/vnd.docker.distribution.manifest.v1+prettyjws",
			[]byte(`{"schemaVersion":1}`),
		},
	} {
		wantRejected(c.HostedRepository, bad.status, bad.code, http.MethodPut, "/manifests/bad",
			bytes.NewReader(bad.raw), "Content-Type",
			bad.contentType)
		c.other().Want(http.StatusNotFound, http.MethodGet, "/manifests/bad", nil, testfarm.AcceptAll...)
	}

	wantRejected(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodPut,
		"/manifests/"+layer.Digest.String(),
		bytes.NewReader(m.Raw), "Content-Type", m.MediaType)
}

// readBack checks that the farm serves manifest m unchanged, both by tag and by digest.
func (c conformance) readBack(m testfarm.Document, tag string) {
	c.T.Helper()
	for _, ref := range []string{tag, m.Digest.String()} {
		r := c.other().Want(http.StatusOK, http.MethodGet, "/manifests/"+ref, nil, testfarm.AcceptAll...)
		if !bytes.Equal(r.Body, m.Raw) || r.Header.Get("Content-Type") != m.MediaType {
			c.T.Errorf("GET manifest %s = %s %s; want the pushed manifest with type %s",
				ref, r.Header.Get("Content-Type"), r.Body, m.MediaType)
		}
	}
}

func checkTagList(c conformance) {
	wantRejected(c.HostedRepository, http.StatusNotFound, "NAME_UNKNOWN", http.MethodGet, "/tags/list", nil)

	m := c.PushSmallImage(2500, "d")
	all := []string{"a", "b", "c", "d", "test0", "test1"}
	for _, tag := range all {
		c.Put(m, tag)
	}

	list := func(path string, want ...string) testfarm.Reply {
		c.T.Helper()
		r := c.other().Want(http.StatusOK, http.MethodGet, path, nil)
		var got struct {
			Name string
			Tags []string
		}
		if err := json.Unmarshal(r.Body, &got); err != nil ||
			got.Name != c.Name || got.Tags == nil || !slices.Equal(got.Tags, want) {
			c.T.Errorf("GET %s = %s; want %q", path, r.Body, want)
		}
		return r
	}

	if r := list("/tags/list", all...); r.Header.Get("Link") != "" {
		c.T.Errorf("unpaginated tag list has Link header %q; want none", r.Header.Get("Link"))
	}
	list("/tags/list?n=0")
	list("/tags/list?last=c", "d", "test0", "test1")
	list("/tags/list?n=2&last=b", "c", "d")
	list("/tags/list?last=zzz")
	list("/tags/list?n=100", all...)

	var walked []string
	for next := "/v2/" + c.Name + "/tags/list?n=4"; next != ""; {
		r := c.other().Want(http.StatusOK, http.MethodGet, next, nil)
		var page struct{ Tags []string }
		if err := json.Unmarshal(r.Body, &page); err != nil || len(page.Tags) > 4 {
			c.T.Fatalf("tag list page = %s, %v; want at most 4 tags", r.Body, err)
		}
		walked = append(walked, page.Tags...)

		link := r.Header.Get("Link")
		if next = ""; link != "" {
			var ok bool
			if next, ok = strings.CutSuffix(strings.TrimPrefix(link, "<"), `>; rel="next"`); !ok {
				c.T.Fatalf(`Link header = %q; want a rel="next" link`, link)
			}
		}
	}

	if !slices.Equal(walked, all) {
		c.T.Errorf("tags from all pages = %q; want %q", walked, all)
	}
}

func checkReferrers(c conformance) {
	empty := c.Blob([]byte("{}"))
	empty.MediaType = "application/vnd.oci.empty.v1+json"
	subject := c.PushSmallImage(2600, "subject")
	missing := testfarm.ManifestOf(c.T, oci.MediaTypeOCIManifest,
		map[string]any{"config": empty, "layers": []oci.Descriptor{empty}})

	artifact := func(subject testfarm.Document, artifactType string, config oci.Descriptor) testfarm.Document {
		content := map[string]any{
			"config":      config,
			"layers":      []oci.Descriptor{empty},
			"annotations": map[string]string{"for": subject.Digest.String()},
			"subject": oci.Descriptor{
				MediaType: subject.MediaType,
				Digest:    subject.Digest,
				Size:      int64(len(subject.Raw)),
			},
		}
		if artifactType != "" {
			content["artifactType"] = artifactType
		}
		return testfarm.ManifestOf(c.T, oci.MediaTypeOCIManifest, content)
	}

	typed := empty
	typed.MediaType = "application/vnd.food.stand" // used as the artifact type if the manifest specifies none
	sbom := artifact(subject, "application/vnd.sbom", empty)
	signature := artifact(subject, "application/vnd.signature", empty)
	plain := artifact(subject, "", typed)
	index := testfarm.ManifestOf(c.T, oci.MediaTypeOCIIndex, map[string]any{
		"manifests":    []oci.Descriptor{},
		"artifactType": "application/vnd.sbom",
		"subject": oci.Descriptor{
			MediaType: subject.MediaType,
			Digest:    subject.Digest,
			Size:      int64(len(subject.Raw)),
		},
	})
	early := artifact(missing, "application/vnd.early", empty) // pushed before its subject exists

	c.wantReferrers(subject.Digest, "")
	for _, m := range []testfarm.Document{sbom, signature, plain, index, early} {
		r := c.Put(m, "")
		want := subject.Digest.String()
		if m.Digest == early.Digest {
			want = missing.Digest.String()
		}
		if r.Header.Get("OCI-Subject") != want {
			c.T.Errorf("PUT manifest with subject: OCI-Subject = %q; want %s", r.Header.Get("OCI-Subject"), want)
		}
	}

	c.wantReferrers(subject.Digest, "", sbom, signature, plain, index)
	c.wantReferrers(subject.Digest, "application/vnd.sbom", sbom, index)
	c.wantReferrers(subject.Digest, "application/vnd.food.stand", plain)
	c.wantReferrers(subject.Digest, "application/vnd.none")

	c.wantReferrers(missing.Digest, "", early)
	c.Put(missing, "")
	c.wantReferrers(missing.Digest, "", early)
	c.wantReferrers(testfarm.Sum256([]byte("never seen")), "")

	c.Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+sbom.Digest.String(), nil)
	c.wantReferrers(subject.Digest, "application/vnd.sbom", index)
	wantRejected(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodGet, "/referrers/none", nil)
}

// wantReferrers checks that the next node lists exactly the given manifests as referrers of d.
func (c conformance) wantReferrers(d oci.Digest, artifactType string, want ...testfarm.Document) {
	c.T.Helper()
	path := "/referrers/" + d.String()
	filters := ""
	if artifactType != "" {
		path = path + "?artifactType=" + artifactType
		filters = "artifactType"
	}

	r := c.other().Want(http.StatusOK, http.MethodGet, path, nil)
	var got struct {
		SchemaVersion int
		MediaType     string
		Manifests     []struct {
			MediaType, ArtifactType, Digest string
			Size                            int
			Annotations                     map[string]string
		}
	}
	err := json.Unmarshal(r.Body, &got)
	if err != nil || got.SchemaVersion != 2 || got.MediaType != oci.MediaTypeOCIIndex || got.Manifests == nil ||
		r.Header.Get("Content-Type") != oci.MediaTypeOCIIndex || r.Header.Get("OCI-Filters-Applied") != filters {
		c.T.Errorf("GET %s returned headers %v and body %s; want an OCI index with OCI-Filters-Applied %q",
			path, r.Header, r.Body, filters)
	}

	var digests, wanted []string
	for _, m := range got.Manifests {
		digests = append(digests, m.Digest)
		if artifactType != "" && m.ArtifactType != artifactType || m.Size == 0 {
			c.T.Errorf("GET %s: descriptor = %+v; want a nonzero size and the requested artifact type", path, m)
		}
		if m.MediaType == oci.MediaTypeOCIManifest && m.Annotations["for"] != d.String() {
			c.T.Errorf("GET %s: annotations = %v; want the pushed manifest's annotations", path, m.Annotations)
		}
	}

	for _, m := range want {
		wanted = append(wanted, m.Digest.String())
	}
	slices.Sort(digests)
	slices.Sort(wanted)
	if !slices.Equal(digests, wanted) {
		c.T.Errorf("GET %s: digests = %q; want %q", path, digests, wanted)
	}
}

func checkDeletes(c conformance) {
	m := c.PushSmallImage(2700, "one")
	c.Put(m, "two")

	c.Want(http.StatusAccepted, http.MethodDelete, "/manifests/one", nil)
	c.other().Want(http.StatusNotFound, http.MethodGet, "/manifests/one", nil, testfarm.AcceptAll...)
	c.other().Want(http.StatusOK, http.MethodGet, "/manifests/two", nil, testfarm.AcceptAll...)

	c.Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+m.Digest.String(), nil)
	c.other().Want(http.StatusNotFound, http.MethodGet, "/manifests/"+m.Digest.String(), nil, testfarm.AcceptAll...)
	if r := c.other().Want(http.StatusOK, http.MethodGet, "/tags/list", nil); strings.Contains(string(r.Body), "two") {
		c.T.Errorf("tags after deleting the manifest = %s; want none", r.Body)
	}

	blob := "/blobs/" + testfarm.Sum256(testfarm.RandomBytes(2700, 700)).String()
	c.other().Want(http.StatusAccepted, http.MethodDelete, blob, nil)
	c.other().Want(http.StatusNotFound, http.MethodHead, blob, nil)
	wantRejected(c.HostedRepository, http.StatusNotFound, "BLOB_UNKNOWN", http.MethodDelete, blob, nil)
	wantRejected(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodDelete, "/blobs/sha256:x", nil)
}
