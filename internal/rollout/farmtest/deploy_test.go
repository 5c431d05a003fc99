package farmtest

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

// deployFarm starts a single-server farm in which the user "ci" may deploy docker.io/team/*. It returns the farm, the
// server's HTTPS registry address and the farm's CA certificate.
func deployFarm(t *testing.T) (f *testfarm.Farm, address string, ca []byte) {
	t.Helper()
	f = testfarm.Start(t,
		testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) { testfarm.WithRegistryTLS(c) }})
	n := f.Nodes[0]
	testfarm.SetUser(t, f, n, "ci", "secret")
	testfarm.SetPermissions(t, f, "rules: [{match: docker.io/team/*, who: ci, allow: deploy}]")

	authority, err := n.Admin().FarmCA(t.Context(), 0)
	if err != nil {
		t.Fatal(err)
	}
	return f, "https://" + testfarm.RegistryOverTLS(n), []byte(authority.PEM)
}

func deployClient(t *testing.T, f *testfarm.Farm, addresses string, ca []byte, password string) *adminclient.Client {
	t.Helper()
	c, err := adminclient.NewForDeployer(addresses, ca, adminclient.Credentials{User: "ci", Password: password})
	if err != nil {
		t.Fatal(err)
	}
	c.Dial = f.Outside.DialContext
	return c
}

func wantAdminStatus(t *testing.T, what string, err error, want int) {
	t.Helper()
	if apiErr, ok := errors.AsType[*adminapi.Error](err); !ok || apiErr.Status != want {
		t.Errorf("%s = %v; want status %d", what, err, want)
	}
}

func TestDeployerLimitedToAllowedRepositories(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, address, ca := deployFarm(t)
		ci := deployClient(t, f, address, ca, "secret")
		const other = "rival/web:stable"
		testfarm.PutImage(t, f, 2710, "rival/web", "stable", 2048)
		want := testfarm.PutImage(t, f, 2710, testfarm.Web, "stable", 2048) // same digest as rival/web
		testfarm.RunImageCommand(t, f, imageapi.SetPin, other, imageapi.Request{})

		commands := []imageapi.Command{
			imageapi.Warm, imageapi.Progress, imageapi.SetPin, imageapi.Inspect, imageapi.Unpin,
		}
		commands = append(commands, imageapi.ReleaseHolds, imageapi.SetKeep, imageapi.Unkeep)
		for _, c := range commands {
			r := testfarm.WithQuorum(t, f, func(ctx context.Context) (adminapi.ImageResult, error) {
				return ci.RunImageCommand(ctx, c, requestFor(c, testfarm.WebStable+"@"+want.Digest.String()))
			})
			if raw, _ := json.Marshal(r); strings.Contains(string(raw), "rival") {
				t.Errorf("%s result leaks the name of another repository: %s", c, raw)
			}

			for _, images := range [][]string{
				{other},
				{testfarm.WebStable, other},
				{"farm.internal/" + testfarm.WebStable},
				{"localhost:5000/farm.internal/docker.io/" + testfarm.WebStable},
			} {
				_, err := ci.RunImageCommand(t.Context(), c, requestFor(c, images...))
				wantAdminStatus(t, string(c)+" of "+strings.Join(images, " "), err, http.StatusForbidden)
			}
		}

		for _, c := range []imageapi.Command{
			imageapi.List, imageapi.Retag, imageapi.Remove, imageapi.SetBlock, imageapi.Unblock,
		} {
			_, err := ci.RunImageCommand(t.Context(), c, imageapi.Request{Images: []string{testfarm.WebStable}})
			wantAdminStatus(t, string(c), err, http.StatusNotFound)
		}

		testfarm.BlockImage(t, f, other+"@"+want.Digest.String())
		byDigest := imageapi.Request{Images: []string{testfarm.Web + "@" + want.Digest.String()}}
		blocked, err := ci.RunImageCommand(t.Context(), imageapi.Inspect, byDigest)
		if raw, _ := json.Marshal(blocked); len(blocked.Blocks) != 1 || strings.Contains(string(raw), "rival") {
			t.Errorf("inspecting a blocked digest = %s, %v; want one block that does not mention rival/web", raw, err)
		}

		_, err = ci.Status(t.Context(), 0)
		wantAdminStatus(t, "status", err, http.StatusNotFound)
		_, err = ci.CreateToken(t.Context(), true, 0)
		wantAdminStatus(t, "token create", err, http.StatusNotFound)

		list, err := ci.Hosts(t.Context(), 0)
		if err != nil || len(list.Hosts) != 1 || list.Hosts[0].Name != "node-0" || list.Hosts[0].PeerAddr != "" {
			t.Errorf("Hosts() = %+v, %v; want node-0 without its peer address", list.Hosts, err)
		}

		audit, err := os.ReadFile(filepath.Join(f.Nodes[0].Config.DataDir, "audit.log"))
		for _, want := range []string{
			`"user":"ci","path":"/v1/images/pin"`, "user ci has no permission to deploy docker.io/rival/web",
		} {
			if !strings.Contains(string(audit), want) {
				t.Errorf("audit log = %s, %v; want it to contain %s", audit, err, want)
			}
		}

		testfarm.SetPermissions(t, f, "rules: []")
		_, err = ci.RunImageCommand(t.Context(), imageapi.SetPin,
			imageapi.Request{Images: []string{testfarm.WebStable}})
		if err == nil || !strings.Contains(err.Error(), "no rule allows this user to deploy") {
			t.Errorf("RunImageCommand(SetPin) = %v; want a permission error after revoking the deploy permission", err)
		}
	})
}

func TestDeployerRequiresMutualAuthentication(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, address, ca := deployFarm(t)
		f.NewTokens()
		otherFarm := "https://" + testfarm.RegistryOverTLS(f.Add(testfarm.WithRegistryTLS))

		_, err := deployClient(t, f, otherFarm, ca, "secret").Hosts(t.Context(), 0)
		if err == nil || !strings.Contains(err.Error(), "x509") {
			t.Errorf("Hosts() on another farm's server = %v; want a certificate error", err)
		}

		addresses := "https://127.0.0.1:1," + otherFarm + "," + address
		list, err := deployClient(t, f, addresses, ca, "secret").Hosts(t.Context(), 0)
		if err != nil || list.Self != f.Nodes[0].ID() {
			t.Errorf("Hosts() with two unusable addresses listed first reached server %q, error %v; want server %s",
				list.Self, err, f.Nodes[0].ID())
		}

		_, err = deployClient(t, f, address, ca, "wrong").Hosts(t.Context(), 0)
		wantAdminStatus(t, "Hosts() with a wrong password", err, http.StatusUnauthorized)

		r := f.Nodes[0].Send(t.Context(), http.MethodGet, "/v1/hosts", nil, "Authorization", "Basic Y2k6c2VjcmV0")
		if r.Status != http.StatusBadRequest {
			t.Errorf("GET /v1/hosts with valid credentials but without TLS = %d; want 400", r.Status)
		}
	})
}
