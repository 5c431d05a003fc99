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

func basicOf(user string) string {
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(user+":password of "+user))
}

// withUsers returns the configuration of a farm where alice may do everything in team/*, bob may read there, both may
// do everything elsewhere, and nobody else may do anything below team.
func withUsers(t testing.TB) registrytest.HostedSetup {
	t.Helper()
	return registrytest.WithPermissions(t, `
rules:
- {match: farm.internal/team/*, who: alice, allow: [read, write, delete]}
- {match: farm.internal/team/*, who: bob, allow: read}
`)
}

const manifestType = "application/vnd.oci.image.manifest.v1+json"

// pushAs pushes an image of one config to a hosted repository and is its blob's and its manifest's digest.
func pushAs(t testing.TB, server *httptest.Server, authorization, path, tag string) (blob, manifest oci.Digest) {
	t.Helper()
	config := "{\"of\":\"" + path + "\"}"
	blob = oci.FromBytes(oci.SHA256, []byte(config))
	raw := fmt.Sprintf(
		`{"schemaVersion":2,"mediaType":%q,"config":{"mediaType":"a/b","digest":%q,"size":%d},"layers":[]}`,
		manifestType, blob, len(config))
	base := "/v2/" + registrytest.HostedPrefix + "/" + path
	header := []string{"Authorization", authorization}
	if a := registrytest.Send(t, server, "localhost", "POST", base+"/blobs/uploads/?digest="+blob.String(),
		strings.NewReader(config), header...); a.Status != http.StatusCreated {
		t.Fatalf("pushing a blob to %s: %d %s", path, a.Status, a.Body)
	}
	header = append(header, "Content-Type", manifestType)
	if a := registrytest.Send(t, server, "localhost", "PUT", base+"/manifests/"+tag, strings.NewReader(raw),
		header...); a.Status != http.StatusCreated {
		t.Fatalf("pushing a manifest to %s: %d %s", path, a.Status, a.Body)
	}
	return blob, oci.FromBytes(oci.SHA256, []byte(raw))
}

// everyRequest is one of each kind that a hosted repository has, with the action that it needs.
func everyRequest(path string, blob, manifest oci.Digest, upload string) map[string]auth.Action {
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
		"DELETE " + base + "/manifests/" +
			manifest.String(): auth.Delete,
		"DELETE " + base + "/blobs/" + blob.String(): auth.Delete,
	}
}

// What may not be done is refused before anything is looked at: alike for what there is and what there is not.
func TestEveryRequestOfAHostedRepositoryIsCheckedAndNoAnswerTellsWhatThereIs(t *testing.T) {
	server := registrytest.ServeHosted(t, withUsers(t), registrytest.NewHosted(t, nil))
	blob, manifest := pushAs(t, server, basicOf("alice"), "team/app", "1")
	started := registrytest.Send(t, server, "localhost", "POST",
		"/v2/"+registrytest.HostedPrefix+"/team/app/blobs/uploads/", nil,
		"Authorization", basicOf("alice"))
	upload := started.Header.Get("Docker-Upload-UUID")
	if upload == "" {
		t.Fatalf("no upload: %d %s", started.Status, started.Body)
	}
	for request, action := range everyRequest("team/app", blob, manifest, upload) {
		method, target, _ := strings.Cut(request, " ")
		for who, c := range map[string]struct {
			header []string
			status int
			code   string
			may    auth.Action
		}{
			"nobody": {nil, http.StatusUnauthorized, "UNAUTHORIZED", 0},
			"bob":    {[]string{"Authorization", basicOf("bob")}, http.StatusForbidden, "DENIED", auth.Read},
		} {
			if c.may&action != 0 {
				if got := registrytest.Send(t, server, "localhost", method, target, nil,
					c.header...); got.Status != http.StatusOK {
					t.Errorf("%s by %s: %d %s; want 200", request, who, got.Status, got.Body)
				}
				continue
			}
			got := registrytest.Send(t, server, "localhost", method, target, strings.NewReader(""), c.header...)
			other := registrytest.Send(t, server, "localhost", method,
				strings.ReplaceAll(target, "team/app", "team/none"),
				strings.NewReader(""), c.header...)
			if method == "HEAD" {
				if got.Status != c.status || got.Body != "" {
					t.Errorf("%s by %s: %d %q; want %d without a body", request, who, got.Status, got.Body, c.status)
				}
			} else {
				registrytest.WantError(t, request+" by "+who, got, c.status, c.code)
			}
			got.Header.Del("Date")
			other.Header.Del("Date")
			if got.Status != other.Status ||
				got.Body != other.Body || fmt.Sprint(got.Header) != fmt.Sprint(other.Header) {
				t.Errorf("%s by %s: %d %s %v; where there is nothing %d %s %v: want no difference", request, who,
					got.Status, got.Body, got.Header, other.Status, other.Body, other.Header)
			}
		}
	}
	if a := registrytest.Send(t, server, "localhost", "GET", "/v2/"+registrytest.HostedPrefix+"/team/app/tags/list",
		nil, "Authorization",
		basicOf("alice")); !strings.Contains(a.Body, `["1"]`) {
		t.Errorf("after all refusals: %d %s; want the tag untouched", a.Status, a.Body)
	}
}

func TestAMountNeedsTheRightToReadWhereItComesFrom(t *testing.T) {
	server := registrytest.ServeHosted(t, registrytest.WithPermissions(t,
		"rules: [{match: farm.internal/team/*, who: alice, allow: [read, write, delete]}]"),
		registrytest.NewHosted(t, nil))
	private, _ := pushAs(t, server, basicOf("alice"), "team/app", "1")
	public, _ := pushAs(t, server, basicOf("alice"), "open/app", "1")
	mount := func(user string, d oci.Digest, from string) int {
		return registrytest.Send(t, server, "localhost", "POST",
			"/v2/"+registrytest.HostedPrefix+"/bobs/copy/blobs/uploads/?mount="+d.String()+from, nil,
			"Authorization", basicOf(user)).Status
	}
	for _, from := range []string{
		"&from=" + registrytest.HostedPrefix + "/team/app", "&from=" + registrytest.HostedPrefix + "/team/none",
		"&from=docker.io/library/app",
		"",
	} {
		if status := mount("bob", private, from); status != http.StatusAccepted {
			t.Errorf("mount %q of what may not be read: %d; want 202, send it yourself", from, status)
		}
	}
	if a := registrytest.Send(t, server, "localhost", "HEAD",
		"/v2/"+registrytest.HostedPrefix+"/bobs/copy/blobs/"+private.String(), nil,
		"Authorization", basicOf("bob")); a.Status != http.StatusNotFound {
		t.Errorf("after mounts that were refused: %d; want 404", a.Status)
	}
	if status := mount("bob", public, "&from="+registrytest.HostedPrefix+"/open/app"); status != http.StatusCreated {
		t.Errorf("mount of what may be read: %d; want 201", status)
	}
	if status := mount("alice", private, ""); status != http.StatusCreated {
		t.Errorf("mount without from by who may read everything: %d; want 201", status)
	}
}

func TestTheCatalogListsWhatMayBeReadPageByPage(t *testing.T) {
	server := registrytest.ServeHosted(t, withUsers(t), registrytest.NewHosted(t, nil))
	var open, allOf []string
	for i := range 7 {
		for _, path := range []string{
			fmt.Sprintf("open%d/app", i), fmt.Sprintf("team/app%d", i), fmt.Sprintf("zoo%d", i),
		} {
			pushAs(t, server, basicOf("alice"), path, "1")
			name := registrytest.HostedPrefix + "/" + path
			if allOf = append(allOf, name); !strings.HasPrefix(path, "team/") {
				open = append(open, name)
			}
		}
	}
	slices.Sort(open)
	slices.Sort(allOf)
	list := func(n int, header ...string) (names []string, answers int) {
		for path := fmt.Sprintf("/v2/_catalog?n=%d", n); path != ""; answers++ {
			a := registrytest.Send(t, server, "localhost", "GET", path, nil, header...)
			if a.Status != http.StatusOK {
				t.Fatalf("GET %s: %d %s", path, a.Status, a.Body)
			}
			_, inside, _ := strings.Cut(strings.TrimSuffix(strings.TrimSpace(a.Body), "]}"), "[")
			for one := range strings.SplitSeq(inside, ",") {
				if one != "" {
					names = append(names, strings.Trim(one, `"`))
				}
			}
			link := a.Header.Get("Link")
			path, _, _ = strings.Cut(strings.TrimPrefix(link, "<"), ">")
			if strings.Contains(link, "team") && len(header) == 0 {
				t.Errorf("Link %s tells of a repository that may not be seen", link)
			}
		}
		return names, answers
	}
	for _, n := range []int{1, 3, 7, 14, 100} {
		names, answers := list(n)
		if want := max(1, (len(open)+n-1)/n); !slices.Equal(names, open) || answers != want {
			t.Errorf("n=%d by nobody: %d pages, %v; want %d of %v", n, answers, names, want, open)
		}
		if names, _ := list(n, "Authorization", basicOf("bob")); !slices.Equal(names, allOf) {
			t.Errorf("n=%d by a user: %v; want %v", n, names, allOf)
		}
	}
	registrytest.WantError(t, "_catalog by wrong credentials",
		registrytest.Send(t, server, "localhost", "GET", "/v2/_catalog", nil, "Authorization", basicOf("mallory")),
		http.StatusUnauthorized, "UNAUTHORIZED")
}

// By its own name the farm asks for a password, and takes no wrong one; clients log in there.
func TestAtItsOwnNameTheFarmAsksWhoItIs(t *testing.T) {
	server := registrytest.ServeHosted(t, withUsers(t), registrytest.NewHosted(t, nil))
	for _, host := range []string{"farm.internal", "FARM.internal:5000"} {
		for _, method := range []string{"GET", "HEAD"} {
			a := registrytest.Send(t, server, host, method, "/v2/", nil)
			if got := a.Header.Get("WWW-Authenticate"); a.Status != http.StatusUnauthorized ||
				got != `Basic realm="farm.internal"` {
				t.Errorf("%s /v2/ at %s: %d, challenge %q; want 401 and Basic", method, host, a.Status, got)
			}
		}
		if a := registrytest.Send(t, server, host, "GET", "/v2/", nil, "Authorization",
			basicOf("alice")); a.Status != http.StatusOK {
			t.Errorf("/v2/ at %s by a user: %d; want 200", host, a.Status)
		}
		registrytest.WantError(t, "/v2/ by who is no user",
			registrytest.Send(t, server, host, "GET", "/v2/", nil, "Authorization",
				basicOf("mallory")), http.StatusUnauthorized, "UNAUTHORIZED")
		registrytest.WantError(t, "/v2/ by another scheme",
			registrytest.Send(t, server, host, "GET", "/v2/", nil, "Authorization", "Digest x"),
			http.StatusUnauthorized, "UNAUTHORIZED")
		if a := registrytest.Send(t, server, host, "GET", "/v2/", nil, "Authorization",
			"Digest x"); a.Header.Get("WWW-Authenticate") == "" {
			t.Error("/v2/ by another scheme: no challenge")
		}
	}
	noUsers := registrytest.ServeHosted(t, registrytest.WithPermissions(t, ""), registrytest.NewHosted(t, nil))
	if a := registrytest.Send(t, noUsers, "farm.internal", "POST", "/v2/app/blobs/uploads/", nil, "Authorization",
		"Digest x"); a.Status != http.StatusUnauthorized {
		t.Errorf("push by another scheme to a farm without users: %d; want 401", a.Status)
	}
	open := registrytest.ServeHosted(t, registrytest.HostedConfig(), registrytest.NewHosted(t, nil))
	if a := registrytest.Send(t, open, "farm.internal", "GET", "/v2/", nil); a.Status != http.StatusOK {
		t.Errorf("/v2/ of a farm without users: %d; want 200", a.Status)
	}
}

func TestTheBaseChallengeIsForWhoBringsNothingToTheMirror(t *testing.T) {
	const challenge = `Bearer realm="https://auth.docker.io/token",service="registry.docker.io"`
	said := challenge
	cfg := withUsers(t)
	cfg.BaseChallenge = func(*http.Request) string { return said }
	server := registrytest.ServeHosted(t, cfg, registrytest.NewHosted(t, nil))
	for _, method := range []string{"GET", "HEAD"} {
		a := registrytest.Send(t, server, "localhost:5000", method, "/v2/", nil)
		if a.Status != http.StatusUnauthorized || a.Header.Get("WWW-Authenticate") != challenge {
			t.Errorf("%s /v2/: %d, %q; want 401 and the upstream's challenge",
				method, a.Status, a.Header.Get("WWW-Authenticate"))
		}
		if a := registrytest.Send(t, server, "localhost:5000", method, "/v2/", nil, "Authorization",
			"Bearer whatever"); a.Status != http.StatusOK {
			t.Errorf("%s /v2/ with a token: %d; want 200", method, a.Status)
		}
	}
	if a := registrytest.Send(t, server, "localhost:5000", "GET", "/livez", nil); a.Status != http.StatusOK {
		t.Errorf("GET /livez: %d; want 200 without a login", a.Status)
	}
	if a := registrytest.Send(t, server, "farm.internal", "GET", "/v2/",
		nil); !strings.HasPrefix(a.Header.Get("WWW-Authenticate"),
		"Basic") {
		t.Errorf("/v2/ by the farm's own name: %q; want its own challenge", a.Header.Get("WWW-Authenticate"))
	}
	for _, said = range []string{`Basic realm="x"`, "basic", `Bearer realm="a", Basic realm="x"`} {
		if a := registrytest.Send(t, server, "localhost:5000", "GET", "/v2/",
			nil); a.Header.Get("WWW-Authenticate") != "" {
			t.Errorf("an upstream's challenge %q is passed on", said)
		}
	}
	if said = ""; registrytest.Send(t, server, "localhost:5000", "GET", "/v2/", nil).Status != http.StatusOK {
		t.Error("without a challenge /v2/ is not 200")
	}
}

// dockerd answers a Basic challenge of a mirror with the user's password for Docker Hub, whatever the path was.
func TestNoHostButTheFarmsOwnNameAsksForAPassword(t *testing.T) {
	cfg := withUsers(t)
	cfg.Hosts = []string{"registry.example"}
	cfg.BaseChallenge = func(*http.Request) string { return `Basic realm="x"` }
	f := registrytest.NewHosted(t, nil)
	f.Fault = func(context.Context) error { return &auth.UnauthorizedError{Challenge: `Basic realm="hub"`} }
	server := registrytest.ServeHosted(t, cfg, f)
	digest := oci.FromBytes(oci.SHA256, nil).String()
	hosts := []string{
		"localhost", "localhost:5000", "127.0.0.1", "[::1]:5000", "registry.example", server.Listener.Addr().String(),
		"farm.internal.", "farm.internal", "farm.internal.example", "x.farm.internal",
	}
	asked := 0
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
						own := strings.TrimSuffix(host, ".") == registrytest.HostedPrefix
						if challenge := strings.ToLower(fmt.Sprint(a.Header["Www-Authenticate"])); strings.Contains(
							challenge, "basic") {
							if asked++; !own {
								t.Fatalf("%s %s at %s: %d with challenge %s", method, path, host, a.Status, challenge)
							}
						}
					}
				}
			}
		}
	}
	if asked == 0 {
		t.Error("nobody was asked for a password anywhere")
	}
}

func TestAuthorizationIsReadStrictly(t *testing.T) {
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
		registrytest.WantError(t, fmt.Sprintf("Authorization %.40q", header), ask(t, server, "GET", path, header...),
			http.StatusBadRequest, "UNAUTHORIZED")
	}
	registrytest.WantError(t, "another scheme", ask(t, server, "GET", path, "Authorization", "Negotiate abc"),
		http.StatusUnauthorized, "UNAUTHORIZED")
	if a := ask(t, server, "GET", path, "Authorization",
		"bearer "+strings.Repeat("a", 8<<10)); a.Status != http.StatusOK {
		t.Errorf("a long token: %d; want 200", a.Status)
	}
}

// callers is a Registry that records the requests that it has to allow, and refuses all of them if err is set.
type callers struct {
	*registrytest.Memory
	mu  sync.Mutex
	got []auth.Request
	err error
}

func (c *callers) Allow(_ context.Context, r auth.Request) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.got = append(c.got, r)
	return c.err
}

// TestNothingIsReadBeforePermissionIsGiven sends every kind of pull to a registry that refuses them all.
func TestNothingIsReadBeforePermissionIsGiven(t *testing.T) {
	registry := &callers{Memory: registrytest.NewMemory(), err: oci.ErrDenied}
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
			registry.got = nil
			got := ask(t, server, method, "/v2/library/app"+path, "Accept", "a/b")
			if got.Status != http.StatusForbidden || len(registry.got) != 1 {
				t.Fatalf("%s %s = %d after %d questions about permission; want 403 after one",
					method, path, got.Status, len(registry.got))
			}
			if r := registry.got[0]; r.Repository != img.Repo ||
				r.Action != auth.Read || !reflect.DeepEqual(r.Target, want) {
				t.Errorf("%s %s asks for permission to %v %+v of %v; want to read %+v of %v",
					method, path, r.Action, r.Target, r.Repository, want, img.Repo)
			}
		}
	}
}

func TestTheRegistryLearnsWhoAsks(t *testing.T) {
	registry := &callers{Memory: registrytest.NewMemory()}
	registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)
	ask(t, server, "GET", "/v2/library/app/manifests/1", "Authorization", "basic  dXNlcjpwYXNz")
	ask(t, server, "GET", "/v2/library/app/manifests/1")
	if len(registry.got) != 2 {
		t.Fatalf("asked %d times; want 2", len(registry.got))
	}
	for i, want := range []auth.Credential{"Basic dXNlcjpwYXNz", ""} {
		got := registry.got[i].Caller
		if string(got.Authorization) != string(want) || !got.Local || got.UsesFarmName || !got.Address.IsLoopback() {
			t.Errorf("request %d is by %+v; want credential %q over loopback", i, got, string(want))
		}
	}
}

// Who comes from elsewhere, or whose other end is not known, is not local.
func TestLocalIsWhoseBothEndsAreOnLoopback(t *testing.T) {
	registry := &callers{Memory: registrytest.NewMemory()}
	registry.AddImage("docker.io", "library/app", "1")
	handler := registrytest.NewHandler(t, registrytest.Config(), registry, nil)
	for _, c := range []struct {
		local  any
		remote string
		want   bool
	}{
		{tcp(t, "127.0.0.1:5000"), "127.0.0.1:40000", true},
		{tcp(t, "[::1]:5000"), "[::1]:40000", true},
		{tcp(t, "127.0.0.1:5000"), "10.0.0.5:40000", false}, // forwarded by the kernel
		{tcp(t, "10.0.0.1:5000"), "10.0.0.1:40000", false},
		{nil, "127.0.0.1:40000", false},
		{tcp(t, "127.0.0.1:5000"), "", false},
	} {
		r := httptest.NewRequestWithContext(context.WithValue(t.Context(), http.LocalAddrContextKey, c.local), "GET",
			"http://localhost/v2/library/app/manifests/1", nil)
		r.RemoteAddr = c.remote
		handler.ServeHTTP(httptest.NewRecorder(), r)
		if got := registry.got[len(registry.got)-1].Caller.Local; got != c.want {
			t.Errorf("from %s to %v: local %v; want %v", c.remote, c.local, got, c.want)
		}
	}
}

func TestWhatTheUpstreamAsksForIsPassedOn(t *testing.T) {
	const challenge = `Bearer realm="https://auth.docker.io/token",service="registry.docker.io",` +
		`scope="repository:library/app:pull"`
	registry := &callers{Memory: registrytest.NewMemory()}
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
		got := ask(t, server, "GET", "/v2/library/app/manifests/1")
		registrytest.WantError(t, c.err.Error(), got, c.status, c.code)
		if got.Header.Get("WWW-Authenticate") != c.challenge {
			t.Errorf("%v: challenge %q; want %q", c.err, got.Header.Get("WWW-Authenticate"), c.challenge)
		}
		if head := ask(t, server, "HEAD", "/v2/library/app/manifests/1"); head.Status != c.status ||
			head.Body != "" || head.Header.Get("WWW-Authenticate") != c.challenge {
			t.Errorf("HEAD, %v: %d %q %q; want %d, no body, the challenge",
				c.err, head.Status, head.Body, head.Header.Get("WWW-Authenticate"), c.status)
		}
	}
}

// Docker would fetch anonymous tokens and repeat the request, before it turns to the upstream with its login.
func TestDockerGetsNoChallengeThatItCannotMeet(t *testing.T) {
	const (
		challenge       = `Bearer realm="https://auth.docker.io/token"`
		classicStore    = "docker/29.8.1 go/go1.26 os/linux UpstreamClient(Docker-Client/29.5.2)"
		containerdStore = "docker/29.8.1 go/go1.26 os/linux containerd-client/2.2.0 storage-driver/overlayfs"
	)
	cfg := registrytest.Config()
	cfg.BaseChallenge = func(*http.Request) string { return challenge }
	registry := &callers{Memory: registrytest.NewMemory(), err: &auth.UnauthorizedError{Challenge: challenge}}
	server := serve(t, cfg, registry)
	for _, c := range []struct{ agent, path, want string }{
		{containerdStore, "/v2/team/app/manifests/1?ns=docker.io", ""},
		{containerdStore, "/v2/team/app/manifests/1?ns=registry-1.docker.io", ""},
		{containerdStore, "/v2/team/app/manifests/1", challenge},
		{containerdStore, "/v2/?ns=docker.io", challenge},
		{classicStore, "/v2/team/app/manifests/1?ns=docker.io", challenge},
		{"containerd/2.4.2", "/v2/team/app/manifests/1?ns=docker.io", challenge},
		{"other/1 containerd-client/2.2.0", "/v2/team/app/manifests/1?ns=docker.io", challenge},
	} {
		got := ask(t, server, "GET", c.path, "User-Agent", c.agent)
		if header := got.Header.Get("WWW-Authenticate"); got.Status != http.StatusUnauthorized || header != c.want {
			t.Errorf("GET %s as %s = %d, challenge %q; want 401, %q", c.path, c.agent, got.Status, header, c.want)
		}
	}

	head := ask(t, server, "HEAD", "/v2/team/app/manifests/1?ns=docker.io", "User-Agent", containerdStore)
	if header := head.Header.Get("WWW-Authenticate"); header != challenge {
		t.Errorf("HEAD has the challenge %q; want %q, or Docker blames the mirror for a typo", header, challenge)
	}

	hosted := registrytest.ServeHosted(t, withUsers(t), registrytest.NewHosted(t, nil))
	got := registrytest.Send(t, hosted, "farm.internal", "GET", "/v2/team/app/manifests/1?ns=farm.internal", nil,
		"User-Agent", containerdStore)
	if got.Header.Get("WWW-Authenticate") == "" {
		t.Errorf("GET of a hosted name = %d without a challenge; want one", got.Status)
	}
}

func TestTooManyLoginsAreToldToWait(t *testing.T) {
	registry := &callers{Memory: registrytest.NewMemory(), err: &auth.TooManyLoginsError{RetryAfter: 3e9}}
	server := serve(t, registrytest.Config(), registry)
	got := ask(t, server, "GET", "/v2/library/app/manifests/1")
	registrytest.WantError(t, "too many logins", got, http.StatusTooManyRequests, "TOOMANYREQUESTS")
	if got.Header.Get("Retry-After") != "3" {
		t.Errorf("Retry-After %q; want 3", got.Header.Get("Retry-After"))
	}
}

func FuzzAuthorization(f *testing.F) {
	registry := &callers{Memory: registrytest.NewMemory()}
	registry.AddImage("docker.io", "library/app", "1")
	handler := registrytest.NewHandler(f, registrytest.Config(), registry, nil)
	for _, text := range []string{"Basic dXNlcjpwYXNz", "bearer abc==", "Basic", "Digest x", "", "Bearer \x00"} {
		f.Add(text, "", false)
		f.Add(text, text, true)
	}
	f.Fuzz(func(t *testing.T, first, second string, both bool) {
		r := httptest.NewRequestWithContext(t.Context(), "GET", "http://localhost/v2/library/app/manifests/1", nil)
		if r.Header["Authorization"] = []string{first}; both {
			r.Header["Authorization"] = []string{first, second}
		}
		w := httptest.NewRecorder()
		before := len(registry.got)
		handler.ServeHTTP(w, r)
		if w.Code != http.StatusOK {
			if len(registry.got) != before || w.Code != http.StatusBadRequest && w.Code != http.StatusUnauthorized ||
				w.Header().Get("WWW-Authenticate") != "" {
				t.Errorf("Authorization %q: %d, %d calls, challenge %q",
					r.Header["Authorization"], w.Code, len(registry.got)-before, w.Header().Get("WWW-Authenticate"))
			}
			return
		}
		got := registry.got[len(registry.got)-1].Caller.Authorization
		again, err := auth.ParseCredential(string(got))
		if both || err != nil || again != got || len(first) < len(got) {
			t.Errorf("Authorization %q became %q, and that %q, %v", first, string(got), string(again), err)
		}
	})
}

// A page can make its visitor's browser send a GET to any address, which would fill the cache and use up the upstream's
// pull limit.
func TestWebPagesOfOtherSitesCannotPull(t *testing.T) {
	registry := &callers{Memory: registrytest.NewMemory()}
	registry.AddImage("docker.io", "library/app", "1")
	server := serve(t, registrytest.Config(), registry)
	for _, header := range [][]string{
		{"Sec-Fetch-Site", "cross-site"},
		{"Sec-Fetch-Site", "same-site"},
		{"Origin", "https://example.com"},
		{"User-Agent", "Mozilla/5.0 (X11)"},
	} {
		for _, path := range []string{"/v2/", "/v2/library/app/manifests/1", "/v2/_catalog"} {
			registrytest.WantError(t, path+" by a web page", ask(t, server, "GET", path, header...),
				http.StatusForbidden, "DENIED")
		}
	}
	if len(registry.got) != 0 {
		t.Errorf("the registry was asked %d times; want never", len(registry.got))
	}
	if a := ask(t, server, "GET", "/v2/library/app/manifests/1", "Sec-Fetch-Site", "none"); a.Status != http.StatusOK {
		t.Errorf("an address that the user has entered: %d; want 200", a.Status)
	}
}

// A lateBody calls arrive before each read.
type lateBody struct {
	io.Reader
	arrive func()
}

func (b lateBody) Read(p []byte) (int, error) {
	b.arrive()
	return b.Reader.Read(p)
}

// A client can take many minutes to send a manifest.
func TestAManifestIsRefusedWhenItsLoginEndsBeforeItsLastByte(t *testing.T) {
	cfg, removed := registrytest.HostedConfig(), false
	cfg.Access = access.NewPolicy(registrytest.HostedPrefix,
		func(context.Context, auth.Credential) (access.Grant, bool, error) {
			if removed {
				return access.Grant{Wrong: true}, true, nil
			}
			return access.Grant{User: "alice"}, true, nil
		}, registrytest.DiscardLogger())
	server := registrytest.ServeHosted(t, cfg, registrytest.NewHosted(t, nil))
	index := fmt.Sprintf(`{"schemaVersion":2,"mediaType":%q,"manifests":[]}`, oci.MediaTypeOCIIndex)
	put := func(arrive func()) int {
		url := "http://localhost/v2/" + registrytest.HostedPrefix + "/app/manifests/latest"
		r, w := httptest.NewRequest(http.MethodPut, url,
			lateBody{strings.NewReader(index), arrive}), httptest.NewRecorder()
		r.Header.Set("Authorization", basicOf("alice"))
		r.Header.Set("Content-Type", oci.MediaTypeOCIIndex)
		server.Config.Handler.ServeHTTP(w, r)
		return w.Code
	}
	if got := put(func() {}); got != http.StatusCreated {
		t.Errorf("PUT with a login that stays = %d; want 201", got)
	}
	if got := put(func() { removed = true }); got != http.StatusUnauthorized {
		t.Errorf("PUT by a user who is removed meanwhile = %d; want 401", got)
	}
}
