package testfarm_test

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"runtime"
	"slices"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
	"github.com/pullonce/pullonce/node"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
	"github.com/pullonce/pullonce/test/testfarm"
)

// withMember starts a farm of a trusted node and an ordinary member.
func withMember(t *testing.T) (f *testfarm.Farm, trusted, member *testfarm.Node) {
	t.Helper()
	f = withTokens(t, 1, 1)
	return f, f.Nodes[0], f.Nodes[1]
}

func TestAStolenMemberChangesHostedNamesOnlyWithTheLoginOfAUser(t *testing.T) {
	t.Parallel()
	f, trusted, member := withMember(t)
	app := hostedAt(t, trusted, "team/app")
	m := app.small(5600, "latest")
	d := m.digest
	setUser(t, f, trusted, "alice", "a")
	setUser(t, f, trusted, "bob", "b")
	if _, err := trusted.Admin().SetRights(t.Context(), []byte("rules: [{match: team/*, who: alice, allow: [read, write]}]")); err != nil {
		t.Fatal(err)
	}
	f.Eventually("the rights at the member", func() bool { return pushAs(t, member, "", "", "team/app") == http.StatusUnauthorized })
	for _, c := range []struct {
		user, password string
		want           int
	}{{"", "", http.StatusUnauthorized}, {"alice", "x", http.StatusUnauthorized}, {"bob", "b", http.StatusForbidden}, {"alice", "a", http.StatusCreated}} {
		if got := pushAs(t, member, c.user, c.password, "team/app"); got != c.want {
			t.Errorf("push by %q through the member = %d; want %d", c.user, got, c.want)
		}
	}

	thief := trusted.Attacked(member.Steal()).Catalog
	seen, err := trusted.Catalog()
	if err != nil {
		t.Fatal(err)
	}
	apply := func(login string, do state.Action) codes.Code {
		_, err := thief.Apply(t.Context(), &catalogpb.ApplyRequest{Catalog: seen.ID, Command: state.Command{Do: do}.Marshal(), Credential: login})
		return grpcstatus.Code(err)
	}
	basic := func(text string) string { return "Basic " + base64.StdEncoding.EncodeToString([]byte(text)) }
	evil := oci.FromBytes(oci.SHA256, []byte("evil"))
	for _, do := range []state.Action{
		state.PutTag{Repository: "team/app", Tag: "latest", Digest: evil},
		state.PutManifest{Repository: "team/app", Descriptor: oci.Descriptor{Digest: evil}, Tags: []string{"latest"}},
		state.LinkBlob{Repository: "team/app", Digest: evil, Size: 4},
		state.DeleteTag{Repository: "team/app", Tag: "latest"},
		state.DeleteManifest{Repository: "team/app", Digest: d},
	} {
		for login, want := range map[string]codes.Code{"": codes.Unauthenticated, basic("alice:guess"): codes.Unauthenticated, basic("bob:b"): codes.PermissionDenied} {
			if got := apply(login, do); got != want {
				t.Errorf("%T with login %q = %v; want %v", do, login, got, want)
			}
		}
	}
	if got := apply("", state.SetSetting{Key: access.RightsKey}); got != codes.PermissionDenied {
		t.Errorf("ending access control as a member = %v; want PermissionDenied", got)
	}
	_, err = thief.Query(t.Context(), &catalogpb.QueryRequest{
		Catalog: seen.ID, Question: &catalogpb.Question{Kind: catalogpb.Question_KIND_SETTING, Name: access.UserKeys + "alice"},
	})
	if grpcstatus.Code(err) != codes.PermissionDenied {
		t.Errorf("reading a password's hash as a member = %v; want PermissionDenied", err)
	}
	r := app.want(http.StatusOK, http.MethodHead, "/manifests/latest", nil, "Authorization", basic("alice:a"))
	if got := r.Header.Get("Docker-Content-Digest"); got != d.String() {
		t.Errorf("after the attack latest is %s; want %s", got, d)
	}
	for _, do := range []state.Action{
		state.DeleteTag{Repository: "team/app", Tag: "latest"},
		state.PutManifest{Repository: "team/app", Descriptor: oci.Descriptor{Digest: d, MediaType: oci.MediaTypeDockerSchema1}},
		state.PutManifest{Repository: "team/app", Blobs: []oci.Digest{d}, Descriptor: oci.Descriptor{
			Digest: d, MediaType: m.mediaType, Size: int64(len(m.raw)), ArtifactType: "application/vnd.oci.image.config.v1+json",
		}},
		state.LinkBlob{Repository: "team/app", Digest: sum256(randomBytes(5600, 700)), Size: 1},
	} {
		if got := apply(basic("alice:a"), do); got != codes.PermissionDenied {
			t.Errorf("%+v by alice, who may only write = %v; want PermissionDenied", do, got)
		}
	}
	f.Eventually("the record of who has logged in through the member", func() bool {
		pushAs(t, member, "alice", "a", "team/app") // a record that failed is written with a later login
		through, err := trusted.Admin().UsersThrough(t.Context(), member.ID(), 0)
		return err == nil && slices.Equal(through.Users, []string{"alice", "bob"})
	})
}

// A leader that has just started must not accept changes before it has read the farm's rights from its log.
func TestAStolenMemberFindsNoLeaderWithoutRights(t *testing.T) {
	t.Parallel()
	f, trusted, member := withMember(t)
	app := hostedAt(t, trusted, "app")
	d := app.small(5601, "latest").digest
	for i := range 100 { // a longer log
		setUser(t, f, trusted, fmt.Sprint("user", i%7), "a")
	}
	seen, err := trusted.Catalog()
	if err != nil {
		t.Fatal(err)
	}
	thief, address := member.Steal(), trusted.MustStatus().Addresses.Peer
	request := &catalogpb.ApplyRequest{Catalog: seen.ID, Command: state.Command{Do: state.DeleteTag{Repository: "app", Tag: "latest"}}.Marshal()}
	attack := func() codes.Code {
		target, err := thief.Dial(address) // again, because gRPC waits longer after each refused connection
		if err != nil {
			t.Error(err)
			return codes.Unknown
		}
		defer func() { _ = target.Close() }()
		reply, err := target.Catalog.Apply(t.Context(), request)
		if err == nil && reply.GetRedirect() == nil {
			t.Error("a leader that has just started has deleted a tag for a client without a login")
		}
		return grpcstatus.Code(err)
	}
	for range 3 {
		trusted.Stop()
		var attacks sync.WaitGroup
		attacks.Go(func() {
			for refused := 0; refused < 10 && !t.Failed(); {
				if attack() == codes.Unauthenticated {
					refused++
				}
			}
		})
		trusted.Start()
		attacks.Wait()
	}
	if tag := app.resolved("latest"); tag != d.String() {
		t.Errorf("after the attack latest is %q; want %s", tag, d)
	}
}

func TestAMountCarriesNoFalseSizeOfABlobThatTheNodeHas(t *testing.T) {
	t.Parallel()
	f, trusted, member := withMember(t)
	layer := hostedAt(t, trusted, "base").blob(randomBytes(5602, 700))
	seen, err := trusted.Catalog()
	if err != nil {
		t.Fatal(err)
	}
	lie := state.Command{Do: state.LinkBlob{Repository: "stolen", Digest: layer.Digest, Size: 1}}
	reply, err := trusted.Attacked(member.Steal()).Catalog.Apply(t.Context(), &catalogpb.ApplyRequest{Catalog: seen.ID, Command: lie.Marshal()})
	if err != nil || reply.GetRedirect() != nil {
		t.Fatalf("a link with a false size = %v, %v; want it applied", reply, err)
	}
	app, d := hostedAt(t, trusted, "app"), layer.Digest.String()
	f.Eventually("the mount", func() bool { // a node asks for an upload when a replica answers late
		return app.do(http.MethodPost, "/blobs/uploads/?mount="+d+"&from=farm.internal/stolen", nil).Status == http.StatusCreated
	})
	if got := app.want(http.StatusOK, http.MethodHead, "/blobs/"+d, nil).Header.Get("Content-Length"); got != "700" {
		t.Errorf("the mounted blob has %s bytes; want 700", got)
	}
}

func TestAMountCarriesNoFalseSizeOfABlobThatTheNodeLacks(t *testing.T) {
	t.Parallel()
	oneCopy := func(_ int, c *node.Config) { c.Replicas.Copies, c.Replicas.MinCopies = 1, 1 }
	f := testfarm.Start(t, testfarm.Options{Nodes: 1, Agents: 1, Change: oneCopy})
	trusted, member := f.Nodes[0], f.Nodes[1]
	f.SettleCatalog(trusted)
	seen, err := trusted.Catalog()
	if err != nil {
		t.Fatal(err)
	}
	attacked, app := trusted.Attacked(member.Steal()), hostedAt(t, member, "app")
	for i := range 10 { // the member lacks about half of them
		layer := hostedAt(t, trusted, "base").blob(randomBytes(5603, 700+i))
		lie := state.Command{Do: state.LinkBlob{Repository: "stolen", Digest: layer.Digest, Size: 1}}
		reply, err := attacked.Catalog.Apply(t.Context(), &catalogpb.ApplyRequest{Catalog: seen.ID, Command: lie.Marshal()})
		if err != nil || reply.GetRedirect() != nil {
			t.Fatalf("a link with a false size = %v, %v; want it applied", reply, err)
		}
		mount := "/blobs/uploads/?mount=" + layer.Digest.String() + "&from=farm.internal/"
		app.do(http.MethodPost, mount+"stolen", nil)
		f.Eventually("the honest mount, which a false size in app prevents", func() bool {
			return app.do(http.MethodPost, mount+"base", nil).Status == http.StatusCreated
		})
	}
}

func TestARangeOfABlobWithAHugeFalseSizeDoesNotFillTheMemory(t *testing.T) { //nolint:paralleltest // it counts the allocations of the process
	_, trusted, member := withMember(t)
	seen, err := trusted.Catalog()
	if err != nil {
		t.Fatal(err)
	}
	d := sum256([]byte("huge"))
	lie := state.Command{Do: state.LinkBlob{Repository: "stolen", Digest: d, Size: 1 << 43}}
	reply, err := trusted.Attacked(member.Steal()).Catalog.Apply(t.Context(), &catalogpb.ApplyRequest{Catalog: seen.ID, Command: lie.Marshal()})
	if err != nil || reply.GetRedirect() != nil {
		t.Fatalf("a link with a false size = %v, %v; want it applied", reply, err)
	}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	r := hostedAt(t, trusted, "stolen").do(http.MethodGet, "/blobs/"+d.String(), nil, "Range", "bytes=0-")
	runtime.ReadMemStats(&after)
	if mebibytes := (after.TotalAlloc - before.TotalAlloc) >> 20; r.Status < http.StatusInternalServerError || mebibytes > 128 {
		t.Errorf("GET of a range = %d, and allocates %d MiB; want a server error and at most 128 MiB", r.Status, mebibytes)
	}
}

// A node ignores the media type that an ordinary member sends with a replica.
func TestTheListCountsAllReplicasOfAnImageThatAMemberHasReceived(t *testing.T) {
	t.Parallel()
	f, operator, member := withMember(t)
	hostedAt(t, member, web).small(9140, "1")
	f.Eventually("the image on both hosts in the list", func() bool {
		r, err := operator.Admin().RunImageCommand(t.Context(), imageapi.List, imageapi.Request{})
		return err == nil && len(r.Images) == 1 && len(r.Images[0].Hosts) == 2
	})
}
