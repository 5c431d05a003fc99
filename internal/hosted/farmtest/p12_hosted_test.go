package farmtest

import (
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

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

// An attacker with an agent's certificate cannot change pins or users, and needs a user's credentials to change hosted
// content (P12).
func TestCompromisedAgentCannotBypassAuth(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		server := f.Nodes[0]
		ctx := t.Context()
		app := testfarm.HostedAt(t, server, "team/app")
		latest, other := app.PushSmallImage(5600, "latest"), app.PushSmallImage(5601, "stable")
		testfarm.RunImageCommand(t, f, imageapi.SetPin, app.Name+":stable", imageapi.Request{})
		upload := app.Start()

		testfarm.SetUser(t, f, server, "alice", "a")
		testfarm.SetUser(t, f, server, "bob", "b")
		rules := []byte("rules: [{match: farm.internal/team/*, who: alice, allow: [read, write]}]")
		if _, err := server.Admin().SetPermissions(ctx, rules); err != nil {
			t.Fatal(err)
		}
		target := server.DialAs(f.Attacker())

		v2 := "/v2/" + app.Name
		layer := testfarm.Sum256(testfarm.RandomBytes(5600, 700)).String()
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
			for creds, want := range map[string]int{"": http.StatusUnauthorized, "bob:b": http.StatusForbidden} {
				got := testfarm.RelayRequest(ctx, target, creds, change.method, change.uri, change.body)
				if got != want {
					t.Errorf("%s %s with credentials %q = %d; want %d", change.method, change.uri, creds, got, want)
				}
			}
		}

		for _, c := range []struct {
			name, creds, method, uri string
			want                     int
		}{
			{"wrong password", "alice:guess", http.MethodPut, v2 + "/manifests/latest", http.StatusUnauthorized},
			{"pinned tag", "alice:a", http.MethodPut, v2 + "/manifests/stable", http.StatusForbidden},
			{"no delete permission", "alice:a", http.MethodDelete, v2 + "/manifests/latest", http.StatusForbidden},
			{"manifest download", "alice:a", http.MethodGet, v2 + "/manifests/latest", http.StatusForbidden},
			{"upstream repository", "", http.MethodHead, "/v2/library/app/blobs/" + layer, http.StatusForbidden},
			{"valid credentials", "alice:a", http.MethodPut, v2 + "/manifests/new", http.StatusCreated},
		} {
			if got := testfarm.RelayRequest(ctx, target, c.creds, c.method, c.uri, latest.Raw); got != c.want {
				t.Errorf("%s: relayed request %s %s returned status %d; want %d", c.name, c.method, c.uri, got, c.want)
			}
		}

		catalogStatus, err := server.Catalog()
		if err != nil {
			t.Fatal(err)
		}
		attackCatalog(t, target, catalogStatus.ID)

		for tag, want := range map[string]testfarm.Document{"latest": latest, "stable": other} {
			r := app.Want(http.StatusOK, http.MethodHead, "/manifests/"+tag, nil, "Authorization",
				testfarm.BasicAuth("alice:a"))
			if got := r.Header.Get("Docker-Content-Digest"); got != want.Digest.String() {
				t.Errorf("tag %s after the attack = %s; want %s", tag, got, want.Digest)
			}
		}
		if got := testfarm.PushAs(t, server, "", "", "team/app"); got != http.StatusUnauthorized {
			t.Errorf("anonymous push after the attack = %d; want 401", got)
		}
	})
}

// attackCatalog checks that the target denies RPCs that modify tags, pins, users or replicas, or that read a password
// hash.
func attackCatalog(t *testing.T, target *attacker.Target, catalogID string) {
	t.Helper()
	for _, do := range []state.Action{
		state.DeleteTag{Repository: "team/app", Tag: "latest"},
		state.Unpin{Name: "farm.internal/team/app:stable"},
		state.SetSetting{Key: access.PermissionsKey},
		state.SetSetting{Key: access.UserKeys + "mallory", Value: []byte("hash")},
	} {
		_, err := target.Catalog.Apply(t.Context(),
			&catalogpb.ApplyRequest{Catalog: catalogID, Command: state.Command{Do: do}.Marshal()})
		if grpcstatus.Code(err) != codes.PermissionDenied {
			t.Errorf("Apply(%+v) = %v; want PermissionDenied", do, err)
		}
	}

	for _, call := range []string{
		"rollout.Rollout/Change", "rollout.Rollout/Sync", "rollout.Rollout/Retain",
		"replicas.Replicas/Store", "replicas.Replicas/Keep", "replicas.Replicas/Fetch", "replicas.Replicas/Collect",
	} {
		call = "/pullonce." + call
		err := target.Send(t.Context(), call, &emptypb.Empty{})
		if grpcstatus.Code(err) != codes.PermissionDenied || !slices.Contains(attacker.Methods(), call) {
			t.Errorf("attacker's call to %s = %v; want the method to exist and return PermissionDenied", call, err)
		}
	}

	reply, err := target.Catalog.Query(t.Context(), &catalogpb.QueryRequest{
		Catalog: catalogID,
		Query:   &catalogpb.Query{Kind: catalogpb.Query_KIND_SETTING, Name: access.UserKeys + "alice"},
	})
	if grpcstatus.Code(err) != codes.PermissionDenied {
		t.Errorf("Query(password hash) = %v, %v; want PermissionDenied", reply, err)
	}
}

// A starting server must reject changes until it has loaded the farm's permissions from its Raft log (P12).
func TestAnonymousWritesDeniedDuringStartup(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		server := f.Nodes[0]
		app := testfarm.HostedAt(t, server, "app")
		d := app.PushSmallImage(5602, "latest").Digest
		for i := range 100 { // lengthen the Raft log so that replaying it takes longer
			testfarm.SetUser(t, f, server, fmt.Sprint("user", i%7), "a")
		}

		intruder := f.Attacker()
		address := server.MustStatus().Addresses.Peer
		attack := func() int {
			target, err := intruder.Dial(address) // redial each time to avoid gRPC's reconnection backoff
			if err != nil {
				t.Error(err)
				return 0
			}
			defer func() { _ = target.Close() }()
			return testfarm.RelayRequest(t.Context(), target, "", http.MethodDelete,
				"/v2/"+app.Name+"/manifests/latest", nil)
		}

		for range 3 {
			server.Stop()
			var attacks sync.WaitGroup
			attacks.Go(func() {
				for denials := 0; denials < 10 && !t.Failed(); {
					switch got := attack(); got {
					case http.StatusUnauthorized:
						denials++
					case 0, http.StatusServiceUnavailable:
					default:
						t.Errorf("anonymous DELETE during server startup = %d; want 401 or 503", got)
					}
				}
			})

			server.Start()
			attacks.Wait()
		}

		testfarm.SetPermissions(t, f, `rules: [{match: "*", who: anonymous, allow: read}]`)
		time.Sleep(3 * time.Second)
		if tag := app.Resolved("latest"); tag != d.String() {
			t.Errorf(`tag "latest" after the attack = %q; want %s`, tag, d)
		}
	})
}
