package farmtest

import (
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"
	emptypb "google.golang.org/protobuf/types/known/emptypb"

	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// An attacker with an agent's certificate can change hosted content only with a user's login, and neither pins nor
// users (P12).
func TestAnAgentCannotChangePinsUsersOrHostedContent(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		server, ctx := f.Nodes[0], t.Context()
		app := testfarm.HostedAt(t, server, "team/app")
		latest, other := app.Small(5600, "latest"), app.Small(5601, "stable")
		testfarm.Operate(t, f, imageapi.SetPin, app.Name+":stable", imageapi.Request{})
		upload := app.Start()
		testfarm.SetUser(t, f, server, "alice", "a")
		testfarm.SetUser(t, f, server, "bob", "b")
		if _, err := server.Admin().SetPermissions(ctx,
			[]byte("rules: [{match: farm.internal/team/*, who: alice, allow: [read, write]}]")); err != nil {
			t.Fatal(err)
		}
		thief := server.DialAs(f.Attacker())

		v2, layer := "/v2/"+app.Name, testfarm.Sum256(testfarm.RandomBytes(5600, 700)).String()
		for _, change := range []struct {
			method, uri string
			body        []byte
		}{
			{http.MethodPut, v2 + "/manifests/latest", other.Raw},
			{
				http.MethodPost, v2 + "/blobs/uploads/?digest=" + testfarm.Sum256([]byte("evil")).String(),
				[]byte("evil"),
			},
			{http.MethodPost, v2 + "/blobs/uploads/?mount=" + layer, nil},
			{http.MethodPatch, upload, []byte("evil")},
			{http.MethodDelete, v2 + "/manifests/latest", nil},
			{http.MethodDelete, v2 + "/manifests/" + latest.Digest.String(), nil},
			{http.MethodDelete, v2 + "/blobs/" + layer, nil},
			{http.MethodHead, v2 + "/blobs/" + layer, nil},
		} {
			for login, want := range map[string]int{"": http.StatusUnauthorized, "bob:b": http.StatusForbidden} {
				if got := testfarm.PassOn(ctx, thief, login, change.method, change.uri, change.body); got != want {
					t.Errorf("%s %s with the login %q = %d; want %d", change.method, change.uri, login, got, want)
				}
			}
		}
		for _, c := range []struct {
			why, login, method, uri string
			want                    int
		}{
			{"a wrong password", "alice:guess", http.MethodPut, v2 + "/manifests/latest", http.StatusUnauthorized},
			{"a pinned tag", "alice:a", http.MethodPut, v2 + "/manifests/stable", http.StatusForbidden},
			{"no right to delete", "alice:a", http.MethodDelete, v2 + "/manifests/latest", http.StatusForbidden},
			{"no part of a push", "alice:a", http.MethodGet, v2 + "/manifests/latest", http.StatusForbidden},
			{"an upstream's name", "", http.MethodHead, "/v2/library/app/blobs/" + layer, http.StatusForbidden},
			{"a stolen login", "alice:a", http.MethodPut, v2 + "/manifests/new", http.StatusCreated},
		} {
			if got := testfarm.PassOn(ctx, thief, c.login, c.method, c.uri, latest.Raw); got != c.want {
				t.Errorf("%s: %s %s = %d; want %d", c.why, c.method, c.uri, got, c.want)
			}
		}

		seen, err := server.Catalog()
		if err != nil {
			t.Fatal(err)
		}
		attackTheCatalog(t, thief, seen.ID)
		for tag, want := range map[string]testfarm.Document{"latest": latest, "stable": other} {
			r := app.Want(http.StatusOK, http.MethodHead, "/manifests/"+tag, nil, "Authorization",
				testfarm.BasicAuth("alice:a"))
			if got := r.Header.Get("Docker-Content-Digest"); got != want.Digest.String() {
				t.Errorf("after the attack %s is %s; want %s", tag, got, want.Digest)
			}
		}
		if got := testfarm.PushAs(t, server, "", "", "team/app"); got != http.StatusUnauthorized {
			t.Errorf("after the attack an anonymous push = %d; want 401", got)
		}
	})
}

// attackTheCatalog makes the calls that change names, pins, users and replicas, and tries to read a password's hash.
func attackTheCatalog(t *testing.T, thief *attacker.Target, catalogID string) {
	t.Helper()
	for _, do := range []state.Action{
		state.DeleteTag{Repository: "team/app", Tag: "latest"},
		state.Unpin{Name: "farm.internal/team/app:stable"},
		state.SetSetting{Key: access.RightsKey},
		state.SetSetting{Key: access.UserKeys + "mallory", Value: []byte("hash")},
	} {
		_, err := thief.Catalog.Apply(t.Context(),
			&catalogpb.ApplyRequest{Catalog: catalogID, Command: state.Command{Do: do}.Marshal()})
		if grpcstatus.Code(err) != codes.PermissionDenied {
			t.Errorf("Apply of %+v = %v; want PermissionDenied", do, err)
		}
	}
	for _, call := range []string{
		"rollout.Rollout/Change", "rollout.Rollout/Sync", "rollout.Rollout/Retain",
		"replicas.Replicas/Store", "replicas.Replicas/Keep", "replicas.Replicas/Fetch", "replicas.Replicas/Collect",
	} {
		call = "/pullonce." + call
		if err := thief.Send(t.Context(), call, &emptypb.Empty{}); grpcstatus.Code(err) != codes.PermissionDenied ||
			!slices.Contains(attacker.Methods(), call) {
			t.Errorf("%s = %v; want a call that exists, and PermissionDenied", call, err)
		}
	}
	reply, err := thief.Catalog.Query(t.Context(), &catalogpb.QueryRequest{
		Catalog: catalogID,
		Query:   &catalogpb.Query{Kind: catalogpb.Query_KIND_SETTING, Name: access.UserKeys + "alice"},
	})
	if err == nil {
		t.Errorf("the question for a password's hash = %v; want an error", reply)
	}
}

// A server that has just started must take no change before it has read the farm's rights from its log (P12).
func TestAnAgentFindsNoServerWithoutRights(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		server := f.Nodes[0]
		app := testfarm.HostedAt(t, server, "app")
		d := app.Small(5602, "latest").Digest
		for i := range 100 { // a longer log
			testfarm.SetUser(t, f, server, fmt.Sprint("user", i%7), "a")
		}
		thief, address := f.Attacker(), server.MustStatus().Addresses.Peer
		attack := func() int {
			target, err := thief.Dial(address) // again, because gRPC waits longer after each refused connection
			if err != nil {
				t.Error(err)
				return 0
			}
			defer func() { _ = target.Close() }()
			return testfarm.PassOn(t.Context(), target, "", http.MethodDelete, "/v2/"+app.Name+"/manifests/latest", nil)
		}
		for range 3 {
			server.Stop()
			var attacks sync.WaitGroup
			attacks.Go(func() {
				for refused := 0; refused < 10 && !t.Failed(); {
					switch got := attack(); got {
					case http.StatusUnauthorized:
						refused++
					case 0, http.StatusServiceUnavailable:
					default:
						t.Errorf("an anonymous DELETE at a server that has just started = %d; want 401 or 503", got)
					}
				}
			})
			server.Start()
			attacks.Wait()
		}
		if tag := app.Resolved("latest"); tag != d.String() {
			t.Errorf("after the attack latest is %q; want %s", tag, d)
		}
	})
}
