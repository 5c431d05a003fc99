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

// A round returns the nodes of a farm in turn, so that each request goes to another node.
type round struct {
	nodes []*testfarm.Node
	at    int
}

func (r *round) next() *testfarm.Node {
	r.at++
	return r.nodes[r.at%len(r.nodes)]
}

// A conformance is a repository and the content that was pushed to it.
type conformance struct {
	testfarm.HostedRepository
	round *round
}

// other returns the repository, accessed through the next node.
func (c conformance) other() testfarm.HostedRepository { return c.HostedRepository.At(c.round.next()) }

// This test checks the requirements of the OCI distribution specification in the order of the official test suite. Each
// part pushes once to a server and once through an agent.
func TestHostedRepositoriesConformToTheSpecification(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
		r := &round{nodes: f.Nodes}
		for i, part := range []struct {
			name string
			do   func(conformance)
		}{
			{"pull", conformPull},
			{"push blobs", conformBlobs},
			{"push in parts", conformChunks},
			{"push by mount", conformMounts},
			{"push manifests", conformManifests},
			{"tags", conformTags},
			{"referrers", conformReferrers},
			{"deletes", conformDeletes},
		} {
			for role, n := range map[string]*testfarm.Node{"server": f.Servers()[i%3], "agent": f.Agents()[i%2]} {
				name := "conform/" + role + "/" + strings.ReplaceAll(part.name, " ", "_")
				part.do(conformance{testfarm.HostedAt(t, n, name), r})
			}
		}
		if r := f.Nodes[1].Request(t.Context(), http.MethodGet, ""); r.Status != http.StatusOK {
			t.Errorf("GET /v2/ = %d; want 200", r.Status)
		}
	})
}

func conformPull(c conformance) {
	t := c.T
	wantRefused(c.HostedRepository, http.StatusNotFound, "MANIFEST_UNKNOWN", http.MethodGet, "/manifests/1", nil)
	m := c.Small(2000, "1")
	layer := testfarm.RandomBytes(2000, 700)
	blob := "/blobs/" + testfarm.Sum256(layer).String()
	nothing := testfarm.Sum256([]byte("nothing")).String()
	c.other().Want(http.StatusNotFound, http.MethodHead, "/blobs/"+nothing, nil)
	wantRefused(c.other(), http.StatusNotFound, "BLOB_UNKNOWN", http.MethodGet, "/blobs/"+nothing, nil)
	for _, method := range []string{http.MethodHead, http.MethodGet} {
		r := c.other().Want(http.StatusOK, method, blob, nil)
		if r.Header.Get("Docker-Content-Digest") != testfarm.Sum256(layer).String() ||
			r.Header.Get("Content-Length") != "700" {
			t.Errorf("%s of a blob: %v; want its digest and length", method, r.Header)
		}
		if method == http.MethodGet && !bytes.Equal(r.Body, layer) {
			t.Errorf("GET of a blob: %d bytes; want those that were pushed", len(r.Body))
		}
	}
	r := c.other().Want(http.StatusPartialContent, http.MethodGet, blob, nil, "Range", "bytes=10-19")
	if !bytes.Equal(r.Body, layer[10:20]) || r.Header.Get("Content-Range") != "bytes 10-19/700" {
		t.Errorf("GET of a range: %v, %d bytes; want bytes 10-19/700", r.Header, len(r.Body))
	}
	c.other().Want(http.StatusRequestedRangeNotSatisfiable, http.MethodGet, blob, nil, "Range", "bytes=700-")
	for _, ref := range []string{"nothere", nothing} {
		c.other().Want(http.StatusNotFound, http.MethodHead, "/manifests/"+ref, nil)
		wantRefused(c.other(), http.StatusNotFound, "MANIFEST_UNKNOWN", http.MethodGet, "/manifests/"+ref, nil)
	}
	for _, ref := range []string{"1", m.Digest.String()} {
		for _, method := range []string{http.MethodHead, http.MethodGet} {
			r := c.other().Want(http.StatusOK, method, "/manifests/"+ref, nil, "Accept", m.MediaType)
			if r.Header.Get("Docker-Content-Digest") != m.Digest.String() ||
				r.Header.Get("Content-Type") != m.MediaType ||
				r.Header.Get("Content-Length") != strconv.Itoa(len(m.Raw)) {
				t.Errorf("%s of manifest %s: %v; want its digest, length and media type", method, ref, r.Header)
			}
			if method == http.MethodGet && !bytes.Equal(r.Body, m.Raw) {
				t.Errorf("GET of manifest %s: %s; want what was pushed", ref, r.Body)
			}
		}
	}
	wantRefused(c.other(), http.StatusBadRequest, "DIGEST_INVALID", http.MethodGet, "/blobs/sha256:totallywrong", nil)
}

// created checks the response to the push of a blob, and reads the blob through another node.
func (c conformance) created(r testfarm.Reply, data []byte) {
	c.T.Helper()
	d := testfarm.Sum256(data)
	location := r.Header.Get("Location")
	if location != "/v2/"+c.Name+"/blobs/"+d.String() || r.Header.Get("Docker-Content-Digest") != d.String() {
		c.T.Errorf("push of a blob: %v; want its Location and its digest", r.Header)
	}
	if r := c.other().Want(http.StatusOK, http.MethodGet, location, nil); "sha256:"+r.Sum != d.String() {
		c.T.Errorf("GET of what was pushed: %d other bytes", r.Size)
	}
}

func conformBlobs(c conformance) {
	data := testfarm.RandomBytes(2100, 3000)
	d := testfarm.Sum256(data)
	r := c.Want(http.StatusCreated, http.MethodPost, "/blobs/uploads/?digest="+d.String(), bytes.NewReader(data),
		"Content-Type", testfarm.OctetStream)
	c.created(r, data)

	data = testfarm.RandomBytes(2101, 2*mib+1)
	d = testfarm.Sum256(data)
	r = c.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(c.Start(), d), bytes.NewReader(data),
		"Content-Type",
		testfarm.OctetStream)
	c.created(r, data)

	data = testfarm.RandomBytes(2102, 2*mib+3) // streamed: no length, no Content-Range
	d = testfarm.Sum256(data)
	r = c.Want(http.StatusAccepted, http.MethodPatch, c.Start(), struct{ io.Reader }{bytes.NewReader(data)},
		"Content-Type", testfarm.OctetStream)
	if want := fmt.Sprintf("0-%d", len(data)-1); r.Header.Get("Range") != want {
		c.T.Errorf("streamed PATCH: Range %q; want %q", r.Header.Get("Range"), want)
	}
	c.created(c.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(r.Header.Get("Location"), d), nil), data)

	c.created(c.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(c.Start(), testfarm.Sum256(nil)), nil),
		nil)

	for _, wrong := range []oci.Digest{testfarm.Sum256([]byte("wrong")), oci.FromBytes(oci.SHA512, []byte("wrong"))} {
		data = testfarm.RandomBytes(2103, 100)
		wantRefused(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodPut,
			testfarm.WithDigest(c.Start(), wrong),
			bytes.NewReader(data))
		wantRefused(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodPost,
			"/blobs/uploads/?digest="+wrong.String(),
			bytes.NewReader(data))
		for _, n := range c.round.nodes {
			c.At(n).Want(http.StatusNotFound, http.MethodGet, "/blobs/"+wrong.String(), nil)
			c.At(n).Want(http.StatusNotFound, http.MethodGet, "/blobs/"+testfarm.Sum256(data).String(), nil)
		}
	}
	wantRefused(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodPut, c.Start(),
		bytes.NewReader(data))
	location := c.Start()
	c.Want(http.StatusNoContent, http.MethodDelete, location, nil)
	wantRefused(c.HostedRepository, http.StatusNotFound, "BLOB_UPLOAD_UNKNOWN", http.MethodGet, location, nil)
}

func conformChunks(c conformance) {
	data := testfarm.RandomBytes(2200, 3000)
	d := testfarm.Sum256(data)
	location := c.Start()
	outOfOrder := func(location, span string, part []byte) {
		c.T.Helper()
		r := wantRefused(c.HostedRepository, http.StatusRequestedRangeNotSatisfiable, "BLOB_UPLOAD_INVALID",
			http.MethodPatch, location,
			bytes.NewReader(part), "Content-Range", span, "Content-Type", testfarm.OctetStream)
		if r.Header.Get("Location") == "" || r.Header.Get("Range") == "" {
			c.T.Errorf("416: %v; want Location and Range", r.Header)
		}
	}
	part := func(first, last int) {
		c.T.Helper()
		r := c.Want(http.StatusAccepted, http.MethodPatch, location, bytes.NewReader(data[first:last+1]),
			"Content-Range", fmt.Sprintf("%d-%d", first, last), "Content-Type", testfarm.OctetStream)
		if want := fmt.Sprintf("0-%d", last); r.Header.Get("Range") != want {
			c.T.Errorf("PATCH: Range %q; want %q", r.Header.Get("Range"), want)
		}
		location = r.Header.Get("Location")
	}
	outOfOrder(location, "1000-1999", data[1000:2000])
	part(0, 999)
	outOfOrder(location, "0-999", data[:1000])
	outOfOrder(location, "2000-2999", data[2000:])
	r := c.Want(http.StatusNoContent, http.MethodGet, location, nil)
	if r.Header.Get("Range") != "0-999" || r.Header.Get("Location") == "" {
		c.T.Errorf("GET of an upload: %v; want Range 0-999 and a Location", r.Header)
	}
	part(1000, 1999)
	r = c.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(location, d), bytes.NewReader(data[2000:]),
		"Content-Range",
		"2000-2999", "Content-Type", testfarm.OctetStream)
	c.created(r, data)
}

func conformMounts(c conformance) {
	from := testfarm.HostedAt(c.T, c.round.next(), "conform/from")
	data := testfarm.RandomBytes(2300, 5000)
	d := from.Blob(data).Digest
	r := c.Want(http.StatusCreated, http.MethodPost, "/blobs/uploads/?mount="+d.String()+"&from="+from.Name, nil)
	c.created(r, data)
	missing := testfarm.Sum256([]byte("missing"))
	for _, query := range []string{
		"?mount=" + missing.String() + "&from=" + from.Name, "?mount=" + missing.String(),
		"?mount=" + d.String() + "&from=farm.internal/conform/nowhere",
	} {
		r := c.Want(http.StatusAccepted, http.MethodPost, "/blobs/uploads/"+query, nil)
		sent := c.Want(http.StatusCreated, http.MethodPut, testfarm.WithDigest(r.Header.Get("Location"), d),
			bytes.NewReader(data))
		c.created(sent, data)
	}
}

func conformManifests(c conformance) {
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
		c.T.Errorf("PUT with tags: OCI-Tag %q; want one and two", got)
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
	lacking := testfarm.ManifestOf(c.T, oci.MediaTypeOCIManifest, wrong)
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
		{404, "MANIFEST_BLOB_UNKNOWN", lacking.MediaType, lacking.Raw},
		{404, "MANIFEST_BLOB_UNKNOWN", index.MediaType, index.Raw},
		{400, "MANIFEST_INVALID", oci.MediaTypeOCIIndex, m.Raw},
		{400, "MANIFEST_INVALID", oci.MediaTypeOCIManifest, []byte("{")},
		{
			400, "MANIFEST_INVALID", "application/vnd.docker.distribution.manifest.v1+prettyjws",
			[]byte(`{"schemaVersion":1}`),
		},
	} {
		wantRefused(c.HostedRepository, bad.status, bad.code, http.MethodPut, "/manifests/bad",
			bytes.NewReader(bad.raw), "Content-Type",
			bad.contentType)
		c.other().Want(http.StatusNotFound, http.MethodGet, "/manifests/bad", nil, testfarm.AcceptAll...)
	}
	wantRefused(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodPut,
		"/manifests/"+layer.Digest.String(),
		bytes.NewReader(m.Raw), "Content-Type", m.MediaType)
}

// readBack reads a manifest through another node, by tag and by digest.
func (c conformance) readBack(m testfarm.Document, tag string) {
	c.T.Helper()
	for _, ref := range []string{tag, m.Digest.String()} {
		r := c.other().Want(http.StatusOK, http.MethodGet, "/manifests/"+ref, nil, testfarm.AcceptAll...)
		if !bytes.Equal(r.Body, m.Raw) || r.Header.Get("Content-Type") != m.MediaType {
			c.T.Errorf("GET of %s: %s %s; want what was pushed as %s",
				ref, r.Header.Get("Content-Type"), r.Body, m.MediaType)
		}
	}
}

func conformTags(c conformance) {
	wantRefused(c.HostedRepository, http.StatusNotFound, "NAME_UNKNOWN", http.MethodGet, "/tags/list", nil)
	m := c.Small(2500, "d")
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
		c.T.Errorf("the whole list has a Link: %q", r.Header.Get("Link"))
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
			c.T.Fatalf("page: %s, %v; want at most 4 tags", r.Body, err)
		}
		walked = append(walked, page.Tags...)
		link := r.Header.Get("Link")
		if next = ""; link != "" {
			var ok bool
			if next, ok = strings.CutSuffix(strings.TrimPrefix(link, "<"), `>; rel="next"`); !ok {
				c.T.Fatalf("Link %q; want one to the next page", link)
			}
		}
	}
	if !slices.Equal(walked, all) {
		c.T.Errorf("page by page: %q; want %q", walked, all)
	}
}

func conformReferrers(c conformance) {
	empty := c.Blob([]byte("{}"))
	empty.MediaType = "application/vnd.oci.empty.v1+json"
	subject := c.Small(2600, "subject")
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
	typed.MediaType = "application/vnd.food.stand" // stands in for the artifact type that is not there
	sbom := artifact(subject, "application/vnd.sbom", empty)
	signature := artifact(subject,
		"application/vnd.signature", empty)
	plain := artifact(subject, "", typed)
	index := testfarm.ManifestOf(c.T, oci.MediaTypeOCIIndex, map[string]any{
		"manifests":    []oci.Descriptor{},
		"artifactType": "application/vnd.sbom",
		"subject":      oci.Descriptor{MediaType: subject.MediaType, Digest: subject.Digest, Size: int64(len(subject.Raw))},
	})
	early := artifact(missing, "application/vnd.early", empty) // its subject comes later, or never
	c.referrers(subject.Digest, "")
	for _, m := range []testfarm.Document{sbom, signature, plain, index, early} {
		r := c.Put(m, "")
		if want := subject.Digest.String(); m.Digest != early.Digest && r.Header.Get("OCI-Subject") != want {
			c.T.Errorf("PUT with a subject: OCI-Subject %q; want %s", r.Header.Get("OCI-Subject"), want)
		}
	}
	c.referrers(subject.Digest, "", sbom, signature, plain, index)
	c.referrers(subject.Digest, "application/vnd.sbom", sbom, index)
	c.referrers(subject.Digest, "application/vnd.food.stand", plain)
	c.referrers(subject.Digest, "application/vnd.none")
	c.referrers(missing.Digest, "", early)
	c.Put(missing, "")
	c.referrers(missing.Digest, "", early)
	c.referrers(testfarm.Sum256([]byte("never seen")), "")
	c.Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+sbom.Digest.String(), nil)
	c.referrers(subject.Digest, "application/vnd.sbom", index)
	wantRefused(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodGet, "/referrers/none", nil)
}

// referrers checks the list of manifests that refer to d, through another node.
func (c conformance) referrers(d oci.Digest, artifactType string, want ...testfarm.Document) {
	c.T.Helper()
	path, filters := "/referrers/"+d.String(), ""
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
		c.T.Errorf("GET %s: %v %s; want an index, OCI-Filters-Applied %q", path, r.Header, r.Body, filters)
	}
	var digests, wanted []string
	for _, m := range got.Manifests {
		digests = append(digests, m.Digest)
		if artifactType != "" && m.ArtifactType != artifactType || m.Size == 0 {
			c.T.Errorf("GET %s: %+v; want its size and the type", path, m)
		}
		if m.MediaType == oci.MediaTypeOCIManifest && m.Annotations["for"] != d.String() {
			c.T.Errorf("GET %s: annotations %v; want those of the manifest", path, m.Annotations)
		}
	}
	for _, m := range want {
		wanted = append(wanted, m.Digest.String())
	}
	slices.Sort(digests)
	slices.Sort(wanted)
	if !slices.Equal(digests, wanted) {
		c.T.Errorf("GET %s: %q; want %q", path, digests, wanted)
	}
}

func conformDeletes(c conformance) {
	m := c.Small(2700, "one")
	c.Put(m, "two")
	c.Want(http.StatusAccepted, http.MethodDelete, "/manifests/one", nil)
	c.other().Want(http.StatusNotFound, http.MethodGet, "/manifests/one", nil, testfarm.AcceptAll...)
	c.other().Want(http.StatusOK, http.MethodGet, "/manifests/two", nil, testfarm.AcceptAll...)
	c.Want(http.StatusAccepted, http.MethodDelete, "/manifests/"+m.Digest.String(), nil)
	c.other().Want(http.StatusNotFound, http.MethodGet, "/manifests/"+m.Digest.String(), nil, testfarm.AcceptAll...)
	if r := c.other().Want(http.StatusOK, http.MethodGet, "/tags/list", nil); strings.Contains(string(r.Body), "two") {
		c.T.Errorf("tags after the manifest was deleted: %s; want none", r.Body)
	}
	blob := "/blobs/" + testfarm.Sum256(testfarm.RandomBytes(2700, 700)).String()
	c.other().Want(http.StatusAccepted, http.MethodDelete, blob, nil)
	c.other().Want(http.StatusNotFound, http.MethodHead, blob, nil)
	wantRefused(c.HostedRepository, http.StatusNotFound, "BLOB_UNKNOWN", http.MethodDelete, blob, nil)
	wantRefused(c.HostedRepository, http.StatusBadRequest, "DIGEST_INVALID", http.MethodDelete, "/blobs/sha256:x", nil)
}
