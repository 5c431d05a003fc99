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

const mirrorList = "tags/list"

// A mirrorFarm adds upstream faults and checks of access to a testfarm.MirrorFarm.
type mirrorFarm struct{ testfarm.MirrorFarm }

func inMirrorFarm(t *testing.T, test func(m mirrorFarm), changes ...func(*node.Config)) {
	t.Helper()
	testfarm.InMirrorFarm(t, func(m testfarm.MirrorFarm) { test(mirrorFarm{m}) }, changes...)
}

func startMirrorFarm(t *testing.T, o testfarm.Options, changes ...func(*node.Config)) mirrorFarm {
	t.Helper()
	return mirrorFarm{testfarm.StartMirrorFarm(t, o, changes...)}
}

// publish makes the repository public, and pulls a new tag "latest" through nodes. It returns the manifest's path by
// digest.
func (m mirrorFarm) publish(nodes ...*testfarm.Node) string {
	m.T.Helper()
	m.Hub.SetPublic(testfarm.SecretRepo)
	first := m.Push("latest", "first")
	m.wantLatest(first, "", nodes...)
	return first
}

// restrict lets only these users read the repository. No node is told.
func (m mirrorFarm) restrict(readers ...string) {
	m.Hub.SetReaders(testfarm.SecretRepo, readers...)
	m.Hub.RevokeTokens()
}

// fail makes the upstream answer all requests with a status, until end is called.
func (m mirrorFarm) fail(status int) (end func()) {
	id := m.Hub.MustFault(hub.Fault{Do: hub.Status, Status: status, Wait: time.Minute})
	return func() { testfarm.NoError(m.T, m.Hub.ClearFault(id)) }
}

// refuse makes the upstream answer all requests for one object with 401.
func (m mirrorFarm) refuse(object string) {
	m.Hub.MustFault(hub.Fault{Ref: path.Base(object), Do: hub.Status, Status: http.StatusUnauthorized})
}

// limitOnce makes the upstream answer the next request for an object with 429. Nodes send the anonymous request first.
func (m mirrorFarm) limitOnce(object string) {
	m.Hub.MustFault(hub.Fault{
		Ref:    path.Base(object),
		Do:     hub.Status,
		Status: http.StatusTooManyRequests,
		Wait:   time.Minute,
		Count:  1,
	})
}

// without stops a node while do runs.
func (m mirrorFarm) without(n *testfarm.Node, do func()) {
	m.T.Helper()
	n.Stop()
	do()
	n.Start()
	m.Settle()
}

// wantClosed checks that a client without a login gets an error, whichever it is.
func (m mirrorFarm) wantClosed(object string, nodes ...*testfarm.Node) {
	m.T.Helper()
	for _, n := range nodes {
		if r := m.Get(n, "", object); r.Status < http.StatusBadRequest {
			m.T.Errorf("GET %s without a login at %s = %d %.300s, %v; want an error status",
				object, n.Name(), r.Status, r.Body, r.Err)
		}
	}
}

// wantLatest checks which manifest a user gets for the tag "latest".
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

// question asks a server about an object, with the token and the other options in q.
func (m mirrorFarm) question(
	server *attacker.Target, object string, q *trackerpb.DocumentRequest,
) *trackerpb.DocumentReply {
	m.T.Helper()
	q.Upstream, q.Repository, q.Reference = oci.DockerHub, testfarm.SecretRepo, path.Base(object)
	switch {
	case object == mirrorList:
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
		m.T.Errorf("the question about %s has not reached the server: %v", object, err)
	}
	return reply
}

// wantPrivateAnswer checks that a server answers a question with a valid token, and marks the answer as private.
func (m mirrorFarm) wantPrivateAnswer(server *attacker.Target, object, token string) {
	m.T.Helper()
	if r := m.question(server, object, &trackerpb.DocumentRequest{Token: token}); !r.GetPrivate() {
		m.T.Errorf("the answer about %s for a valid token = %v; want a private one", object, r)
	}
}

func (m mirrorFarm) token(user string) string {
	return strings.TrimPrefix(testfarm.BearerOf(m.T, m.Farm, user, testfarm.SecretRepo)[1], "Bearer ")
}

// pushUntyped adds a manifest without the field mediaType to the upstream as a Docker manifest, with the tag "latest".
// Its fields suggest an OCI manifest, which is the type in the result.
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
			m.T.Errorf("GET %s of %s at %s = %d %s; want 200 %s", reference, repo, n.Name(), r.Status, got, want)
		}
	}
}
