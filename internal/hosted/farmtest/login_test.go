package farmtest

import (
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"oras.land/oras-go/v2/registry/remote"
	orasauth "oras.land/oras-go/v2/registry/remote/auth"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	farmChallenge = `Basic realm="farm.internal"`
	loginRules    = `rules:
- {match: "*", who: alice, allow: [read, write]}
- {match: farm.internal/public/*, who: anonymous, allow: read}
`
	// upstreamOnFarmHost is a separate registry that has the farm's host name.
	upstreamOnFarmHost = "farm.internal:8443"
)

// startLoginFarm starts a server and an agent without anonymous writes. Only alice can read the hosted image
// team/app:1, and any client can read public/app:1. The upstream ghcr.io has the private repository org/secret.
func startLoginFarm(t *testing.T) *testfarm.Farm {
	t.Helper()
	f := testfarm.New(t, hub.Config{})
	f.Network.SetName("farm.internal", netip.MustParseAddr("127.0.0.1"))
	ghcr := f.AddUpstream("ghcr.io", func(c *hub.Config) {
		c.Users = map[string]string{"bob": "b"}
		c.Private = map[string][]string{"org/secret": {"bob"}}
	})
	change := func(c *node.Config) {
		c.AnonymousWrites = false
		ghcr.Mirror(c)
		c.Mirror.Upstreams[upstreamOnFarmHost] = mirror.DefaultUpstream(upstreamOnFarmHost)
	}
	server := f.Add(change)
	f.AddAgent(change)
	f.Settle()
	f.SettleCatalog()

	testfarm.SetUser(t, f, server, "alice", "a")
	testfarm.SetPermissions(t, f, loginRules)
	image := testfarm.RandomImage(t, 5210, "amd64")
	alice := images.Auth{User: "alice", Password: "a"}
	for _, repo := range []string{"team/app", "public/app"} {
		err := images.PushWith(t.Context(), server.Client(), image, "http://farm.internal:5000", repo, "1", alice)
		testfarm.NoError(t, err)
	}
	testfarm.NoError(t, image.AddTo(ghcr.Hub, "org/secret", "1"))
	return f
}

// A client can identify the farm in the Host header or, like containerd, in the ns query parameter. Any other client
// may be using the node as a mirror, and would answer a Basic challenge with its Docker Hub password (P6, P12).
func TestLoginRequiresFarmNameInHostOrNamespace(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startLoginFarm(t)

		for _, c := range []struct {
			host, repo, ns string
			challenge      string
		}{
			{"farm.internal:5000", "team/app", "", farmChallenge},
			{"127.0.0.1:5000", "team/app", "farm.internal", farmChallenge},
			{"127.0.0.1:5000", "farm.internal/team/app", "farm.internal", farmChallenge},
			{"127.0.0.1:5000", "team/app", "farm.internal:5000", farmChallenge},
			{"127.0.0.1:5000", "farm.internal/team/app", "", ""},
			{"127.0.0.1:5000", "farm.internal/team/app", "127.0.0.1:5000", ""},
			{"localhost:5000", "farm.internal/team/app", "localhost:5000", ""},
		} {
			for _, n := range f.Nodes {
				for _, request := range []struct {
					method, path string
					success      int
				}{
					{http.MethodGet, "/manifests/1", http.StatusOK},
					{http.MethodPost, "/blobs/uploads/", http.StatusAccepted},
				} {
					path := c.repo + request.path + "?ns=" + c.ns
					header := append([]string{"Host", c.host}, testfarm.AcceptAll...)

					r := n.Request(t.Context(), request.method, path, header...)
					if got := r.Header.Get("WWW-Authenticate"); r.Status != 401 || got != c.challenge {
						t.Errorf("anonymous %s %s at %s = %d with challenge %q; want 401 with %q",
							request.method, path, c.host, r.Status, got, c.challenge)
					}

					header = append(header, "Authorization", testfarm.BasicAuth("alice:a"))
					if r := n.Request(t.Context(), request.method, path, header...); r.Status != request.success {
						t.Errorf("%s %s at %s as alice = %d %s; want %d",
							request.method, path, c.host, r.Status, r.Body, request.success)
					}
				}
			}
		}

		// The farm must not ask for the password of another registry on the same host.
		for ns, want := range map[string]string{
			"farm.internal:5443":    farmChallenge,
			upstreamOnFarmHost:      "",
			"farm.internal.example": "",
			"docker.io":             "",
		} {
			r := f.Nodes[1].Request(t.Context(), http.MethodGet, "?ns="+ns)
			if got := r.Header.Get("WWW-Authenticate"); got != want {
				t.Errorf("GET /v2/?ns=%s returned challenge %q; want %q", ns, got, want)
			}
		}
	})
}

// containerd 2 appends the ns parameter to an upload's Location, which already has it.
func TestLoginUploadAcceptsRepeatedNamespace(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startLoginFarm(t)
		alice := []string{"Authorization", testfarm.BasicAuth("alice:a")}

		for _, n := range f.Nodes {
			blob := "pushed through " + n.Name()
			digest := "&digest=" + testfarm.Sum256([]byte(blob)).String()
			started := n.Request(t.Context(), http.MethodPost, "farm.internal/team/app/blobs/uploads/?ns=farm.internal",
				alice...)

			for _, c := range []struct {
				query string
				want  int
			}{
				{digest + "&ns=docker.io", http.StatusBadRequest},
				{digest + "&digest=" + testfarm.Sum256(nil).String(), http.StatusBadRequest},
				{digest + digest + "&ns=farm.internal", http.StatusCreated},
			} {
				path := started.Header.Get("Location") + c.query
				r := n.Send(t.Context(), http.MethodPut, path, strings.NewReader(blob), alice...)
				if r.Status != c.want {
					t.Errorf("PUT %s = %d %s; want %d", path, r.Status, r.Body, c.want)
				}
			}
		}
	})
}

// Without credentials, Podman and Skopeo answer a Basic challenge with an empty user name and password.
func TestLoginWithEmptyCredentialsIsAnonymous(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startLoginFarm(t)

		for _, c := range []struct {
			creds, method, path string
			want                int
		}{
			{":", http.MethodGet, "public/app/manifests/1", http.StatusOK},
			{":", http.MethodGet, "team/app/manifests/1", http.StatusUnauthorized},
			{":", http.MethodPost, "public/app/blobs/uploads/", http.StatusUnauthorized},
			{":", http.MethodGet, "", http.StatusUnauthorized},
			{"alice:", http.MethodGet, "public/app/manifests/1", http.StatusUnauthorized},
			{":a", http.MethodGet, "public/app/manifests/1", http.StatusUnauthorized},
		} {
			header := []string{"Host", "farm.internal:5000", "Authorization", testfarm.BasicAuth(c.creds)}
			for _, n := range f.Nodes {
				r := n.Request(t.Context(), c.method, c.path, append(header, testfarm.AcceptAll...)...)
				if r.Status != c.want {
					t.Errorf("%s /v2/%s as %q = %d %s; want %d", c.method, c.path, c.creds, r.Status, r.Body, c.want)
				}
			}
		}
	})
}

// If the node is containerd's mirror for all registries, a pull of farm.internal:5000/ghcr.io/… uses the farm's
// password. The node must neither send it to the upstream nor direct containerd to the upstream's token service (P6).
func TestLoginPasswordNeverReachesUpstream(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startLoginFarm(t)
		const path = "ghcr.io/org/secret/manifests/1?ns=farm.internal:5000"

		// The upstream would accept bob's password, so a pull succeeds if the node forwards it.
		for _, header := range [][]string{nil, {"Authorization", testfarm.BasicAuth("bob:b")}} {
			r := f.Nodes[1].Request(t.Context(), http.MethodGet, path, append(header, testfarm.AcceptAll...)...)
			if challenge := r.Header.Get("WWW-Authenticate"); r.Status != http.StatusForbidden || challenge != "" {
				t.Errorf("GET %s with header %q = %d with challenge %q; want 403 without a challenge",
					path, header, r.Status, challenge)
			}
		}
	})
}

// Clients such as oras send their credentials only after a challenge. Without one, a copy of the whole registry would
// silently omit the restricted repositories.
func TestLoginRequiredToListAtFarmName(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startLoginFarm(t)

		for _, n := range f.Nodes {
			wantRepositories(t, n, "farm.internal:5000", "public/app", "team/app")
			wantRepositories(t, n, "localhost:5000", "farm.internal/public/app")
		}
	})
}

// The challenge must include the scope for listing, because regctl and regsync request only the scope that it contains.
func TestLoginListsRepositoriesWithTokenService(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startLoginFarm(t)
		realm, keyPEM := startTokenService(t, f)
		testfarm.SetPermissions(t, f,
			loginRules+fmt.Sprintf("token: {realm: %q, service: farm, issuer: test, keys: %q}", realm, keyPEM))

		for _, n := range f.Nodes {
			want := `Bearer realm="` + realm + `",service="farm",scope="registry:catalog:*"`
			r := n.Request(t.Context(), http.MethodGet, "_catalog", "Host", "farm.internal:5000")
			if got := r.Header.Get("WWW-Authenticate"); got != want {
				t.Errorf("GET /v2/_catalog = %d with challenge %q; want %q", r.Status, got, want)
			}

			wantRepositories(t, n, "farm.internal:5000", "public/app", "team/app")
			wantRepositories(t, n, "localhost:5000", "farm.internal/public/app")
		}
	})
}

// startTokenService starts a token service that allows alice to list all repositories if she requests that scope.
func startTokenService(t *testing.T, f *testfarm.Farm) (realm, keyPEM string) {
	t.Helper()
	public, private, err := ed25519.GenerateKey(nil)
	testfarm.NoError(t, err)
	der, err := x509.MarshalPKIXPublicKey(public)
	testfarm.NoError(t, err)
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.EdDSA, Key: private}, nil)
	testfarm.NoError(t, err)

	address := f.Serve(func(w http.ResponseWriter, r *http.Request) {
		claims := map[string]any{"iss": "test", "aud": "farm", "exp": time.Now().Add(time.Hour).Unix()}
		if user, _, _ := r.BasicAuth(); user == "alice" && r.FormValue("scope") == "registry:catalog:*" {
			claims["access"] = []map[string]any{{"type": "registry", "name": "catalog", "actions": []string{"*"}}}
		}

		token, err := jwt.Signed(signer).Claims(claims).Serialize()
		if err != nil {
			t.Errorf("sign token: %v", err)
		}
		_, _ = fmt.Fprintf(w, `{"token": %q}`, token)
	})

	// oras rejects a realm that is a private IP address.
	f.Network.SetName("auth.example", f.Outside.IP())
	realm = strings.Replace(address, f.Outside.IP().String(), "auth.example", 1)
	return realm, string(pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der}))
}

// wantRepositories lists the repositories at host with an oras client that has alice's credentials.
func wantRepositories(t *testing.T, n *testfarm.Node, host string, want ...string) {
	t.Helper()
	registry, err := remote.NewRegistry(host)
	testfarm.NoError(t, err)
	registry.PlainHTTP = true
	registry.Client = &orasauth.Client{
		Client:     n.Client(),
		Credential: orasauth.StaticCredential(host, orasauth.Credential{Username: "alice", Password: "a"}),
	}

	var got []string
	err = registry.Repositories(t.Context(), "", func(page []string) error {
		got = append(got, page...)
		return nil
	})
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("repositories at %s on %s = %v, %v; want %v", host, n.Name(), got, err, want)
	}
}
