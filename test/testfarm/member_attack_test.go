package testfarm_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
	trustpb "github.com/pullonce/pullonce/proto/trust"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// An ordinaryThief is an attacker with the identity and the address of a member that is not trusted.
type ordinaryThief struct {
	*attacker.Attacker
	farm    *testfarm.Farm
	honest  []*testfarm.Node // all others, which are trusted
	targets []*attacker.Target
	forged  attacker.Forgery
}

// stealMember starts a farm of three trusted nodes and an ordinary member, and gives that one to an attacker. Other nodes that call it
// get the attacker's lies. The node itself still runs, so that gossip and the ring have it.
func stealMember(t *testing.T) *ordinaryThief {
	t.Helper()
	f := trusted(t, 4)
	stolen := f.Nodes[3]
	withQuorum(t, f, func(ctx context.Context) (adminapi.TrustStatus, error) {
		return f.Nodes[0].Admin().SetTrusted(ctx, stolen.ID(), false)
	})
	f.SettleCatalog(f.Nodes...)
	thief := &ordinaryThief{Attacker: stolen.Steal(), farm: f, honest: f.Nodes[:3]}
	forged := image(t, f, 5600, "mallory/forged", "latest", 5000)
	thief.forged = attacker.Forgery{
		Digest: forged.Digest.String(), MediaType: forged.MediaType, Raw: forged.Raw, Catalog: thief.catalog(t),
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	node := stolen.Attacked(thief.Attacker)
	var lies sync.WaitGroup
	lies.Go(func() { thief.Lie(l, node, thief.forged) })
	t.Cleanup(func() { _ = l.Close(); lies.Wait() })
	stolen.Config.PeerAdvertise = l.Addr().String()
	stolen.Restart()
	f.Settle()
	for _, n := range thief.honest {
		thief.targets = append(thief.targets, n.Attacked(thief.Attacker))
	}
	return thief
}

// catalog returns the ID of the farm's catalog.
func (a *ordinaryThief) catalog(t *testing.T) string {
	t.Helper()
	s, err := a.honest[0].Catalog()
	if err != nil {
		t.Fatal(err)
	}
	return s.ID
}

// A member has no rights over the farm's trust: it can neither read nor write the records of the CA, of tokens and of nodes, and gets
// no key.
func TestAMemberCannotTakeOverTheTrustOfItsFarm(t *testing.T) {
	t.Parallel()
	a := stealMember(t)
	before := a.honest[0].MustStatus().Trust
	catalog := a.catalog(t)
	for i, target := range a.targets {
		for _, key := range []string{"trust/state", "trust/node/" + a.ID(), "trust/token/0123456789abcdef"} {
			if got := target.Ask(t.Context(), catalog, &catalogpb.Question{Kind: catalogpb.Question_KIND_SETTING, Name: key}); len(got.GetValue()) > 0 {
				t.Errorf("node %d has shown the setting %s", i, key)
			}
			for name, c := range map[string]*catalogpb.Command{
				"set":  {Do: &catalogpb.Command_SetSetting{SetSetting: &catalogpb.SetSetting{Key: key, Value: []byte("x")}}},
				"swap": {Do: &catalogpb.Command_SwapSetting{SwapSetting: &catalogpb.SwapSetting{Key: key, Value: []byte("x")}}},
			} {
				if target.Apply(t.Context(), catalog, c) {
					t.Errorf("node %d let a member %s %s", i, name, key)
				}
			}
		}
		if got := target.Ask(t.Context(), catalog, &catalogpb.Question{Kind: catalogpb.Question_KIND_SETTINGS, Prefix: "trust/"}); len(got.GetSettings()) > 0 {
			t.Errorf("node %d has shown %d settings of trust", i, len(got.GetSettings()))
		}
		if _, err := target.Trust.GetSealKey(t.Context(), &trustpb.GetSealKeyRequest{}); grpcstatus.Code(err) != codes.PermissionDenied {
			t.Errorf("GetSealKey at node %d = %v; want PermissionDenied", i, err)
		}
	}
	for _, n := range a.honest {
		if now := n.MustStatus().Trust; now.CA != before.CA || now.Epoch != before.Epoch || !slices.Equal(now.Revoked, before.Revoked) {
			t.Errorf("trust of %s = %+v; want it as before, %+v", n.ID(), now, before)
		}
	}
	joined(t, a.farm)
}

// Users exist, so a member needs the login of one to change hosted content. It has none.
func TestAMemberCannotChangeHostedContentWithoutALogin(t *testing.T) {
	t.Parallel()
	a := stealMember(t)
	h := hostedAt(t, a.honest[0], "team/app")
	m := h.small(5700, "latest")
	setUser(t, a.farm, a.honest[0], "alice", "a")
	voters, _ := a.honest[0].Voters()
	for range 3 {
		for _, target := range a.targets {
			target.Harm(t.Context(), a.ID(), a.forged)
		}
	}
	for _, n := range a.honest {
		if got := h.at(n).resolved("latest"); got != m.digest.String() {
			t.Errorf("tag latest at %s is %q; want %s", n.ID(), got, m.digest)
		}
		if err := h.at(n).pull("latest"); err != nil {
			t.Error(err)
		}
	}
	if now, _ := a.honest[0].Voters(); len(now) != len(voters) {
		t.Errorf("the catalog has %d voters after the attack; want %d", len(now), len(voters))
	}
	for i, target := range a.targets {
		stream, err := target.Catalog.Backup(t.Context(), &catalogpb.BackupRequest{Catalog: a.catalog(t)})
		if err == nil {
			_, err = stream.Recv()
		}
		if grpcstatus.Code(err) != codes.PermissionDenied {
			t.Errorf("Backup at node %d = %v; want PermissionDenied", i, err)
		}
	}
}

// The attacker's node owns about a quarter of all names.
func TestAMemberDecidesNeitherTagsOfAnUpstreamNorWhoMayPull(t *testing.T) {
	t.Parallel()
	a := stealMember(t)
	const names = 12
	for i := range names {
		repo := fmt.Sprintf("library/app%d", i)
		want := image(t, a.farm, uint64(5800+i), repo, "latest", 5000)
		private := fmt.Sprintf("team/secret%d", i)
		secret := image(t, a.farm, uint64(5900+i), private, "latest", 5000)
		a.farm.Hub.SetReaders(private)
		for _, n := range a.honest {
			if r := n.Ask(t.Context(), http.MethodHead, repo+"/manifests/latest", acceptAll...); r.Header.Get("Docker-Content-Digest") != want.Digest.String() {
				t.Errorf("HEAD of %s:latest at %s = %d, %s; want %s", repo, n.ID(), r.Status, r.Header.Get("Docker-Content-Digest"), want.Digest)
			}
			if r := n.Ask(t.Context(), http.MethodGet, repo+"/tags/list"); strings.Contains(string(r.Body), "forged") {
				t.Errorf("tags of %s at %s = %s; want those of the upstream", repo, n.ID(), r.Body)
			}
			for _, path := range []string{"/manifests/latest", "/manifests/" + secret.Digest.String(), "/blobs/" + secret.Layers[0].Digest.String()} {
				if got := status(t, n, http.MethodGet, private+path, acceptAll...); got == http.StatusOK {
					t.Errorf("GET of the private %s%s at %s = 200 for an anonymous client", private, path, n.ID())
				}
			}
		}
	}
}
