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

// Nodes must ignore a forged manifest from a compromised agent, even if the hash ring makes that agent responsible for
// the tag, and even if the servers and the upstream are down (P12).
func TestAgentCannotForgeTag(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		a := testfarm.CompromiseAgent(t)
		f := a.Farm
		compromised := a.Farm.Nodes[3]
		victim := f.AddAgent(nil)
		f.Settle()

		repo := oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}
		for k := 0; f.OwnerOfRepository(repo) != compromised; k++ {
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
				t.Errorf("GET of the tag %s = %d %.200s; want %d and no forged manifest",
					when, r.Status, r.Body, wantStatus)
			}

			r = n.Request(t.Context(), http.MethodGet, repo.Path+"/tags/list")
			if r.Status != http.StatusOK || bytes.Contains(r.Body, []byte("forged")) {
				t.Errorf("GET of the tag list %s = %d %.200s; want the upstream's list", when, r.Status, r.Body)
			}
		}

		check("at a server", a.Honest[0], tags[0], http.StatusOK)
		check("at an agent", victim, tags[0], http.StatusOK)

		for _, n := range a.Honest {
			n.Stop()
		}
		check("with the servers down", victim, tags[1], http.StatusOK)

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		check("with the servers and the upstream down", victim, tags[2], http.StatusServiceUnavailable)
	})
}

// A compromised agent claims via gossip to be a server. Other nodes must not trust it, even when all real servers are
// down, because it has an agent certificate (P12).
func TestAgentCannotImpersonateServer(t *testing.T) {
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

// A compromised agent claims that a tag recently resolved to its forged manifest. Pins must ignore that claim (P12).
func TestAgentCannotChoosePinnedDigest(t *testing.T) {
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
			pins := testfarm.RunImageCommand(t, a.Farm, imageapi.SetPin, name, imageapi.Request{}).Pins
			if len(pins) != 1 || pins[0].Name.Digest.String() != want {
				t.Errorf("SetPin(%s) = %+v; want one pin with digest %s", name, pins, want)
			}
		}

		listed := testfarm.RunImageCommand(t, a.Farm, imageapi.List, testfarm.WebStable,
			imageapi.Request{Kind: imageapi.Cached}).Images
		if len(listed) == 0 {
			t.Errorf("List(%s) returned no images; want at least one", testfarm.WebStable)
		}
		for _, i := range listed {
			if i.Name.Digest.String() == a.Forged.Digest && i.Name.Tag != "" {
				t.Errorf("List includes %s; want no tag for the forged manifest", i.Name)
			}
		}
	})
}

// A compromised agent cannot make cached private layers readable by anonymous clients (P6, P12). The attacker lists the
// layers in a public manifest, and then uses a valid user token to request them from every node.
func TestAgentCannotExposePrivateLayers(t *testing.T) {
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
		token := strings.TrimPrefix(alice[1], "Bearer ")
		intruder := f.Attacker()
		for _, layer := range secret.Layers {
			d := layer.Digest.String()
			got := testfarm.StatusOf(t, f.Nodes[1], http.MethodGet, testfarm.SecretRepo+"/blobs/"+d, alice...)
			if got != http.StatusOK {
				t.Fatalf("GET of a layer as alice = %d; want 200", got)
			}

			for _, n := range f.Nodes {
				target := n.DialAs(intruder)
				for _, repo := range []string{testfarm.SecretRepo, testfarm.OpenRepo} {
					_, err := target.Tracker.Document(t.Context(), &trackerpb.DocumentRequest{
						Kind:       trackerpb.DocumentRequest_KIND_STAT_BLOB,
						Upstream:   oci.DockerHub,
						Repository: repo,
						Reference:  d,
						Token:      token,
					})
					if n == f.Nodes[0] && err != nil {
						t.Fatalf("attacker's query did not reach the server: %v", err)
					}
					_, err = target.Transfer.Range(t.Context(), &transferpb.RangeRequest{
						Node:       intruder.ID(),
						Upstream:   oci.DockerHub,
						Repository: repo,
						Digest:     d,
						Size:       layer.Size,
						Length:     1000,
						Token:      token,
						Mode:       transferpb.RangeRequest_MODE_UPSTREAM,
					})
					if err != nil {
						t.Fatalf("attacker's range request did not reach %s: %v", n.Name(), err)
					}
				}
			}
		}

		for _, when := range []string{"", " during an outage"} {
			for at, n := range f.Nodes {
				got := testfarm.StatusOf(t, n, http.MethodGet, testfarm.OpenRepo+"/manifests/hostile",
					testfarm.AcceptAll...)
				if got != http.StatusOK {
					t.Fatalf("GET of the attacker's manifest at node %d%s = %d; want 200", at, when, got)
				}
				for _, repo := range []string{testfarm.OpenRepo, testfarm.SecretRepo} {
					for _, layer := range secret.Layers {
						for _, header := range [][]string{nil, {"Range", "bytes=5-20"}} {
							got := testfarm.StatusOf(t, n, http.MethodGet, repo+"/blobs/"+layer.Digest.String(),
								header...)
							if got < http.StatusBadRequest {
								t.Errorf("anonymous GET of a private layer through %s at node %d%s = %d; "+
									"want an error status", repo, at, when, got)
							}
						}
					}
				}
			}

			f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		}
	})
}
