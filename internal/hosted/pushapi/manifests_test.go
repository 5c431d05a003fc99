package pushapi_test

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

func TestManifestPushListAndDelete(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	config, layer := p.Blob([]byte("{}")), p.Blob(randomBytes(200))
	config.MediaType = "application/vnd.oci.image.config.v1+json"

	put := func(ref, mediaType string, content any) oci.Descriptor {
		t.Helper()
		d, raw, got := p.Manifest(201, ref, mediaType, content)
		if got.Header.Get("Docker-Content-Digest") != d.String() {
			t.Errorf("PUT manifest: response headers = %v; want Docker-Content-Digest %s", got.Header, d)
		}

		for _, path := range []string{got.Header.Get("Location"), "/manifests/" + d.String()} {
			resp := p.Want(200, "GET", path, nil)
			if resp.Body != string(raw) ||
				resp.Header.Get("Content-Type") != mediaType || resp.Header.Get("Docker-Content-Digest") != d.String() {
				t.Errorf("GET %s returned headers %v and body %s; want the pushed manifest, media type and digest",
					path, resp.Header, resp.Body)
			}
		}
		return oci.Descriptor{MediaType: mediaType, Digest: d, Size: int64(len(raw))}
	}

	ociImage := put("oci", oci.MediaTypeOCIManifest, imageOf(oci.MediaTypeOCIManifest, config, layer))
	dockerImage := put("docker", oci.MediaTypeDockerManifest, imageOf(oci.MediaTypeDockerManifest, config, layer))
	put("index", oci.MediaTypeOCIIndex,
		map[string]any{"schemaVersion": 2, "mediaType": oci.MediaTypeOCIIndex, "manifests": []oci.Descriptor{ociImage}})
	put("list", oci.MediaTypeDockerList, map[string]any{
		"schemaVersion": 2,
		"mediaType":     oci.MediaTypeDockerList,
		"manifests":     []oci.Descriptor{dockerImage},
	})
	put("DIGEST", oci.MediaTypeOCIIndex, map[string]any{"schemaVersion": 2, "manifests": []oci.Descriptor{}})

	sha512 := imageOf(oci.MediaTypeOCIManifest, config)
	raw, _ := json.Marshal(sha512)
	d := oci.FromBytes(oci.SHA512, raw)
	resp := p.Want(201, "PUT", "/manifests/"+d.String(), bytes.NewReader(raw), "Content-Type", oci.MediaTypeOCIManifest)
	if resp.Header.Get("Docker-Content-Digest") != d.String() {
		t.Errorf("PUT by SHA-512 digest: response headers = %v; want digest %s", resp.Header, d)
	}
	p.Want(200, "HEAD", "/manifests/"+d.String(), nil)

	tags := p.Want(200, "GET", "/tags/list", nil).Body
	if tags != `{"name":"`+p.Repo+`","tags":["docker","index","list","oci"]}` {
		t.Errorf("GET /tags/list = %s; want tags [docker index list oci]", tags)
	}

	var seen []string
	for path, pages := "/tags/list?n=1", 0; path != "" && pages < 10; pages++ {
		got := p.Want(200, "GET", path, nil)
		var list struct{ Tags []string }
		_ = json.Unmarshal([]byte(got.Body), &list)
		seen = append(seen, list.Tags...)
		path, _, _ = strings.Cut(strings.TrimPrefix(got.Header.Get("Link"), "<"), ">")
	}
	if strings.Join(seen, " ") != "docker index list oci" {
		t.Errorf("tags from all pages = %v; want [docker index list oci]", seen)
	}

	if got := p.Want(200, "GET", "/tags/list?last=index&n=100", nil).Body; !strings.Contains(got, `["list","oci"]`) {
		t.Errorf("GET /tags/list?last=index = %s; want tags [list oci]", got)
	}

	p.Want(202, "DELETE", "/manifests/oci", nil)
	registrytest.WantError(t, "deleted tag", p.Do("GET", "/manifests/oci", nil), 404, "MANIFEST_UNKNOWN")
	p.Want(200, "GET", "/manifests/"+ociImage.Digest.String(), nil)

	p.Want(202, "DELETE", "/manifests/"+dockerImage.Digest.String(), nil)
	registrytest.WantError(t, "tag of a deleted manifest", p.Do("GET", "/manifests/docker", nil), 404,
		"MANIFEST_UNKNOWN")
	registrytest.WantError(t, "DELETE twice", p.Do("DELETE", "/manifests/oci", nil), 404, "MANIFEST_UNKNOWN")

	p.Want(202, "DELETE", "/blobs/"+layer.Digest.String(), nil)
	registrytest.WantError(t, "deleted blob", p.Do("GET", "/blobs/"+layer.Digest.String(), nil), 404, "BLOB_UNKNOWN")
}

func TestManifestPushWithMultipleTags(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	image := imageOf(oci.MediaTypeOCIManifest, p.Blob([]byte("{}")))

	_, raw, got := p.Manifest(201, "DIGEST?tag=a&tag=b&tag=c", oci.MediaTypeOCIManifest, image)
	if tags := got.Header.Values("OCI-Tag"); strings.Join(tags, " ") != "a b c" {
		t.Errorf("OCI-Tag headers = %v; want [a b c]", tags)
	}

	for _, tag := range []string{"a", "b", "c"} {
		if resp := p.Want(200, "GET", "/manifests/"+tag, nil); resp.Body != string(raw) {
			t.Errorf("GET tag %s = %s; want the pushed manifest", tag, resp.Body)
		}
	}

	p.Manifest(400, "DIGEST?tag=-", oci.MediaTypeOCIManifest, image)
	p.Manifest(400, "a?tag=b", oci.MediaTypeOCIManifest, image)
	p.Manifest(414, "DIGEST?"+strings.Repeat("tag=x&", 101), oci.MediaTypeOCIManifest, image)
}

func TestReferrersListAndFilter(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	config := p.Blob([]byte("{}"))
	config.MediaType = "application/vnd.example.config"

	type index struct {
		SchemaVersion int
		MediaType     string
		Manifests     []struct {
			Digest, ArtifactType, MediaType string
			Size                            int64
			Annotations                     map[string]string
		}
	}
	referrers := func(d oci.Digest, query string) (index, registrytest.Response) {
		t.Helper()
		got := p.Want(200, "GET", "/referrers/"+d.String()+query, nil)
		var x index
		if err := json.Unmarshal([]byte(got.Body), &x); err != nil ||
			x.SchemaVersion != 2 || x.MediaType != oci.MediaTypeOCIIndex ||
			x.Manifests == nil || got.Header.Get("Content-Type") != oci.MediaTypeOCIIndex {
			t.Fatalf("GET referrers = %s; want an OCI index", got.Body)
		}
		return x, got
	}

	subject := oci.Descriptor{
		MediaType: oci.MediaTypeOCIManifest,
		Digest:    oci.FromBytes(oci.SHA256, []byte("missing content")),
		Size:      123,
	}
	if x, _ := referrers(subject.Digest, ""); len(x.Manifests) != 0 {
		t.Errorf("referrers before any push = %v; want none", x)
	}

	plain := imageOf(oci.MediaTypeOCIManifest, config)
	plain["subject"] = subject
	d1, _, got := p.Manifest(201, "DIGEST", oci.MediaTypeOCIManifest, plain)
	if got.Header.Get("OCI-Subject") != subject.Digest.String() {
		t.Errorf("OCI-Subject header = %q; want %s", got.Header.Get("OCI-Subject"), subject.Digest)
	}

	typed := imageOf(oci.MediaTypeOCIManifest, config)
	typed["subject"] = subject
	typed["artifactType"] = "application/vnd.example.sbom"
	typed["annotations"] = map[string]string{"k": "v"}
	d2, raw2, _ := p.Manifest(201, "DIGEST", oci.MediaTypeOCIManifest, typed)
	if x, got := referrers(subject.Digest, ""); len(x.Manifests) != 2 || got.Header.Get("OCI-Filters-Applied") != "" {
		t.Errorf("unfiltered referrers = %s; want 2 manifests and no OCI-Filters-Applied header", got.Body)
	}

	x, got := referrers(subject.Digest, "?artifactType=application/vnd.example.sbom")
	if len(x.Manifests) != 1 || x.Manifests[0].Digest != d2.String() ||
		x.Manifests[0].Annotations["k"] != "v" || x.Manifests[0].Size != int64(len(raw2)) ||
		got.Header.Get("OCI-Filters-Applied") != "artifactType" {
		t.Errorf("filtered referrers = %s, headers %v; want only %s and an OCI-Filters-Applied header",
			got.Body, got.Header, d2)
	}

	x, _ = referrers(subject.Digest, "?artifactType=application/vnd.example.config")
	if len(x.Manifests) != 1 || x.Manifests[0].Digest != d1.String() {
		t.Errorf("referrers filtered by config media type = %v; want only %s", x, d1)
	}

	p.Want(202, "DELETE", "/manifests/"+d2.String(), nil)
	if x, _ := referrers(subject.Digest, ""); len(x.Manifests) != 1 {
		t.Errorf("referrers after DELETE = %v; want 1 manifest", x)
	}

	registrytest.WantError(t, "malformed subject digest", p.Do("GET", "/referrers/x", nil), 400, "DIGEST_INVALID")
}

func TestManifestPushRejectsInvalidInput(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	config := p.Blob([]byte("{}"))
	image := imageOf(oci.MediaTypeOCIManifest, config)
	put := func(what string, status int, code, ref, mediaType string, raw []byte) {
		t.Helper()
		registrytest.WantError(t, what, p.Do("PUT", "/manifests/"+ref, bytes.NewReader(raw), "Content-Type", mediaType),
			status,
			code)
	}

	raw, _ := json.Marshal(image)
	padded := append(bytes.Clone(raw), "  "...)
	put("media type mismatch", 400, "MANIFEST_INVALID", "x", oci.MediaTypeDockerManifest, raw)
	put("wrong digest", 400, "DIGEST_INVALID", oci.FromBytes(oci.SHA256, raw).String(), oci.MediaTypeOCIManifest,
		padded)
	put("malformed digest", 400, "DIGEST_INVALID", "sha256:baddigeststring", oci.MediaTypeOCIManifest, raw)
	put("invalid tag", 400, "TAG_INVALID", ".x", oci.MediaTypeOCIManifest, raw)
	put("invalid JSON", 400, "MANIFEST_INVALID", "x", oci.MediaTypeOCIManifest, []byte("{"))
	put("schema 1", 400, "MANIFEST_INVALID", "x", oci.MediaTypeDockerSigned1, []byte("{}"))
	put("unknown media type", 400, "MANIFEST_INVALID", "x", "text/plain", []byte(`{"schemaVersion":2}`))
	put("missing media type", 400, "MANIFEST_INVALID", "x", "", []byte(`{"schemaVersion":2}`))
	put("missing schema version", 400, "MANIFEST_INVALID", "x", oci.MediaTypeOCIIndex, []byte(`{}`))
	put("too large", 413, "SIZE_INVALID", "x", oci.MediaTypeOCIManifest, make([]byte, oci.MaxManifestBytes+1))
	put("a million descriptors", 400, "MANIFEST_INVALID", "x", oci.MediaTypeOCIIndex,
		[]byte(`{"schemaVersion":2,"manifests":[`+strings.Repeat("{},", 1_000_000)+`{}]}`))
	put("deeply nested JSON", 400, "MANIFEST_INVALID", "x", oci.MediaTypeOCIIndex,
		[]byte(`{"schemaVersion":2,"x":`+strings.Repeat("[", 1_000_000)+strings.Repeat("]", 1_000_000)+`}`))

	many := make([]oci.Descriptor, 10_001)
	for i := range many {
		many[i] = config
	}
	raw, _ = json.Marshal(imageOf(oci.MediaTypeOCIManifest, config, many...))
	put("too many layers", 400, "MANIFEST_INVALID", "x", oci.MediaTypeOCIManifest, raw)

	gone := oci.Descriptor{MediaType: "x", Digest: oci.FromBytes(oci.SHA256, []byte("gone")), Size: 4}
	raw, _ = json.Marshal(imageOf(oci.MediaTypeOCIManifest, config, gone))
	put("missing blob", 404, "MANIFEST_BLOB_UNKNOWN", "x", oci.MediaTypeOCIManifest, raw)

	gone.URLs = []string{"https://example.com/layer"}
	p.Manifest(201, "foreign", oci.MediaTypeOCIManifest, imageOf(oci.MediaTypeOCIManifest, config, gone))
	registrytest.WantError(t, "GET rejected manifest", p.Do("GET", "/manifests/x", nil), 404, "MANIFEST_UNKNOWN")
}

// Only OCI manifests may omit the mediaType field, so the same bytes cannot also be pushed with a Docker media type.
func TestManifestInDockerFormatRequiresMediaTypeField(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	config, _ := json.Marshal(p.Blob([]byte("{}")))
	for _, c := range []struct{ raw, ociType, dockerType string }{
		{`{"schemaVersion":2,"config":` + string(config) + `}`, oci.MediaTypeOCIManifest, oci.MediaTypeDockerManifest},
		{`{"schemaVersion":2,"manifests":[]}`, oci.MediaTypeOCIIndex, oci.MediaTypeDockerList},
	} {
		if got := p.Do("PUT", "/manifests/x", strings.NewReader(c.raw), "Content-Type", c.ociType); got.Status != 201 {
			t.Errorf("PUT as %s = %d; want 201", c.ociType, got.Status)
		}
		registrytest.WantError(t, c.dockerType,
			p.Do("PUT", "/manifests/x", strings.NewReader(c.raw), "Content-Type", c.dockerType), 400,
			"MANIFEST_INVALID")
	}
}

// An index must be recognizable from its content, because a node without a catalog replica infers a hosted manifest's
// media type from the content alone.
func TestManifestIndexRequiresManifestsField(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	for _, raw := range []string{`{"schemaVersion":2}`, `{"schemaVersion":2,"layers":[]}`} {
		registrytest.WantError(t, raw,
			p.Do("PUT", "/manifests/x", strings.NewReader(raw), "Content-Type", oci.MediaTypeOCIIndex),
			400, "MANIFEST_INVALID")
	}
}
