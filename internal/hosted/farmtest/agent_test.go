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

// Only servers keep what is pushed through an agent, and the loss of a server stops no push (P5).
func TestAnAgentPassesPushesOnWhileServersAreLost(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		agent, servers := f.Agents()[0], f.Servers()
		h := testfarm.HostedAt(t, agent, "relayed/app")
		h.PushImage("first", 6100, 3*mib)
		if err := h.Pull("first"); err != nil {
			t.Error(err)
		}
		if got := testfarm.HostedOf(t, agent).Blobs; got != 0 {
			t.Errorf("the agent keeps %d hosted blobs; want none", got)
		}
		f.Eventually("three blobs on each server", func() bool {
			return !slices.ContainsFunc(servers, func(n *testfarm.Node) bool {
				return testfarm.HostedOf(t, n).Blobs != 3
			})
		})

		upload := h.Start()
		at := slices.IndexFunc(servers, func(n *testfarm.Node) bool { return strings.Contains(upload, n.ID()) })
		if at < 0 {
			t.Fatalf("the upload %s names no server", upload)
		}
		servers[at].Stop()
		f.Eventually("that the upload at the stopped server is unknown", func() bool {
			return h.Do(http.MethodPatch, upload, bytes.NewReader([]byte("more"))).Status == http.StatusNotFound
		})
		h.PushImage("second", 6101, mib)

		for _, n := range slices.Delete(servers, at, at+1) {
			n.Stop()
		}
		if r := h.Do(http.MethodPost, "/blobs/uploads/", nil); r.Status != http.StatusServiceUnavailable {
			t.Errorf("POST without any server = %d; want 503", r.Status)
		}
	})
}

func TestAPushThroughAnAgentNeedsALoginOnceThereAreUsers(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0], f.Nodes[1]
		warnsOfAccess := func() bool {
			s, err := agent.Admin().Status(t.Context(), 0)
			return err != nil || slices.ContainsFunc(s.Warnings, func(w adminapi.Warning) bool {
				return w.Kind == adminapi.WarnAccess
			})
		}
		f.Eventually("no notice while nothing is hosted", func() bool { return !warnsOfAccess() })
		testfarm.HostedAt(t, agent, "team/app").Small(6110, "1")
		f.Eventually("the notice that everybody may push", warnsOfAccess)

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
				t.Errorf("push by %q with the password %q = %d; want %d", c.user, c.password, got, c.want)
			}
		}
		f.Eventually("no notice with users", func() bool { return !warnsOfAccess() })
	})
}

// The catalog links a blob that no server has any more. The client must be told to upload it.
func TestPushingAgainBringsALostBlobBack(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, h := f.Nodes[0], testfarm.HostedAt(t, f.Nodes[1], "lost/app")
		h.Small(6120, "1")
		layer := testfarm.RandomBytes(6120, 700)
		server.Stop()
		hex := strings.TrimPrefix(testfarm.Sum256(layer).String(), "sha256:")
		if err := os.Remove(filepath.Join(server.Config.DataDir, "blobs", "sha256", hex[:2], hex)); err != nil {
			t.Fatal(err)
		}
		server.Start()
		f.Settle()
		f.Eventually("a status with the lost blob", func() bool { return testfarm.HostedOf(t, server).Lost == 1 })
		h.Want(http.StatusNotFound, http.MethodHead, "/blobs/"+testfarm.Sum256(layer).String(), nil)
		h.Blob(layer)
		h.Want(http.StatusOK, http.MethodHead, "/blobs/"+testfarm.Sum256(layer).String(), nil)
		f.Eventually("a status without lost blobs", func() bool { return testfarm.HostedOf(t, server).Lost == 0 })
	})
}
