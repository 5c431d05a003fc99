package testfarm

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	relaypb "github.com/pullonce/pullonce/proto/relay"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/hub"
)

// SetPermissions replaces the farm's permissions document.
func SetPermissions(t *testing.T, f *Farm, document string) {
	t.Helper()
	WithQuorum(t, f, func(ctx context.Context) (adminapi.Permissions, error) {
		return f.Nodes[0].Admin().SetPermissions(ctx, []byte(document))
	})
}

// RelayRequest relays a request to a server, as an agent does. It returns the HTTP status, or 0 if the RPC fails. creds
// is "user:password" or empty.
func RelayRequest(ctx context.Context, server *attacker.Target, creds, method, uri string, body []byte) int {
	head := &relaypb.PassRequest_Head{
		Method:        method,
		Host:          "localhost",
		Uri:           []byte(uri),
		ContentLength: int64(len(body)),
	}
	if creds != "" {
		head.Headers = []*relaypb.Header{{Name: "Authorization", Value: []byte(BasicAuth(creds))}}
	}

	stream, err := server.Relay.Pass(ctx)
	if err != nil {
		return 0
	}

	_ = stream.Send(&relaypb.PassRequest{Head: head}) // CloseAndRecv reports Send errors
	_ = stream.Send(&relaypb.PassRequest{Data: body})
	reply, _ := stream.CloseAndRecv()
	return int(reply.GetStatus())
}

func BasicAuth(creds string) string {
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(creds))
}

// Fixtures for PrivateFarm. The users alice and FarmUser can read SecretRepo, but bob cannot.
const (
	SecretRepo    = "team/secret"
	OpenRepo      = "library/open"
	FarmUser      = "farm"
	PermissionTTL = 300 * time.Millisecond // how long permissions are cached
)

// PrivateFarm starts a farm whose upstream has a private repository. If credentials is true, the nodes authenticate as
// FarmUser.
func PrivateFarm(t *testing.T, nodes int, credentials bool, change func(i int, c *node.Config)) *Farm {
	t.Helper()
	return PrivateFarmAt(t, hub.Config{}, nodes, credentials, change)
}

// PrivateFarmAt is like PrivateFarm but takes an upstream configuration.
func PrivateFarmAt(
	t *testing.T, hubConfig hub.Config, nodes int, credentials bool, change func(i int, c *node.Config),
) *Farm {
	t.Helper()
	hubConfig.Users = map[string]string{"alice": "a-pass", "bob": "b-pass", FarmUser: "f-pass"}
	hubConfig.Private = map[string][]string{SecretRepo: {"alice", FarmUser}}
	return Start(t, Options{
		Servers: nodes,
		Hub:     hubConfig,
		Change: func(i int, c *node.Config) {
			u := c.Mirror.Upstreams[oci.DockerHub]
			u.TagTTL = PermissionTTL
			if credentials {
				u.Client.Username = FarmUser
				u.Client.Password = "f-pass"
			}
			c.Mirror.Upstreams[oci.DockerHub] = u
			if change != nil {
				change(i, c)
			}
		},
	})
}

// BearerOf requests a pull token for user and returns it as an Authorization header, ready to pass to Node.Request. It
// returns nil if user is empty.
func BearerOf(t *testing.T, f *Farm, user, repo string) []string {
	t.Helper()
	if user == "" {
		return nil
	}
	tokenURL := f.Hub.TokenURL() +
		"?" + url.Values{"service": {"registry.docker.io"}, "scope": {"repository:" + repo + ":pull"}}.Encode()
	q, err := http.NewRequestWithContext(t.Context(), http.MethodGet, tokenURL, nil)
	if err != nil {
		t.Fatal(err)
	}
	q.SetBasicAuth(user, user[:1]+"-pass")

	r, err := f.Client(f.Outside).Do(q)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = r.Body.Close() }()

	var response struct{ Token string }
	if err := json.NewDecoder(io.LimitReader(r.Body, 1<<20)).Decode(&response); err != nil || response.Token == "" {
		t.Fatalf("token response for %s contains no token (decode error: %v)", user, err)
	}
	return []string{"Authorization", "Bearer " + response.Token}
}

// SetUser adds a user to the farm through n, or changes the user's password. It waits for a catalog quorum.
func SetUser(t *testing.T, f *Farm, n *Node, name, password string) {
	t.Helper()
	hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}

	WithQuorum(t, f, func(ctx context.Context) (adminapi.UserList, error) {
		return n.Admin().SetUsers(ctx, []byte(name+":"+string(hash)+"\n"))
	})
}

// PushAs pushes a blob to a hosted repository and returns the HTTP status. If user is empty, the push is anonymous.
func PushAs(t *testing.T, n *Node, user, password, path string) int {
	t.Helper()
	var header []string
	if user != "" {
		header = []string{"Authorization", "Basic " + base64.StdEncoding.EncodeToString([]byte(user+":"+password))}
	}

	text := "a blob of " + path
	r := n.Send(t.Context(), http.MethodPost,
		"/v2/farm.internal/"+path+"/blobs/uploads/?digest="+oci.FromBytes(oci.SHA256, []byte(text)).String(),
		strings.NewReader(text), header...)
	if r.Err != nil {
		t.Fatal(r.Err)
	}
	return r.Status
}
