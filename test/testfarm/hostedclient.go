package testfarm

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/images"
)

const OctetStream = "application/octet-stream"

// A HostedRepository is a hosted repository, accessed through one node.
type HostedRepository struct {
	T    *testing.T
	Node *Node
	Name string // includes the farm.internal/ prefix
}

func HostedAt(t *testing.T, n *Node, path string) HostedRepository {
	return HostedRepository{t, n, "farm.internal/" + path}
}

// At returns the same repository, accessed through another node.
func (h HostedRepository) At(n *Node) HostedRepository { return HostedRepository{h.T, n, h.Name} }

// Do sends a request to a repository-relative path or an upload Location. It fails the test on a transport error.
func (h HostedRepository) Do(method, path string, body io.Reader, header ...string) Reply {
	h.T.Helper()
	if !strings.HasPrefix(path, "/v2/") {
		path = "/v2/" + h.Name + path
	}
	r := h.Node.Send(h.T.Context(), method, path, body, header...)
	if r.Err != nil {
		h.T.Fatalf("%s %s on %s failed (status %d): %v", method, path, h.Node.ID(), r.Status, r.Err)
	}
	return r
}

// quorumTimeout is how long to retry requests while the catalog has no quorum. It allows time for an election.
const quorumTimeout = 30 * time.Second

// Want sends a request and fails the test unless the response has the given status. It retries while the catalog has no
// quorum.
func (h HostedRepository) Want(status int, method, path string, body io.Reader, header ...string) Reply {
	h.T.Helper()
	r := h.Do(method, path, body, header...)
	for end := time.Now().Add(quorumTimeout); r.Status != status && h.lacksQuorum(r, body) && time.Now().Before(end); {
		time.Sleep(50 * time.Millisecond)
		r = h.Do(method, path, body, header...)
	}

	if r.Status != status {
		h.T.Fatalf("%s %s on %s = %d %s; want %d", method, path, h.Node.ID(), r.Status, r.Body, status)
	}
	return r
}

// lacksQuorum reports whether a request failed because the catalog has no quorum. It rewinds body for a retry, and
// returns false if that is impossible.
func (h HostedRepository) lacksQuorum(r Reply, body io.Reader) bool {
	// HEAD responses have no body, so treat an empty 503 response as a missing quorum.
	if r.Status != http.StatusServiceUnavailable || r.Size > 0 && !bytes.Contains(r.Body, []byte("no quorum")) {
		return false
	}

	if body == nil {
		return true
	}
	seeker, ok := body.(io.Seeker)
	if !ok {
		return false
	}
	_, err := seeker.Seek(0, io.SeekStart)
	return err == nil
}

// Start starts an upload and returns its Location.
func (h HostedRepository) Start() string {
	h.T.Helper()
	r := h.Want(http.StatusAccepted, http.MethodPost, "/blobs/uploads/", nil, "Content-Length", "0")
	location := r.Header.Get("Location")
	if location == "" || r.Header.Get("Range") != "0-0" || r.Header.Get("Docker-Upload-UUID") == "" {
		h.T.Fatalf("POST upload returned headers %v; want Location, Range 0-0 and Docker-Upload-UUID", r.Header)
	}
	return location
}

// WithDigest adds the digest parameter to a Location.
func WithDigest(location string, d oci.Digest) string {
	u, err := url.Parse(location)
	if err != nil {
		panic(err)
	}
	q := u.Query()
	q.Set("digest", d.String())
	u.RawQuery = q.Encode()
	return u.String()
}

func Sum256(data []byte) oci.Digest { return oci.FromBytes(oci.SHA256, data) }

// Blob pushes a blob with POST and PUT.
func (h HostedRepository) Blob(data []byte) oci.Descriptor {
	h.T.Helper()
	d := Sum256(data)
	h.Want(http.StatusCreated, http.MethodPut, WithDigest(h.Start(), d), bytes.NewReader(data), "Content-Type",
		OctetStream)
	return oci.Descriptor{MediaType: OctetStream, Digest: d, Size: int64(len(data))}
}

// A Document is a manifest to push.
type Document struct {
	Digest    oci.Digest
	MediaType string
	Raw       []byte
}

func ManifestOf(t *testing.T, mediaType string, content map[string]any) Document {
	t.Helper()
	content["schemaVersion"] = 2
	content["mediaType"] = mediaType
	raw, err := json.Marshal(content)
	if err != nil {
		t.Fatal(err)
	}
	return Document{Sum256(raw), mediaType, raw}
}

// Put pushes a manifest to a tag, or by digest when tag is empty.
func (h HostedRepository) Put(m Document, tag string) Reply {
	h.T.Helper()
	ref := tag
	if ref == "" {
		ref = m.Digest.String()
	}

	r := h.Want(http.StatusCreated, http.MethodPut, "/manifests/"+ref, bytes.NewReader(m.Raw), "Content-Type",
		m.MediaType)
	if r.Header.Get("Docker-Content-Digest") != m.Digest.String() || r.Header.Get("Location") == "" {
		h.T.Errorf("PUT manifest returned headers %v; want Docker-Content-Digest %s and Location", r.Header, m.Digest)
	}
	return r
}

// PushSmallImage pushes a small image to a tag.
func (h HostedRepository) PushSmallImage(seed uint64, tag string) Document {
	h.T.Helper()
	config := h.Blob(fmt.Appendf(nil, `{"architecture":"amd64","os":"linux","seed":%d,"of":%q}`, seed, h.Name))
	config.MediaType = "application/vnd.oci.image.config.v1+json"

	m := ManifestOf(h.T, oci.MediaTypeOCIManifest, map[string]any{
		"config": config,
		"layers": []oci.Descriptor{h.Blob(RandomBytes(seed, 700))},
	})
	h.Put(m, tag)
	return m
}

// Resolved returns the digest that tag resolves to, or "" if the tag does not exist. It waits for a catalog quorum.
func (h HostedRepository) Resolved(tag string) string {
	h.T.Helper()
	path := "/manifests/" + tag
	r := h.Do(http.MethodHead, path, nil, AcceptAll...)
	for end := time.Now().Add(quorumTimeout); (h.lacksQuorum(r, nil) || r.Header.Get("Warning") != "") &&
		time.Now().Before(end); {
		time.Sleep(50 * time.Millisecond)
		r = h.Do(http.MethodHead, path, nil, AcceptAll...)
	}

	if r.Status == http.StatusNotFound {
		return ""
	}
	if r.Status != http.StatusOK {
		h.T.Errorf("HEAD tag %s on %s = %d; want 200 or 404", tag, h.Node.ID(), r.Status)
	}
	return r.Header.Get("Docker-Content-Digest")
}

// PushImage builds and pushes a random image. It retries while the catalog has no quorum.
func (h HostedRepository) PushImage(tag string, seed uint64, sizes ...int64) *images.Image {
	h.T.Helper()
	i, err := images.Random(h.T.TempDir(), seed, sizes...)
	if err != nil {
		h.T.Fatal(err)
	}

	err = h.Node.Push(h.T.Context(), i, h.Name, tag, images.Auth{})
	for end := time.Now().Add(quorumTimeout); err != nil &&
		strings.Contains(err.Error(), "no quorum") && time.Now().Before(end); {
		err = h.Node.Push(h.T.Context(), i, h.Name, tag, images.Auth{})
	}
	if err != nil {
		h.T.Fatalf("pushing image through %s: %v", h.Node.ID(), err)
	}
	return i
}

// Pull pulls the image with the given tag or digest.
func (h HostedRepository) Pull(reference string) error {
	return PullImage(h.T.Context(), h.Node, h.Name, reference)
}

// HostedOf returns the Hosted section of a node's status.
func HostedOf(t *testing.T, n *Node) adminapi.Hosted {
	t.Helper()
	s := n.MustStatus()
	if s.Hosted == nil {
		t.Fatalf("status of node %s has no Hosted section", n.ID())
	}
	return *s.Hosted
}

func UnderreplicatedBlobs(t *testing.T, nodes []*Node) (sum int) {
	t.Helper()
	for _, n := range nodes {
		sum += HostedOf(t, n).UnderreplicatedBlobs
	}
	return sum
}

func RestoreCatalog(t *testing.T, f *Farm, request adminapi.Restore) {
	t.Helper()
	if _, err := f.Servers()[0].Admin().RestoreCatalog(t.Context(), request); err != nil {
		t.Fatalf("RestoreCatalog() failed: %v", err)
	}
	time.Sleep(10 * time.Second) // the documented time for a restore to take effect
}

func WantAnonymousPushes(t *testing.T, f *Farm, want int) {
	t.Helper()
	for _, n := range f.Nodes {
		if got := PushAs(t, n, "", "", "team/app"); got != want {
			t.Errorf("anonymous push to %s returned status %d; want %d", n.Name(), got, want)
		}
	}
}
