package farmtest

import (
	"bytes"
	"encoding/base64"
	"net/http"
	"testing"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A farm that uses join tokens denies anonymous writes by default. Otherwise, a process on any host could replace an
// image that other hosts run as root (P12).
func TestAnonymousWritesDeniedByDefault(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.New(t, hub.Config{})
		byDefault := func(c *node.Config) { c.AnonymousWrites = false }
		f.Add(byDefault)
		f.AddAgent(byDefault)
		f.Settle()
		f.SettleCatalog()

		for _, n := range f.Nodes {
			wantNoAnonymousWrites(t, n)
		}

		// A newly added user can push immediately, even through an agent.
		const uploads = "farm.internal/team/app/blobs/uploads/"
		authHeader := []string{"Authorization", "Basic " + base64.StdEncoding.EncodeToString([]byte("bob:secret"))}
		f.Nodes[1].Request(t.Context(), http.MethodPost, uploads, authHeader...)

		hash, err := bcrypt.GenerateFromPassword([]byte("secret"), bcrypt.MinCost)
		testfarm.NoError(t, err)
		_, err = f.Nodes[0].Admin().SetUsers(t.Context(), append([]byte("bob:"), hash...))
		testfarm.NoError(t, err)
		r := f.Nodes[1].Request(t.Context(), http.MethodPost, uploads, authHeader...)
		if r.Status != http.StatusAccepted {
			t.Errorf("upload as the newly added user = %d %s; want 202", r.Status, r.Body)
		}
	})
}

// A standalone node accepts anonymous writes until it issues its first join token.
func TestAnonymousWritesDeniedOnceJoinTokenIsIssued(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.New(t, hub.Config{})
		n := f.Add(func(c *node.Config) {
			c.AnonymousWrites = false
			c.Trust.TokenFile = ""
			c.Gossip.Seeds = nil
		})
		f.AwaitReady(n)
		testfarm.NoError(t,
			n.Push(t.Context(), testfarm.RandomImage(t, 4820, "amd64"), "farm.internal/team/app", "1", images.Auth{}))

		_, err := n.Admin().CreateToken(t.Context(), false, 0)
		testfarm.NoError(t, err)
		n.Restart()
		f.AwaitReady(n)
		wantNoAnonymousWrites(t, n)
	})
}

func wantNoAnonymousWrites(t *testing.T, n *testfarm.Node) {
	t.Helper()
	r := n.Request(t.Context(), http.MethodPost, "farm.internal/team/app/blobs/uploads/")
	hasAdvice := bytes.Contains(r.Body, []byte("user add")) && bytes.Contains(r.Body, []byte("anonymous_writes"))
	if r.Status != http.StatusForbidden || !hasAdvice {
		t.Errorf(`anonymous upload to %s = %d %s; want 403 mentioning "user add" and "anonymous_writes"`,
			n.Name(), r.Status, r.Body)
	}
}
