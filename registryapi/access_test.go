package registryapi_test

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/registrytest"
)

func basicAuth(user string) string {
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(user+":password of "+user))
}

// withUsers returns a configuration in which alice has full access to team/*, bob has read access, and all other
// clients have none. Any client can read open/* and zoo/*, and alice has full access to every repository.
func withUsers(t testing.TB) registrytest.HostedSetup {
	t.Helper()
	return registrytest.WithPermissions(t, `
rules:
- {match: "*", who: alice, allow: [read, write, delete]}
- {match: farm.internal/team/*, who: bob, allow: read}
- {match: farm.internal/open/*, who: anonymous, allow: read}
- {match: farm.internal/zoo/*, who: anonymous, allow: read}
`)
}

const manifestType = "application/vnd.oci.image.manifest.v1+json"

// pushAs pushes an image without layers to a hosted repository. It returns the digests of the config and the manifest.
func pushAs(t testing.TB, server *httptest.Server, authorization, path, tag string) (blob, manifest oci.Digest) {
	t.Helper()
	config := "{\"of\":\"" + path + "\"}"
	blob = oci.FromBytes(oci.SHA256, []byte(config))
	raw := fmt.Sprintf(
		`{"schemaVersion":2,"mediaType":%q,"config":{"mediaType":"a/b","digest":%q,"size":%d},"layers":[]}`,
		manifestType, blob, len(config))

	base := "/v2/" + registrytest.HostedPrefix + "/" + path
	header := []string{"Authorization", authorization}
	a := registrytest.Send(t, server, "localhost", "POST", base+"/blobs/uploads/?digest="+blob.String(),
		strings.NewReader(config), header...)
	if a.Status != http.StatusCreated {
		t.Fatalf("POST blob to %s = %d %s; want 201", path, a.Status, a.Body)
	}

	header = append(header, "Content-Type", manifestType)
	a = registrytest.Send(t, server, "localhost", "PUT", base+"/manifests/"+tag, strings.NewReader(raw), header...)
	if a.Status != http.StatusCreated {
		t.Fatalf("PUT manifest to %s = %d %s; want 201", path, a.Status, a.Body)
	}

	return blob, oci.FromBytes(oci.SHA256, []byte(raw))
}

// hostedRequests returns one request of each kind for a hosted repository, mapped to the permission that it requires.
func hostedRequests(path string, blob, manifest oci.Digest, upload string) map[string]auth.Action {
	base := "/v2/" + registrytest.HostedPrefix + "/" + path
	return map[string]auth.Action{
		"GET " + base + "/manifests/1":                                          auth.Read,
		"HEAD " + base + "/manifests/1":                                         auth.Read,
		"GET " + base + "/manifests/" + manifest.String():                       auth.Read,
		"HEAD " + base + "/manifests/" + manifest.String():                      auth.Read,
		"GET " + base + "/blobs/" + blob.String():                               auth.Read,
		"HEAD " + base + "/blobs/" + blob.String():                              auth.Read,
		"GET " + base + "/tags/list":                                            auth.Read,
		"GET " + base + "/referrers/" + manifest.String():                       auth.Read,
		"POST " + base + "/blobs/uploads/":                                      auth.Write,
		"POST " + base + "/blobs/uploads/?digest=" + blob.String():              auth.Write,
		"POST " + base + "/blobs/uploads/?mount=" + blob.String():               auth.Write,
		"GET " + base + "/blobs/uploads/" + upload:                              auth.Write,
		"PATCH " + base + "/blobs/uploads/" + upload:                            auth.Write,
		"PUT " + base + "/blobs/uploads/" + upload + "?digest=" + blob.String(): auth.Write,
		"DELETE " + base + "/blobs/uploads/" + upload:                           auth.Write,
		"PUT " + base + "/manifests/2":                                          auth.Write,
		"DELETE " + base + "/manifests/1":                                       auth.Delete,
		"DELETE " + base + "/manifests/" + manifest.String():                    auth.Delete,
		"DELETE " + base + "/blobs/" + blob.String():                            auth.Delete,
	}
}

// Every request to a hosted repository is authorized before any lookup, so a denial does not reveal whether the
// repository exists.
func TestAuthGuardsAllHostedRepositoryEndpoints(t *testing.T) {
	server := registrytest.ServeHosted(t, withUsers(t), registrytest.NewHosted(t, nil))
	blob, manifest := pushAs(t, server, basicAuth("alice"), "team/app", "1")

	started := registrytest.Send(t, server, "localhost", "POST",
		"/v2/"+registrytest.HostedPrefix+"/team/app/blobs/uploads/", nil,
		"Authorization", basicAuth("alice"))
	upload := started.Header.Get("Docker-Upload-UUID")
	if upload == "" {
		t.Fatalf("starting an upload returned %d %s; want a Docker-Upload-UUID header", started.Status, started.Body)
	}

	for request, action := range hostedRequests("team/app", blob, manifest, upload) {
		method, target, _ := strings.Cut(request, " ")
		for user, c := range map[string]struct {
			header  []string
			status  int
			code    string
			allowed auth.Action
		}{
			"anonymous": {nil, http.StatusUnauthorized, "UNAUTHORIZED", 0},
			"bob":       {[]string{"Authorization", basicAuth("bob")}, http.StatusForbidden, "DENIED", auth.Read},
		} {
			if c.allowed&action != 0 {
				got := registrytest.Send(t, server, "localhost", method, target, nil, c.header...)
				if got.Status != http.StatusOK {
					t.Errorf("%s as user %s = %d %s; want 200", request, user, got.Status, got.Body)
				}
				continue
			}

			got := registrytest.Send(t, server, "localhost", method, target, strings.NewReader(""), c.header...)
			other := registrytest.Send(t, server, "localhost", method,
				strings.ReplaceAll(target, "team/app", "team/none"),
				strings.NewReader(""), c.header...)
			if method == "HEAD" {
				if got.Status != c.status || got.Body != "" {
					t.Errorf("%s as %s = %d %q; want %d without a body", request, user, got.Status, got.Body, c.status)
				}
			} else {
				registrytest.WantError(t, request+" as "+user, got, c.status, c.code)
			}

			got.Header.Del("Date")
			other.Header.Del("Date")
			if got.Status != other.Status ||
				got.Body != other.Body || fmt.Sprint(got.Header) != fmt.Sprint(other.Header) {
				t.Errorf("%s as %s = %d %s %v; want the same response as for a nonexistent repository: %d %s %v",
					request, user, got.Status, got.Body, got.Header, other.Status, other.Body, other.Header)
			}
		}
	}

	a := registrytest.Send(t, server, "localhost", "GET", "/v2/"+registrytest.HostedPrefix+"/team/app/tags/list",
		nil, "Authorization", basicAuth("alice"))
	if !strings.Contains(a.Body, `["1"]`) {
		t.Errorf("tag list after the denied requests = %d %s; want only tag 1", a.Status, a.Body)
	}
}

func TestMountRequiresReadAccessToSource(t *testing.T) {
	server := registrytest.ServeHosted(t, registrytest.WithPermissions(t, `
rules:
- {match: "*", who: alice, allow: [read, write, delete]}
- {match: farm.internal/bobs/*, who: bob, allow: [read, write]}
- {match: farm.internal/open/*, who: bob, allow: read}
`), registrytest.NewHosted(t, nil))
	private, _ := pushAs(t, server, basicAuth("alice"), "team/app", "1")
	public, _ := pushAs(t, server, basicAuth("alice"), "open/app", "1")
	mount := func(user string, d oci.Digest, from string) int {
		return registrytest.Send(t, server, "localhost", "POST",
			"/v2/"+registrytest.HostedPrefix+"/bobs/copy/blobs/uploads/?mount="+d.String()+from, nil,
			"Authorization", basicAuth(user)).Status
	}

	for _, from := range []string{
		"&from=" + registrytest.HostedPrefix + "/team/app", "&from=" + registrytest.HostedPrefix + "/team/none",
		"&from=docker.io/library/app",
		"",
	} {
		if status := mount("bob", private, from); status != http.StatusAccepted {
			t.Errorf("blob mount with query %q and no read access = %d; want 202 (upload required)", from, status)
		}
	}

	a := registrytest.Send(t, server, "localhost", "HEAD",
		"/v2/"+registrytest.HostedPrefix+"/bobs/copy/blobs/"+private.String(), nil, "Authorization", basicAuth("bob"))
	if a.Status != http.StatusNotFound {
		t.Errorf("HEAD blob after the denied mounts = %d; want 404", a.Status)
	}

	if status := mount("bob", public, "&from="+registrytest.HostedPrefix+"/open/app"); status != http.StatusCreated {
		t.Errorf("mount from a readable repository = %d; want 201", status)
	}
	if status := mount("alice", private, ""); status != http.StatusCreated {
		t.Errorf("mount without a source repository by a user with full access = %d; want 201", status)
	}
}

func TestCatalogPaginatesReadableRepositories(t *testing.T) {
	server := registrytest.ServeHosted(t, withUsers(t), registrytest.NewHosted(t, nil))
	var public, all []string
	for i := range 7 {
		for _, path := range []string{
			fmt.Sprintf("open/app%d", i), fmt.Sprintf("team/app%d", i), fmt.Sprintf("zoo/app%d", i),
		} {
			pushAs(t, server, basicAuth("alice"), path, "1")
			name := registrytest.HostedPrefix + "/" + path
			if all = append(all, name); !strings.HasPrefix(path, "team/") {
				public = append(public, name)
			}
		}
	}
	slices.Sort(public)
	slices.Sort(all)

	list := func(n int, header ...string) (names []string, pages int) {
		for path := fmt.Sprintf("/v2/_catalog?n=%d", n); path != ""; pages++ {
			a := registrytest.Send(t, server, "localhost", "GET", path, nil, header...)
			if a.Status != http.StatusOK {
				t.Fatalf("GET %s = %d %s; want 200", path, a.Status, a.Body)
			}

			_, entries, _ := strings.Cut(strings.TrimSuffix(strings.TrimSpace(a.Body), "]}"), "[")
			for entry := range strings.SplitSeq(entries, ",") {
				if entry != "" {
					names = append(names, strings.Trim(entry, `"`))
				}
			}

			link := a.Header.Get("Link")
			path, _, _ = strings.Cut(strings.TrimPrefix(link, "<"), ">")
			if strings.Contains(link, "team") && len(header) == 0 {
				t.Errorf("Link header %s reveals a private repository to an anonymous client", link)
			}
		}
		return names, pages
	}

	for _, n := range []int{1, 3, 7, 14, 100} {
		names, pages := list(n)
		if want := max(1, (len(public)+n-1)/n); !slices.Equal(names, public) || pages != want {
			t.Errorf("anonymous listing with page size %d returned %d pages with %v; want %d pages with %v",
				n, pages, names, want, public)
		}
		if names, _ := list(n, "Authorization", basicAuth("bob")); !slices.Equal(names, all) {
			t.Errorf("repositories listed for bob with page size %d = %v; want %v", n, names, all)
		}
	}

	registrytest.WantError(t, "GET /v2/_catalog with invalid credentials",
		registrytest.Send(t, server, "localhost", "GET", "/v2/_catalog", nil, "Authorization", basicAuth("mallory")),
		http.StatusUnauthorized, "UNAUTHORIZED")
}

// Clients log in at the farm's hostname, so /v2/ on that host sends a Basic challenge and rejects invalid credentials.
func TestAuthRequiredAtFarmHostname(t *testing.T) {
	server := registrytest.ServeHosted(t, withUsers(t), registrytest.NewHosted(t, nil))
	for _, host := range []string{"farm.internal", "FARM.internal:5000"} {
		for _, method := range []string{"GET", "HEAD"} {
			a := registrytest.Send(t, server, host, method, "/v2/", nil)
			if got := a.Header.Get("WWW-Authenticate"); a.Status != http.StatusUnauthorized ||
				got != `Basic realm="farm.internal"` {
				t.Errorf("%s /v2/ at %s = %d with challenge %q; want 401 with a Basic challenge",
					method, host, a.Status, got)
			}
		}

		a := registrytest.Send(t, server, host, "GET", "/v2/", nil, "Authorization", basicAuth("alice"))
		if a.Status != http.StatusOK {
			t.Errorf("GET /v2/ at %s with valid credentials = %d; want 200", host, a.Status)
		}
		registrytest.WantError(t, "GET /v2/ as an unknown user",
			registrytest.Send(t, server, host, "GET", "/v2/", nil, "Authorization",
				basicAuth("mallory")), http.StatusUnauthorized, "UNAUTHORIZED")

		registrytest.WantError(t, "GET /v2/ with Digest authentication",
			registrytest.Send(t, server, host, "GET", "/v2/", nil, "Authorization", "Digest x"),
			http.StatusUnauthorized, "UNAUTHORIZED")
		a = registrytest.Send(t, server, host, "GET", "/v2/", nil, "Authorization", "Digest x")
		if a.Header.Get("WWW-Authenticate") == "" {
			t.Error("GET /v2/ with Digest authentication returned no WWW-Authenticate header; want a challenge")
		}
	}

	noRules := registrytest.ServeHosted(t, registrytest.WithPermissions(t, ""), registrytest.NewHosted(t, nil))
	a := registrytest.Send(t, noRules, "farm.internal", "POST", "/v2/app/blobs/uploads/", nil,
		"Authorization", "Digest x")
	if a.Status != http.StatusUnauthorized {
		t.Errorf("push with Digest authentication and no access rules = %d; want 401", a.Status)
	}

	open := registrytest.ServeHosted(t, registrytest.HostedConfig(), registrytest.NewHosted(t, nil))
	if a := registrytest.Send(t, open, "farm.internal", "GET", "/v2/", nil); a.Status != http.StatusOK {
		t.Errorf("GET /v2/ with no users configured = %d; want 200", a.Status)
	}
}

// A challenge for /v2/ would make engines send the user's Docker Hub password over an unverified connection (P6).
func TestChallengeOmittedOnBaseEndpointOfMirror(t *testing.T) {
	server := registrytest.ServeHosted(t, withUsers(t), registrytest.NewHosted(t, nil))

	for _, method := range []string{"GET", "HEAD"} {
		a := registrytest.Send(t, server, "localhost:5000", method, "/v2/", nil)
		if challenge := a.Header.Get("WWW-Authenticate"); a.Status != http.StatusOK || challenge != "" {
			t.Errorf("%s /v2/ = %d with challenge %q; want 200 without a challenge", method, a.Status, challenge)
		}
	}

	a := registrytest.Send(t, server, "farm.internal", "GET", "/v2/", nil)
	if !strings.HasPrefix(a.Header.Get("WWW-Authenticate"), "Basic") {
		t.Errorf("GET /v2/ at farm.internal returned challenge %q; want Basic", a.Header.Get("WWW-Authenticate"))
	}
}

// The mirror forwards an upstream's challenge only if it does not offer Basic authentication.
func TestChallengeFromUpstreamMustNotOfferBasic(t *testing.T) {
	for _, challenge := range []string{`Basic realm="x"`, "basic", `Bearer realm="a", Basic realm="x"`} {
		registry := &authRecorder{Memory: registrytest.NewMemory(), err: &auth.UnauthorizedError{Challenge: challenge}}

		got := send(t, serve(t, registrytest.Config(), registry), "GET", "/v2/team/app/manifests/1")
		if header := got.Header.Get("WWW-Authenticate"); got.Status != http.StatusUnauthorized || header != "" {
			t.Errorf("upstream challenge %q: got %d with challenge %q; want 401 without a challenge",
				challenge, got.Status, header)
		}
	}
}

// The node must request Basic authentication from dockerd only at the farm's hostname. At any other address, dockerd
// treats the node as a mirror and would send it the user's Docker Hub password.
func TestChallengeUsesBasicOnlyAtFarmHostname(t *testing.T) {
	cfg := withUsers(t)
	cfg.Hosts = []string{"registry.example"}
	f := registrytest.NewHosted(t, nil)
	f.Fault = func(context.Context) error { return &auth.UnauthorizedError{Challenge: `Basic realm="hub"`} }
	server := registrytest.ServeHosted(t, cfg, f)
	digest := oci.FromBytes(oci.SHA256, nil).String()
	hosts := []string{
		"localhost", "localhost:5000", "127.0.0.1", "[::1]:5000", "registry.example", server.Listener.Addr().String(),
		"farm.internal.", "farm.internal", "farm.internal.example", "x.farm.internal",
	}

	basicChallenges := 0
	for _, host := range hosts {
		for _, method := range []string{"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"} {
			for _, repo := range []string{
				"library/app", "app", "docker.io/library/app", "quay.io/a/b", registrytest.HostedPrefix + "/team/app",
				registrytest.HostedPrefix + "/app",
			} {
				for _, rest := range []string{
					"/manifests/1", "/manifests/" + digest, "/blobs/" + digest, "/tags/list", "/referrers/" + digest,
					"/blobs/uploads/", "/blobs/uploads/x", "",
				} {
					for _, authorization := range []string{"", "Digest x", "Basic", "Bearer x"} {
						path := "/v2/" + repo + rest
						if rest == "" {
							path = map[string]string{
								"library/app": "/v2/",
								"app":         "/v2",
								"quay.io/a/b": "/v2/_catalog",
							}[repo]
							if path == "" {
								continue
							}
						}

						header := []string{}
						if authorization != "" {
							header = append(header, "Authorization", authorization)
						}
						a := registrytest.Send(t, server, host, method, path, nil, header...)
						isFarmHost := strings.TrimSuffix(host, ".") == registrytest.HostedPrefix
						challenge := strings.ToLower(fmt.Sprint(a.Header["Www-Authenticate"]))
						if strings.Contains(challenge, "basic") {
							if basicChallenges++; !isFarmHost {
								t.Fatalf("%s %s at %s = %d with challenge %s; want no Basic challenge",
									method, path, host, a.Status, challenge)
							}
						}
					}
				}
			}
		}
	}

	if basicChallenges == 0 {
		t.Error("no response contained a Basic challenge; want at least one from farm.internal")
	}
}

func TestAuthRejectsMalformedHeader(t *testing.T) {
	registry := registrytest.NewMemory()
	img := registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)
	path := "/v2/library/app/manifests/" + img.Index.Digest.String()

	for _, header := range [][]string{
		{"Authorization", "Basic"},
		{"Authorization", "Basic !"},
		{"Authorization", "Bearer a b"},
		{"Authorization", "Bearer " + strings.Repeat("a", auth.MaxCredential)},
		{"Authorization", "Bearer a", "Authorization", "Bearer a"},
		{"Authorization", ""},
	} {
		registrytest.WantError(t, fmt.Sprintf("Authorization %.40q", header), send(t, server, "GET", path, header...),
			http.StatusBadRequest, "UNAUTHORIZED")
	}

	registrytest.WantError(t, "GET with Negotiate authentication",
		send(t, server, "GET", path, "Authorization", "Negotiate abc"), http.StatusUnauthorized, "UNAUTHORIZED")

	a := send(t, server, "GET", path, "Authorization", "bearer "+strings.Repeat("a", 8<<10))
	if a.Status != http.StatusOK {
		t.Errorf("GET with an 8 KiB token = %d; want 200", a.Status)
	}
}

// authRecorder is a Registry that records calls to Allow. If err is set, it denies every request with that error.
type authRecorder struct {
	*registrytest.Memory
	mu       sync.Mutex
	requests []auth.Request
	err      error
}

func (c *authRecorder) Allow(_ context.Context, r auth.Request) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.requests = append(c.requests, r)
	return c.err
}

// The handler must authorize each GET or HEAD request before it reads from the registry.
func TestAuthIsCheckedBeforeReadingRegistry(t *testing.T) {
	registry := &authRecorder{Memory: registrytest.NewMemory(), err: oci.ErrDenied}
	img := registry.AddImage("docker.io", "library/app", "1")
	registry.Fault = func(context.Context) error {
		t.Error("the registry was read although permission was denied")
		return oci.ErrDenied
	}
	server := serve(t, registrytest.Config(), registry)
	tag := oci.Reference{Tag: "1"}
	manifest := oci.Reference{Digest: img.Index.Digest}
	blob := img.Layers[0].Digest

	for path, want := range map[string]auth.Target{
		"/manifests/1":                    {Manifest: tag, Accept: []string{"a/b"}},
		"/manifests/" + manifest.String(): {Manifest: manifest},
		"/blobs/" + blob.String():         {Blob: blob},
		"/tags/list":                      {},
		"/referrers/" + blob.String():     {},
	} {
		for _, method := range []string{"GET", "HEAD"} {
			registry.requests = nil
			got := send(t, server, method, "/v2/library/app"+path, "Accept", "a/b")
			if got.Status != http.StatusForbidden || len(registry.requests) != 1 {
				t.Fatalf("%s %s = %d after %d permission checks; want 403 after 1 check",
					method, path, got.Status, len(registry.requests))
			}
			r := registry.requests[0]
			if r.Repository != img.Repo || r.Action != auth.Read || !reflect.DeepEqual(r.Target, want) {
				t.Errorf("%s %s requested %v access to %+v in %v; want read access to %+v in %v",
					method, path, r.Action, r.Target, r.Repository, want, img.Repo)
			}
		}
	}
}

func TestAuthPassesClientIdentityToRegistry(t *testing.T) {
	registry := &authRecorder{Memory: registrytest.NewMemory()}
	registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)

	send(t, server, "GET", "/v2/library/app/manifests/1", "Authorization", "basic  dXNlcjpwYXNz")
	send(t, server, "GET", "/v2/library/app/manifests/1")
	if len(registry.requests) != 2 {
		t.Fatalf("Allow was called %d times; want 2", len(registry.requests))
	}
	for i, want := range []auth.Credential{"Basic dXNlcjpwYXNz", ""} {
		got := registry.requests[i].Caller
		if string(got.Authorization) != string(want) || !got.Local || got.UsesFarmName || !got.Address.IsLoopback() {
			t.Errorf("request %d: Caller = %+v; want a loopback caller with credential %q", i, got, string(want))
		}
	}
}

// A caller is local only if both ends of its connection are known to be loopback addresses.
func TestAuthDetectsLocalCallers(t *testing.T) {
	registry := &authRecorder{Memory: registrytest.NewMemory()}
	registry.AddImage("docker.io", "library/app", "1")
	handler := registrytest.NewHandler(t, registrytest.Config(), registry, nil)

	for _, c := range []struct {
		local  any
		remote string
		want   bool
	}{
		{tcpAddr(t, "127.0.0.1:5000"), "127.0.0.1:40000", true},
		{tcpAddr(t, "[::1]:5000"), "[::1]:40000", true},
		{tcpAddr(t, "127.0.0.1:5000"), "10.0.0.5:40000", false}, // forwarded by the kernel
		{tcpAddr(t, "10.0.0.1:5000"), "10.0.0.1:40000", false},
		{nil, "127.0.0.1:40000", false},
		{tcpAddr(t, "127.0.0.1:5000"), "", false},
	} {
		r := httptest.NewRequestWithContext(context.WithValue(t.Context(), http.LocalAddrContextKey, c.local), "GET",
			"http://localhost/v2/library/app/manifests/1", nil)
		r.RemoteAddr = c.remote

		registry.requests = nil
		handler.ServeHTTP(httptest.NewRecorder(), r)
		if n := len(registry.requests); n != 1 {
			t.Fatalf("request from %s to %v: Allow was called %d times; want 1", c.remote, c.local, n)
		}
		if got := registry.requests[0].Caller.Local; got != c.want {
			t.Errorf("request from %s to %v: Caller.Local = %v; want %v", c.remote, c.local, got, c.want)
		}
	}
}

func TestAuthErrorsMapToStatusAndChallenge(t *testing.T) {
	const challenge = `Bearer realm="https://auth.docker.io/token",service="registry.docker.io",` +
		`scope="repository:library/app:pull"`
	registry := &authRecorder{Memory: registrytest.NewMemory()}
	server := serve(t, registrytest.Config(), registry)

	for _, c := range []struct {
		err       error
		status    int
		code      string
		challenge string
	}{
		{&auth.UnauthorizedError{Challenge: challenge}, http.StatusUnauthorized, "UNAUTHORIZED", challenge},
		{
			fmt.Errorf("asking: %w", &auth.UnauthorizedError{Challenge: `Basic realm="x"`}), http.StatusUnauthorized,
			"UNAUTHORIZED", "",
		},
		{&auth.UnauthorizedError{}, http.StatusUnauthorized, "UNAUTHORIZED", ""},
		{errors.Join(oci.ErrDenied), http.StatusForbidden, "DENIED", ""},
		{&auth.DeniedError{Message: "no"}, http.StatusForbidden, "DENIED", ""},
	} {
		registry.err = c.err
		got := send(t, server, "GET", "/v2/library/app/manifests/1")
		registrytest.WantError(t, c.err.Error(), got, c.status, c.code)
		if got.Header.Get("WWW-Authenticate") != c.challenge {
			t.Errorf("GET denied with error %q returned WWW-Authenticate %q; want %q",
				c.err, got.Header.Get("WWW-Authenticate"), c.challenge)
		}

		head := send(t, server, "HEAD", "/v2/library/app/manifests/1")
		if head.Status != c.status || head.Body != "" || head.Header.Get("WWW-Authenticate") != c.challenge {
			t.Errorf("HEAD denied with error %q = %d, body %q, challenge %q; want %d, no body, challenge %q",
				c.err, head.Status, head.Body, head.Header.Get("WWW-Authenticate"), c.status, c.challenge)
		}
	}
}

// The mirror omits the WWW-Authenticate challenge if the client is Docker with the containerd image store. Given a
// challenge, Docker would retry with anonymous tokens, which delays its fallback to an authenticated upstream pull.
func TestChallengeOmittedForDockerWithContainerdStore(t *testing.T) {
	const (
		challenge       = `Bearer realm="https://auth.docker.io/token"`
		classicStore    = "docker/29.8.1 go/go1.26 os/linux UpstreamClient(Docker-Client/29.5.2)"
		containerdStore = "docker/29.8.1 go/go1.26 os/linux containerd-client/2.2.0 storage-driver/overlayfs"
	)
	cfg := registrytest.Config()
	registry := &authRecorder{Memory: registrytest.NewMemory(), err: &auth.UnauthorizedError{Challenge: challenge}}
	server := serve(t, cfg, registry)

	for _, c := range []struct{ agent, path, want string }{
		{containerdStore, "/v2/team/app/manifests/1?ns=docker.io", ""},
		{containerdStore, "/v2/team/app/manifests/1?ns=registry-1.docker.io", ""},
		{containerdStore, "/v2/team/app/manifests/1", challenge},
		{classicStore, "/v2/team/app/manifests/1?ns=docker.io", challenge},
		{"containerd/2.4.2", "/v2/team/app/manifests/1?ns=docker.io", challenge},
		{"other/1 containerd-client/2.2.0", "/v2/team/app/manifests/1?ns=docker.io", challenge},
	} {
		got := send(t, server, "GET", c.path, "User-Agent", c.agent)
		if header := got.Header.Get("WWW-Authenticate"); got.Status != http.StatusUnauthorized || header != c.want {
			t.Errorf("GET %s with User-Agent %s = %d with challenge %q; want 401 with challenge %q",
				c.path, c.agent, got.Status, header, c.want)
		}
	}

	// HEAD responses keep the challenge. Otherwise, Docker would report a mistyped image name as a mirror failure.
	head := send(t, server, "HEAD", "/v2/team/app/manifests/1?ns=docker.io", "User-Agent", containerdStore)
	if header := head.Header.Get("WWW-Authenticate"); header != challenge {
		t.Errorf("HEAD returned challenge %q; want %q", header, challenge)
	}

	hosted := registrytest.ServeHosted(t, withUsers(t), registrytest.NewHosted(t, nil))
	got := registrytest.Send(t, hosted, "farm.internal", "GET", "/v2/team/app/manifests/1?ns=farm.internal", nil,
		"User-Agent", containerdStore)
	if got.Header.Get("WWW-Authenticate") == "" {
		t.Errorf("GET hosted manifest = %d without a WWW-Authenticate header; want a challenge", got.Status)
	}
}

func TestAuthRateLimitSetsRetryAfter(t *testing.T) {
	registry := &authRecorder{Memory: registrytest.NewMemory(), err: &auth.TooManyLoginsError{RetryAfter: 3e9}}
	server := serve(t, registrytest.Config(), registry)

	got := send(t, server, "GET", "/v2/library/app/manifests/1")
	registrytest.WantError(t, "GET after too many login attempts", got, http.StatusTooManyRequests, "TOOMANYREQUESTS")
	if got.Header.Get("Retry-After") != "3" {
		t.Errorf("Retry-After = %q; want 3", got.Header.Get("Retry-After"))
	}
}

func FuzzAuthorization(f *testing.F) {
	registry := &authRecorder{Memory: registrytest.NewMemory()}
	registry.AddImage("docker.io", "library/app", "1")
	handler := registrytest.NewHandler(f, registrytest.Config(), registry, nil)
	for _, text := range []string{
		"Basic dXNlcjpwYXNz", "bearer abc==", "Basic", "Digest x", "", "Bearer \x00", "basic Og==",
	} {
		f.Add(text, "", false)
		f.Add(text, text, true)
	}

	f.Fuzz(func(t *testing.T, first, second string, both bool) {
		r := httptest.NewRequestWithContext(t.Context(), "GET", "http://localhost/v2/library/app/manifests/1", nil)
		if r.Header["Authorization"] = []string{first}; both {
			r.Header["Authorization"] = []string{first, second}
		}

		w := httptest.NewRecorder()
		before := len(registry.requests)
		handler.ServeHTTP(w, r)
		if w.Code != http.StatusOK {
			calls := len(registry.requests) - before
			challenge := w.Header().Get("WWW-Authenticate")
			if calls != 0 || w.Code != http.StatusBadRequest && w.Code != http.StatusUnauthorized || challenge != "" {
				t.Errorf("GET with Authorization %q = %d after %d Allow calls, with challenge %q; "+
					"want 400 or 401 with no Allow calls and no challenge",
					r.Header["Authorization"], w.Code, calls, challenge)
			}
			return
		}

		got := registry.requests[len(registry.requests)-1].Caller.Authorization
		if sent, _ := auth.ParseCredential(first); sent == "Basic Og==" && got == "" && !both {
			return // an empty user name and password count as no credentials
		}

		again, err := auth.ParseCredential(string(got))
		if both || err != nil || again != got || len(first) < len(got) {
			t.Errorf("Authorization %q was accepted as %q and reparsed as %q, %v; want one header that round-trips",
				first, string(got), string(again), err)
		}
	})
}

// The node rejects requests that a browser sends on behalf of a web page. Otherwise, any page could fill the cache and
// exhaust the upstream's pull limit.
func TestAuthDeniesCrossSiteRequests(t *testing.T) {
	registry := &authRecorder{Memory: registrytest.NewMemory()}
	registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)

	for _, header := range [][]string{
		{"Sec-Fetch-Site", "cross-site"},
		{"Sec-Fetch-Site", "same-site"},
		{"Origin", "https://example.com"},
		{"User-Agent", "Mozilla/5.0 (X11)"},
	} {
		for _, path := range []string{"/v2/", "/v2/library/app/manifests/1", "/v2/_catalog"} {
			registrytest.WantError(t, path+" requested by a web page", send(t, server, "GET", path, header...),
				http.StatusForbidden, "DENIED")
		}
	}
	if len(registry.requests) != 0 {
		t.Errorf("cross-site requests reached the registry's permission check %d times; want 0", len(registry.requests))
	}

	if a := send(t, server, "GET", "/v2/library/app/manifests/1", "Sec-Fetch-Site", "none"); a.Status != http.StatusOK {
		t.Errorf("GET with Sec-Fetch-Site: none = %d; want 200", a.Status)
	}
}

// A hookReader calls beforeRead before each read.
type hookReader struct {
	io.Reader
	beforeRead func()
}

func (b hookReader) Read(p []byte) (int, error) {
	b.beforeRead()
	return b.Reader.Read(p)
}

// A client can take many minutes to upload a manifest, so the node checks its credentials again after reading the body.
func TestAuthRecheckedAfterManifestUpload(t *testing.T) {
	cfg := registrytest.HostedConfig()
	removed := false
	cfg.Access = access.NewPolicy(registrytest.HostedPrefix,
		func(context.Context, auth.Credential) (access.Grant, bool, error) {
			if removed {
				return access.Grant{Wrong: true}, true, nil
			}
			rule := access.Rule{Match: auth.Pattern{All: true}, Who: []string{"alice"}, Allow: auth.Read | auth.Write}
			return access.Grant{User: "alice", Rules: access.Rules{rule}}, true, nil
		}, registrytest.DiscardLogger())
	server := registrytest.ServeHosted(t, cfg, registrytest.NewHosted(t, nil))

	index := fmt.Sprintf(`{"schemaVersion":2,"mediaType":%q,"manifests":[]}`, oci.MediaTypeOCIIndex)
	put := func(beforeRead func()) int {
		url := "http://localhost/v2/" + registrytest.HostedPrefix + "/app/manifests/latest"
		r := httptest.NewRequest(http.MethodPut, url, hookReader{strings.NewReader(index), beforeRead})
		w := httptest.NewRecorder()
		r.Header.Set("Authorization", basicAuth("alice"))
		r.Header.Set("Content-Type", oci.MediaTypeOCIIndex)
		server.Config.Handler.ServeHTTP(w, r)
		return w.Code
	}

	if got := put(func() {}); got != http.StatusCreated {
		t.Errorf("PUT with valid credentials = %d; want 201", got)
	}
	if got := put(func() { removed = true }); got != http.StatusUnauthorized {
		t.Errorf("PUT by a user who was removed during the upload = %d; want 401", got)
	}
}
