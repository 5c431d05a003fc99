package farmtest

import (
	"fmt"
	"net/http"
	"path"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

const tagList = "tags/list"

// A mirrorFarm extends testfarm.MirrorFarm with helpers that inject upstream faults and check access.
type mirrorFarm struct{ testfarm.MirrorFarm }

func inMirrorFarm(t *testing.T, test func(m mirrorFarm), changes ...func(*node.Config)) {
	t.Helper()
	testfarm.InMirrorFarm(t, func(m testfarm.MirrorFarm) { test(mirrorFarm{m}) }, changes...)
}

func startMirrorFarm(t *testing.T, o testfarm.Options, changes ...func(*node.Config)) mirrorFarm {
	t.Helper()
	return mirrorFarm{testfarm.StartMirrorFarm(t, o, changes...)}
}

// publish makes SecretRepo public, pushes the tag "latest" and pulls it through the given nodes. It returns the
// manifest's path, "manifests/<digest>".
func (m mirrorFarm) publish(nodes ...*testfarm.Node) string {
	m.T.Helper()
	m.Hub.SetPublic(testfarm.SecretRepo)
	first := m.Push("latest", "first")
	m.wantLatest(first, "", nodes...)
	return first
}

// restrict limits read access at the upstream to the given users, without notifying the nodes.
func (m mirrorFarm) restrict(readers ...string) {
	m.Hub.SetReaders(testfarm.SecretRepo, readers...)
	m.Hub.RevokeTokens()
}

// failUpstream makes the upstream respond to all requests with the given status until restore is called.
func (m mirrorFarm) failUpstream(status int) (restore func()) {
	id := m.Hub.MustFault(hub.Fault{Do: hub.Status, Status: status, Wait: time.Minute})
	return func() { testfarm.NoError(m.T, m.Hub.ClearFault(id)) }
}

// deny makes the upstream return 401 for all requests for object.
func (m mirrorFarm) deny(object string) {
	m.Hub.MustFault(hub.Fault{Ref: path.Base(object), Do: hub.Status, Status: http.StatusUnauthorized})
}

// rateLimitOnce makes the upstream return 429 for the next request for object. Nodes try anonymous access first, so
// their retry with credentials is not affected.
func (m mirrorFarm) rateLimitOnce(object string) {
	m.Hub.MustFault(hub.Fault{
		Ref:    path.Base(object),
		Do:     hub.Status,
		Status: http.StatusTooManyRequests,
		Wait:   time.Minute,
		Count:  1,
	})
}

// whileStopped stops n, calls do and starts n again.
func (m mirrorFarm) whileStopped(n *testfarm.Node, do func()) {
	m.T.Helper()
	n.Stop()
	do()
	n.Start()
	m.Settle()
}

// wantAnonymousError checks that an anonymous request for object returns a 4xx or 5xx status on each node.
func (m mirrorFarm) wantAnonymousError(object string, nodes ...*testfarm.Node) {
	m.T.Helper()
	for _, n := range nodes {
		if r := m.Get(n, "", object); r.Status < http.StatusBadRequest {
			m.T.Errorf("anonymous GET %s at %s = %d %.300s, %v; want an error status",
				object, n.Name(), r.Status, r.Body, r.Err)
		}
	}
}

// wantLatest checks that each node serves the manifest want when user requests the tag "latest".
func (m mirrorFarm) wantLatest(want, user string, nodes ...*testfarm.Node) {
	m.T.Helper()
	for _, n := range nodes {
		if r := m.Get(n, user, testfarm.MirrorTag); "manifests/sha256:"+r.Sum != want {
			m.T.Errorf("GET of the tag as %q at %s = %d %.300s, %v; want %s",
				user, n.Name(), r.Status, r.Body, r.Err, want)
		}
	}
}

func (m mirrorFarm) ownerOfLatest() *testfarm.Node {
	return m.OwnerOfRepository(oci.Repository{Upstream: oci.DockerHub, Path: testfarm.SecretRepo})
}

// query asks a server about object (a tag, manifest, blob or tag list), as a peer would. q supplies the token and any
// other request options.
func (m mirrorFarm) query(
	server *attacker.Target, object string, q *trackerpb.DocumentRequest,
) *trackerpb.DocumentReply {
	m.T.Helper()
	q.Upstream = oci.DockerHub
	q.Repository = testfarm.SecretRepo
	q.Reference = path.Base(object)

	switch {
	case object == tagList:
		q.Kind = trackerpb.DocumentRequest_KIND_LIST_TAGS
		q.Reference = ""
	case strings.HasPrefix(object, "blobs/"):
		q.Kind = trackerpb.DocumentRequest_KIND_STAT_BLOB
	case strings.HasPrefix(object, "manifests/sha256:"):
		q.Kind = trackerpb.DocumentRequest_KIND_GET_MANIFEST
	default:
		q.Kind = trackerpb.DocumentRequest_KIND_RESOLVE_TAG
	}

	reply, err := server.Tracker.Document(m.T.Context(), q)
	if err != nil {
		m.T.Errorf("Tracker.Document(%s) failed: %v", object, err)
	}
	return reply
}

// wantPrivateReply queries a server with a valid token and checks that the reply is marked as private.
func (m mirrorFarm) wantPrivateReply(server *attacker.Target, object, token string) {
	m.T.Helper()
	if r := m.query(server, object, &trackerpb.DocumentRequest{Token: token}); !r.GetPrivate() {
		m.T.Errorf("query for %s with a valid token = %v; want a reply marked as private", object, r)
	}
}

func (m mirrorFarm) token(user string) string {
	return strings.TrimPrefix(testfarm.BearerOf(m.T, m.Farm, user, testfarm.SecretRepo)[1], "Bearer ")
}

// pushUntyped pushes a manifest that has no mediaType field and tags it as "latest". The upstream serves it as a Docker
// manifest, but the returned document has the OCI media type, which is the type that its fields suggest.
func (m mirrorFarm) pushUntyped(repo, note string) testfarm.Document {
	m.T.Helper()
	const format = `{"schemaVersion":2,"config":{"mediaType":"a/b","digest":%q,"size":2},"layers":[],"note":%q}`
	raw := fmt.Appendf(nil, format, testfarm.Sum256([]byte("{}")), note)
	_, err := m.Hub.PutManifest(repo, "latest", oci.MediaTypeDockerManifest, raw)
	testfarm.NoError(m.T, err)
	return testfarm.Document{Digest: testfarm.Sum256(raw), MediaType: oci.MediaTypeOCIManifest, Raw: raw}
}

func (m mirrorFarm) wantType(want, repo, reference string, nodes ...*testfarm.Node) {
	m.T.Helper()
	for _, n := range nodes {
		r := n.Request(m.T.Context(), http.MethodGet, repo+"/manifests/"+reference, testfarm.AcceptAll...)
		if got := r.Header.Get("Content-Type"); r.Status != http.StatusOK || got != want {
			m.T.Errorf("GET of manifest %s in %s at %s = %d %s; want 200 %s",
				reference, repo, n.Name(), r.Status, got, want)
		}
	}
}
