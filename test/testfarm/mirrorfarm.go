package testfarm

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"path"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
)

// A MirrorFarm is a small farm whose methods operate on the upstream repository SecretRepo. The users alice and
// FarmUser can initially read it, but bob cannot. An empty user name means an anonymous client.
type MirrorFarm struct {
	*Farm
	T             *testing.T
	Server, Agent *Node // first and last node
}

const (
	MirrorTag    = "manifests/latest"
	MirrorTagTTL = time.Minute + time.Second // long enough for cached tags, lists and denials to expire
)

// InMirrorFarm runs the test function in a farm with one server and one agent, applying the changes to both nodes'
// configurations.
func InMirrorFarm(t *testing.T, test func(m MirrorFarm), changes ...func(*node.Config)) {
	t.Helper()
	Test(t, func(t *testing.T) {
		test(StartMirrorFarm(t, Options{Servers: 1, Agents: 1}, changes...))
	})
}

func StartMirrorFarm(t *testing.T, o Options, changes ...func(*node.Config)) MirrorFarm {
	t.Helper()
	o.Hub.Users = map[string]string{"alice": "a-pass", "bob": "b-pass", FarmUser: "f-pass"}
	o.Hub.Private = map[string][]string{SecretRepo: {"alice", FarmUser}}
	o.Change = func(_ int, c *node.Config) {
		for _, change := range changes {
			change(c)
		}
	}

	f := Start(t, o)
	return MirrorFarm{f, t, f.Nodes[0], f.Nodes[len(f.Nodes)-1]}
}

// MirrorCredentials configures a node with FarmUser's upstream credentials.
func MirrorCredentials(c *node.Config) {
	ChangeUpstream(func(u *mirror.Upstream) { u.Client.Username, u.Client.Password = FarmUser, "f-pass" })(c)
}

// Push adds a manifest to the upstream and returns "manifests/<digest>". The note argument is embedded in the manifest,
// so different notes produce different digests.
func (m MirrorFarm) Push(tag, note string) string {
	m.T.Helper()
	config := oci.Descriptor{MediaType: "a/b", Digest: oci.MustDigest(path.Base(m.PushBlob("{}"))), Size: 2}
	doc := ManifestOf(m.T, oci.MediaTypeOCIManifest, map[string]any{"config": config, "layers": []any{}, "note": note})
	_, err := m.Hub.PutManifest(SecretRepo, tag, doc.MediaType, doc.Raw)
	NoError(m.T, err)
	return "manifests/" + doc.Digest.String()
}

// PushBlob adds a blob to the upstream, and returns its path.
func (m MirrorFarm) PushBlob(content string) string {
	m.T.Helper()
	d, err := m.Hub.PutBlob(SecretRepo, []byte(content))
	NoError(m.T, err)
	return "blobs/" + d.String()
}

func (m MirrorFarm) Get(n *Node, user, object string) Reply {
	var creds []string
	if user != "" {
		creds = []string{
			"Authorization",
			"Basic " + base64.StdEncoding.EncodeToString(fmt.Appendf(nil, "%s:%c-pass", user, user[0])),
		}
	}
	return n.Request(m.T.Context(), http.MethodGet, SecretRepo+"/"+object, append(creds, AcceptAll...)...)
}

func (m MirrorFarm) Want(status int, user, object string, nodes ...*Node) {
	m.T.Helper()
	for _, n := range nodes {
		if r := m.Get(n, user, object); r.Status != status || r.Err != nil {
			m.T.Errorf("GET %s as %q on %s = %d %.200s, %v; want %d",
				object, user, n.Name(), r.Status, r.Body, r.Err, status)
		}
	}
}
