package farmtest

import (
	"bytes"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

const mib = 1 << 20

// An agent relays pushes to the servers without storing hosted blobs itself. New pushes still succeed after one
// server is lost (P5).
func TestAgentRelaysPushesAfterServerLoss(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		agent := f.Agents()[0]
		servers := f.Servers()
		h := testfarm.HostedAt(t, agent, "relayed/app")

		h.PushImage("first", 6100, 3*mib)
		if err := h.Pull("first"); err != nil {
			t.Error(err)
		}
		if got := testfarm.HostedOf(t, agent).Blobs; got != 0 {
			t.Errorf("agent stores %d hosted blobs; want 0", got)
		}
		f.Eventually("each server to store 3 blobs", func() bool {
			return !slices.ContainsFunc(servers, func(n *testfarm.Node) bool {
				return testfarm.HostedOf(t, n).Blobs != 3
			})
		})

		upload := h.Start()
		owner := slices.IndexFunc(servers, func(n *testfarm.Node) bool { return strings.Contains(upload, n.ID()) })
		if owner < 0 {
			t.Fatalf("upload location = %s; want it to contain a server ID", upload)
		}

		servers[owner].Stop()
		f.Eventually("the stopped server's upload to return 404", func() bool {
			return h.Do(http.MethodPatch, upload, bytes.NewReader([]byte("more"))).Status == http.StatusNotFound
		})
		h.PushImage("second", 6101, mib)

		for _, n := range slices.Delete(servers, owner, owner+1) {
			n.Stop()
		}
		if r := h.Do(http.MethodPost, "/blobs/uploads/", nil); r.Status != http.StatusServiceUnavailable {
			t.Errorf("POST with all servers stopped = %d; want 503", r.Status)
		}
	})
}

// Once the farm has users, a push through an agent requires valid credentials.
func TestAgentPushRequiresCredentials(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0], f.Nodes[1]
		hasAccessWarning := func() bool {
			s, err := agent.Admin().Status(t.Context(), 0)
			testfarm.NoError(t, err)
			return slices.ContainsFunc(s.Warnings, func(w adminapi.Warning) bool {
				return w.Kind == adminapi.WarnAccess
			})
		}

		f.Eventually("the empty registry to report no access warning", func() bool { return !hasAccessWarning() })
		testfarm.HostedAt(t, agent, "team/app").PushSmallImage(6110, "1")
		f.Eventually("a warning that anonymous pushes are allowed", hasAccessWarning)

		testfarm.SetUser(t, f, server, "alice", "a")
		for _, c := range []struct {
			user, password string
			want           int
		}{
			{"", "", http.StatusUnauthorized},
			{"alice", "x", http.StatusUnauthorized},
			{"alice", "a", http.StatusCreated},
		} {
			if got := testfarm.PushAs(t, agent, c.user, c.password, "team/app"); got != c.want {
				t.Errorf("push as %q with password %q = %d; want %d", c.user, c.password, got, c.want)
			}
		}
		f.Eventually("the access warning to clear after a user is added", func() bool { return !hasAccessWarning() })
	})
}

// If the catalog references a blob that no server has, HEAD must return 404 so that the client uploads it again.
func TestPushRestoresLostBlob(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server := f.Nodes[0]
		h := testfarm.HostedAt(t, f.Nodes[1], "lost/app")
		h.PushSmallImage(6120, "1")
		layer := testfarm.RandomBytes(6120, 700)

		server.Stop()
		hex := strings.TrimPrefix(testfarm.Sum256(layer).String(), "sha256:")
		if err := os.Remove(filepath.Join(server.Config.DataDir, "blobs", "sha256", hex[:2], hex)); err != nil {
			t.Fatal(err)
		}

		server.Start()
		f.Settle()
		f.Eventually("the status to report 1 lost blob", func() bool { return testfarm.HostedOf(t, server).Lost == 1 })
		h.Want(http.StatusNotFound, http.MethodHead, "/blobs/"+testfarm.Sum256(layer).String(), nil)

		h.Blob(layer)
		h.Want(http.StatusOK, http.MethodHead, "/blobs/"+testfarm.Sum256(layer).String(), nil)
		f.Eventually("the lost blob to be restored", func() bool { return testfarm.HostedOf(t, server).Lost == 0 })
	})
}
