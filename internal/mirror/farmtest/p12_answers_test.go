package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// The attacker owns the tag on the ring, and answers every question with its own manifest. In the end it is the only
// one that answers (P12).
func TestAnAgentCannotForgeATag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		a := testfarm.CompromiseAgent(t)
		f, stolen := a.Farm, a.Farm.Nodes[3]
		victim := f.AddAgent(nil)
		f.Settle()
		repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}
		for k := 0; f.OwnerOfRepository(repo) != stolen; k++ {
			repo.Path = fmt.Sprint("library/app", k)
		}
		tags := []string{"v1", "v2", "v3"}
		want := testfarm.PutImage(t, f, 6500, repo.Path, tags[0], 3000)
		for _, tag := range tags[1:] {
			if err := want.AddTo(f.Hub, repo.Path, tag); err != nil {
				t.Fatal(err)
			}
		}
		check := func(when string, n *testfarm.Node, tag string, wantStatus int) {
			t.Helper()
			r := n.Request(t.Context(), http.MethodGet, repo.Path+"/manifests/"+tag, testfarm.AcceptAll...)
			wrongManifest := r.Status == http.StatusOK && !bytes.Equal(r.Body, want.Raw)
			if r.Status != wantStatus || wrongManifest {
				t.Errorf("GET of the tag %s = %d %.200s; want %d, and no other manifest than the upstream's",
					when, r.Status, r.Body, wantStatus)
			}
			if r := n.Request(t.Context(), http.MethodGet, repo.Path+"/tags/list"); r.Status != http.StatusOK ||
				bytes.Contains(r.Body, []byte("forged")) {
				t.Errorf("GET of the tags %s = %d %.200s; want the upstream's list", when, r.Status, r.Body)
			}
		}
		check("at a server", a.Honest[0], tags[0], http.StatusOK)
		check("at an agent", victim, tags[0], http.StatusOK)
		for _, n := range a.Honest {
			n.Stop()
		}
		check("without servers", victim, tags[1], http.StatusOK)
		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		check("without servers and upstream", victim, tags[2], http.StatusServiceUnavailable)
	})
}

// Gossip only suggests whom to ask. The attacker is the only "server" left, but has an agent's certificate (P12).
func TestAnAgentThatClaimsToBeAServerCannotForgeATag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		a := testfarm.CompromiseAgent(t)
		victim := a.Farm.AddAgent(nil)
		a.Farm.Settle()
		a.ClaimToBeServer(t)
		for _, n := range a.Honest {
			n.Stop()
		}
		want := testfarm.PutImage(t, a.Farm, 6505, testfarm.AppRepo, "latest", 3000)
		r := victim.Request(t.Context(), http.MethodGet, testfarm.AppRepo+"/manifests/latest", testfarm.AcceptAll...)
		if r.Status != http.StatusOK || !bytes.Equal(r.Body, want.Raw) {
			t.Errorf("GET of the tag = %d %.200s; want the upstream's manifest", r.Status, r.Body)
		}
	})
}

// The attacker says that it has cached the tag a moment ago, at its own manifest (P12).
func TestAnAgentCannotChooseTheDigestOfAPin(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		a := testfarm.CompromiseAgent(t)
		served := testfarm.PutImage(t, a.Farm, 6510, testfarm.Web, "stable", 3000)
		testfarm.WantStable(t, served, a.Honest[1])
		testfarm.PutImage(t, a.Farm, 6511, testfarm.Web, "stable", 3000)
		unknown := testfarm.PutImage(t, a.Farm, 6512, testfarm.Web, "next", 3000)
		for name, want := range map[string]string{
			testfarm.WebStable:     served.Digest.String(),
			testfarm.Web + ":next": unknown.Digest.String(),
		} {
			if pins := testfarm.Operate(t, a.Farm, imageapi.SetPin, name, imageapi.Request{}).Pins; len(pins) != 1 ||
				pins[0].Name.Digest.String() != want {
				t.Errorf("pin %s = %+v; want the digest %s", name, pins, want)
			}
		}
		for _, i := range testfarm.Operate(t, a.Farm, imageapi.List, testfarm.WebStable,
			imageapi.Request{Kind: imageapi.Cached}).Images {
			if i.Name.Digest.String() == a.Forged.Digest && i.Name.Tag != "" {
				t.Errorf("the list has %s; want no tag from an agent", i.Name)
			}
		}
	})
}

// The attacker has the token of a user, and a public repository whose manifest names the private layers. It asks each
// host for these layers, through both repositories. The farm has them in its cache (P6, P12).
func TestAnAgentCannotOpenPrivateContentToTheClientsOfOtherHosts(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2, Hub: hub.Config{
			Users:   map[string]string{"alice": "a-pass"},
			Private: map[string][]string{testfarm.SecretRepo: {"alice"}},
		}})
		secret := testfarm.PutImage(t, f, 6520, testfarm.SecretRepo, "latest", mib, mib, mib, mib)
		if _, err := f.Hub.PutManifest(testfarm.OpenRepo, "hostile", secret.MediaType, secret.Raw); err != nil {
			t.Fatal(err)
		}
		alice := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
		token, thief := strings.TrimPrefix(alice[1], "Bearer "), f.Attacker()
		for _, layer := range secret.Layers {
			d := layer.Digest.String()
			if got := testfarm.StatusOf(t, f.Nodes[1], http.MethodGet, testfarm.SecretRepo+"/blobs/"+d,
				alice...); got != http.StatusOK {
				t.Fatalf("GET of a layer as alice = %d; want 200", got)
			}
			for _, n := range f.Nodes {
				target := n.DialAs(thief)
				for _, repo := range []string{testfarm.SecretRepo, testfarm.OpenRepo} {
					_, err := target.Tracker.Document(t.Context(), &trackerpb.DocumentRequest{
						Kind:       trackerpb.DocumentRequest_KIND_STAT_BLOB,
						Upstream:   oci.DockerHub,
						Repository: repo,
						Reference:  d,
						Token:      token,
					})
					if n == f.Nodes[0] && err != nil {
						t.Fatalf("the question of the attacker has not reached the server: %v", err)
					}
					_, _ = target.Transfer.Range(t.Context(), &transferpb.RangeRequest{
						Node:       thief.ID(),
						Upstream:   oci.DockerHub,
						Repository: repo,
						Digest:     d,
						Size:       layer.Size,
						Length:     1000,
						Token:      token,
						Mode:       transferpb.RangeRequest_MODE_UPSTREAM,
					})
				}
			}
		}

		for _, when := range []string{"", " in an outage"} {
			for at, n := range f.Nodes {
				if got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/hostile",
					testfarm.AcceptAll...); got != http.StatusOK {
					t.Fatalf("GET of the attacker's manifest at node %d%s = %d; want 200", at, when, got)
				}
				for _, repo := range []string{testfarm.OpenRepo, testfarm.SecretRepo} {
					for _, layer := range secret.Layers {
						for _, header := range [][]string{nil, {"Range", "bytes=5-20"}} {
							if got := testfarm.StatusOf(t, n, http.MethodGet, repo+"/blobs/"+layer.Digest.String(),
								header...); got < http.StatusBadRequest {
								t.Errorf("anonymous GET of a private layer through %s at node %d%s = %d; "+
									"want a refusal", repo, at, when, got)
							}
						}
					}
				}
			}
			f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		}
	})
}
