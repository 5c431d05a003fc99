package upstream_test

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
)

// script writes an executable shell script to dir and returns its path.
func script(t *testing.T, dir, name, text string) string {
	t.Helper()
	path := filepath.Join(dir, name)
	if err := os.WriteFile(path, []byte("#!/bin/sh\n"+text+"\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	return path
}

func write(t *testing.T, name, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// ann holds valid credentials for the test user.
var ann = upstream.Credentials{Username: "ann", Password: password}

func TestCredentialSourcesReadSupportedFormats(t *testing.T) {
	auth := base64.StdEncoding.EncodeToString([]byte("ann:" + password))
	bin := t.TempDir()
	t.Setenv("PATH", bin+":"+os.Getenv("PATH"))
	script(t, bin, "docker-credential-good", `read -r host; [ "$1" = get ] && [ "$host" = registry.test ] || exit 1
		echo '{"ServerURL":"registry.test","Username":"ann","Secret":"`+password+`"}'`)
	script(t, bin, "docker-credential-identity", `echo '{"Username":"<token>","Secret":"refresh"}'`)
	script(t, bin, "docker-credential-empty", `echo 'credentials not found in native keychain'; exit 1`)

	config := func(text string) upstream.CredentialSource {
		return upstream.DockerConfig(write(t, "config.json", text), "registry.test")
	}
	hubConfig := func(key string) upstream.CredentialSource {
		return upstream.DockerConfig(write(t, "config.json", `{"auths":{"`+key+`":{"auth":"`+auth+`"}}}`),
			"https://index.docker.io/v1/")
	}

	for name, row := range map[string]struct {
		source upstream.CredentialSource
		want   upstream.Credentials
	}{
		"password file":       {upstream.PasswordFile("ann", write(t, "p", password+"\n")), ann},
		"Docker config entry": {config(`{"auths":{"registry.test":{"auth":"` + auth + `"}}}`), ann},
		"entry keyed by URL":  {config(`{"auths":{"https://registry.test/v2/":{"auth":"` + auth + `"}}}`), ann},
		"entry with plaintext password": {
			config(`{"auths":{"registry.test":{"username":"ann","password":"` + password + `"}}}`), ann,
		},
		"multiple Docker config entries": {
			config(`{"auths":{"registry.test/team":{"auth":"eDp5"},"a.test":{"auth":"eDp5"},"registry.test":{"auth":"` +
				auth + `"}},"HttpHeaders":{}}`), ann,
		},
		"identity token": {
			config(`{"auths":{"registry.test":{"auth":"YW5uOg==","identitytoken":"refresh"}}}`),
			upstream.Credentials{Username: "ann", IdentityToken: "refresh"},
		},
		"registry token": {
			config(`{"auths":{"registry.test":{"registrytoken":"abc"}}}`), upstream.Credentials{Token: "abc"},
		},
		"per-host helper": {config(`{"credHelpers":{"registry.test":"good"},"credsStore":"empty"}`), ann},
		"default helper":  {config(`{"auths":{"registry.test":{}},"credsStore":"good"}`), ann},
		"fallback from empty helper to config entry": {
			config(`{"auths":{"registry.test":{"auth":"` + auth + `"}},"credsStore":"empty"}`), ann,
		},
		"Docker Hub entry from Docker": {hubConfig("https://index.docker.io/v1/"), ann},
		"Docker Hub entry from Podman": {hubConfig("docker.io"), ann},
		"credential helper":            {upstream.Helper("good", "registry.test"), ann},
		"helper returns identity token": {
			upstream.Helper("identity", "registry.test"), upstream.Credentials{IdentityToken: "refresh"},
		},
		"program prints JSON": {upstream.Exec("", "echo", `{"username":"ann","password":"`+password+`"}`), ann},
		"program prints token with expiry": {
			upstream.Exec("", "echo", `{"token":"abc","expiry":"2033-01-02T03:04:05Z"}`),
			upstream.Credentials{Token: "abc", Expires: time.Date(2033, 1, 2, 3, 4, 5, 0, time.UTC)},
		},
		"program prints token":    {upstream.Exec("", "echo", "abc"), upstream.Credentials{Token: "abc"}},
		"program prints password": {upstream.Exec("ann", "echo", password), ann},
		"program prints passphrase": {
			upstream.Exec("ann", "echo", "{Grüße aus Köln}"),
			upstream.Credentials{Username: "ann", Password: "{Grüße aus Köln}"},
		},
		"program prints byte order mark": {upstream.Exec("ann", "echo", "\ufeff"+password), ann},
		"password file with byte order mark": {
			upstream.PasswordFile("ann", write(t, "p", "\ufeff"+password+"\r\n")), ann,
		},
		"password file in UTF-16": {
			upstream.PasswordFile("ann", write(t, "p", "\xff\xfe\xf6\x00\n\x00")),
			upstream.Credentials{Username: "ann", Password: "ö"},
		},
		"Docker config with byte order mark": {
			config("\ufeff" + `{"auths":{"registry.test":{"auth":"` + auth + `"}}}`), ann,
		},
	} {
		if got, err := row.source.Credentials(t.Context()); err != nil || got != row.want {
			t.Errorf("%s: Credentials() = %#v, %v; want %#v", name, got, err, row.want)
		}
	}
}

// An error from a credential source describes the problem without revealing the password.
func TestCredentialSourceErrorsOmitSecrets(t *testing.T) {
	bin := t.TempDir()
	t.Setenv("PATH", bin+":"+os.Getenv("PATH"))
	script(t, bin, "docker-credential-loud", `echo "error: `+password+`"; echo "`+password+`" >&2; exit 3`)
	script(t, bin, "docker-credential-odd", `echo '{"Username": "`+password+`'`)
	script(t, bin, "docker-credential-empty", `echo '{}'`)
	script(t, bin, "docker-credential-endless", `while :; do echo `+password+password+password+password+`; done`)

	for name, row := range map[string]struct {
		source upstream.CredentialSource
		want   string
	}{
		"missing file":        {upstream.PasswordFile("ann", "/nowhere/secret"), "/nowhere/secret"},
		"empty file":          {upstream.PasswordFile("ann", write(t, "p", " \n")), "is empty"},
		"missing config file": {upstream.DockerConfig("/nowhere/config.json", "h"), "/nowhere/config.json"},
		"invalid config file": {upstream.DockerConfig(write(t, "c.json", `{"auths":{"h":`+password), "h"), "c.json"},
		"host missing from Docker config": {
			upstream.DockerConfig(write(t, "c.json", `{"auths":{"h.test":{"auth":"eDp5"}}}`), "h"),
			"no credentials for h",
		},
		"malformed Docker config entry": {
			upstream.DockerConfig(write(t, "c.json", `{"auths":{"h":{"auth":"`+password+`"}}}`), "h"), "entry for h",
		},
		"missing helper":      {upstream.Helper("missing", "h"), "credential helper missing"},
		"path in helper name": {upstream.Helper("../../evil", "h"), "invalid name"},
		"helper exits with error": {
			upstream.Helper("loud", "h"), "credential helper loud: look up h: exit status 3",
		},
		"helper prints invalid JSON":   {upstream.Helper("odd", "h"), "credential helper odd"},
		"helper has no credentials":    {upstream.Helper("empty", "h"), "no credentials"},
		"helper output too large":      {upstream.Helper("endless", "h"), "output exceeds the limit"},
		"missing program":              {upstream.Exec("", "/nowhere/program", password), "/nowhere/program"},
		"program prints nothing":       {upstream.Exec("", "true", password), "neither"},
		"program prints invalid JSON":  {upstream.Exec("", "echo", `{"username":"`+password), "invalid JSON"},
		"program prints several words": {upstream.Exec("", "echo", "it is "+password), "set username"},
		"program prints several lines": {upstream.Exec("ann", "echo", "warning\n"+password), "line break"},
		"program prints colours":       {upstream.Exec("ann", "echo", "\x1b[32m"+password), "control character"},
		"program prints other JSON":    {upstream.Exec("ann", "echo", `{"key":"`+password+`"}`), "JSON object"},
	} {
		got, err := row.source.Credentials(t.Context())
		if err == nil || !strings.Contains(err.Error(), row.want) || got != (upstream.Credentials{}) {
			t.Errorf("%s: Credentials() = %v, %v; want an error containing %q", name, got, err, row.want)
			continue
		}
		if strings.Contains(err.Error(), password) {
			t.Errorf("%s: Credentials() = %v; want an error that omits the password", name, err)
		}
	}
}

func TestIdentityTokenSentOnlyToTokenService(t *testing.T) {
	h, private, _ := startAuthHub(t, nil)
	c := client(t, h.URL(), func(cfg *upstream.Config) {
		cfg.Credentials = []upstream.Rule{{
			Match:  pattern(t, "*"),
			Source: upstream.Credentials{IdentityToken: upstream.Secret(h.IdentityToken("ann"))},
		}}
	})

	for range 2 {
		if err := read(t.Context(), c, secretRepo, private); err != nil {
			t.Fatal(err)
		}
	}
	if by := h.Stats().ByUser["ann"]; by.Tokens != 1 {
		t.Errorf("2 downloads requested %d tokens; want 1", by.Tokens)
	}

	basic := serve(t, func(w http.ResponseWriter, q *http.Request) {
		user, given, _ := q.BasicAuth()
		if received := fmt.Sprintln(q.URL, q.Header, user, given); strings.Contains(received, password) {
			t.Errorf("registry received %q; want no identity token", received)
		}
		w.Header().Set("WWW-Authenticate", `Basic realm="registry"`)
		w.WriteHeader(http.StatusUnauthorized)
	})
	c = client(t, basic.URL, func(cfg *upstream.Config) {
		cfg.Credentials = []upstream.Rule{
			{Match: pattern(t, "*"), Source: upstream.Credentials{Username: "ann", IdentityToken: password}},
		}
	})

	if err := read(t.Context(), c, secretRepo, private); !errors.Is(err, oci.ErrUnauthorized) {
		t.Errorf("download from a registry with Basic authentication returned %v; want ErrUnauthorized", err)
	}
}

func TestRegistryTokenSentUnchanged(t *testing.T) {
	r := serve(t, func(w http.ResponseWriter, q *http.Request) {
		if q.Header.Get("Authorization") != "Bearer abc" {
			challengeTo(w, "http://"+q.Host+"/token")
			return
		}
		_, _ = w.Write([]byte("data"))
	})
	c := client(t, r.URL, func(cfg *upstream.Config) {
		cfg.Credentials = []upstream.Rule{{Match: pattern(t, "*"), Source: upstream.Exec("", "echo", "abc")}}
	})

	for range 2 {
		if err := read(t.Context(), c, repo, digestOf([]byte("data"))); err != nil {
			t.Fatal(err)
		}
	}
	if n := len(r.requests()); n != 3 {
		t.Errorf("requests = %v; want 3 blob requests and no token request", r.requests())
	}
}

func TestCredentialSourceFailureReturnsErrUnavailable(t *testing.T) {
	h, private, public := startAuthHub(t, nil)
	c := client(t, h.URL(), func(cfg *upstream.Config) {
		cfg.Credentials = []upstream.Rule{
			{Match: pattern(t, "team/*"), Source: upstream.PasswordFile("ann", "/nowhere/secret")},
		}
	})

	err := read(t.Context(), c, secretRepo, private)
	if !errors.Is(err, oci.ErrUnavailable) || !errors.Is(err, os.ErrNotExist) {
		t.Errorf("download with a missing password file returned %v; want ErrUnavailable and os.ErrNotExist", err)
	}

	if err := read(t.Context(), c, repo, public); err != nil {
		t.Errorf("download of a public blob failed: %v", err)
	}
}

// basicAuthClient returns a client for an in-memory registry that requires Basic authentication with *validPassword.
// It also returns a counter of rejected requests.
func basicAuthClient(
	t *testing.T, source upstream.CredentialSource, validPassword *string,
) (c *upstream.Client, rejections *atomic.Int64) {
	t.Helper()
	rejections = new(atomic.Int64)
	p := &pipeNetwork{serve: func(q *http.Request, conn net.Conn) bool {
		if _, pass, _ := q.BasicAuth(); pass != *validPassword {
			rejections.Add(1)
			return reply(conn, 401, "WWW-Authenticate: Basic realm=\"x\"\r\n", "")
		}
		return reply(conn, 200, "", "data")
	}}

	c = p.client(t, func(cfg *upstream.Config) {
		cfg.Credentials = []upstream.Rule{{Match: pattern(t, "*"), Source: source}}
	})
	return c, rejections
}

func TestCredentialsReloadedAfterTTLOrRejection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		source := &mutableSource{}
		source.set("first")
		validPassword := "first"
		c, rejections := basicAuthClient(t, source, &validPassword)
		get := func(what string, wantCalls int) {
			t.Helper()
			if err := read(t.Context(), c, repo, digestOf(nil)); err != nil {
				t.Fatalf("%s: download returned %v; want success", what, err)
			}
			if source.callCount() != wantCalls {
				t.Fatalf("%s: credential source was called %d times; want %d", what, source.callCount(), wantCalls)
			}
		}

		get("first download", 1)
		time.Sleep(4 * time.Minute)
		get("after 4 minutes", 1)
		time.Sleep(2 * time.Minute)
		get("after 6 minutes", 2)

		time.Sleep(2 * time.Second)
		source.set("second")
		validPassword = "second"
		rejections.Store(0)
		get("after password rotation", 3)
		if rejections.Load() != 1 {
			t.Errorf("registry rejected %d requests after password rotation; want 1", rejections.Load())
		}

		validPassword = "third" // The credential source still returns the previous password.
		time.Sleep(2 * time.Second)
		for range 3 {
			if err := read(t.Context(), c, repo, digestOf(nil)); !errors.Is(err, oci.ErrUnauthorized) {
				t.Fatalf("download with a wrong password returned %v; want ErrUnauthorized", err)
			}
		}
		if source.callCount() != 4 {
			t.Errorf("credential source was called %d times; want 4 (at most once per second)", source.callCount())
		}
	})
}

func TestCredentialsReloadedBeforeExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		calls := 0
		source := sourceFunc(func(context.Context) (upstream.Credentials, error) {
			calls++
			return upstream.Credentials{Username: "ann", Password: "x", Expires: time.Now().Add(time.Minute)}, nil
		})
		validPassword := "x"
		c, _ := basicAuthClient(t, source, &validPassword)

		for range 7 {
			if err := read(t.Context(), c, repo, digestOf(nil)); err != nil {
				t.Fatal(err)
			}
			time.Sleep(20 * time.Second)
		}

		if calls != 3 {
			t.Errorf("credential source was called %d times in 2m with a 1m expiry; want 3", calls)
		}
	})
}

func TestCredentialSourceFailureCachedForOneSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		calls := 0
		errSource := errors.New("helper is not installed")
		source := sourceFunc(func(context.Context) (upstream.Credentials, error) {
			calls++
			return upstream.Credentials{}, errSource
		})
		validPassword := "x"
		c, _ := basicAuthClient(t, source, &validPassword)

		for range 10 {
			err := read(t.Context(), c, repo, digestOf(nil))
			if !errors.Is(err, errSource) || !errors.Is(err, oci.ErrUnavailable) {
				t.Fatalf("download returned %v; want ErrUnavailable wrapping the credential source's error", err)
			}
			time.Sleep(100 * time.Millisecond)
		}

		if calls != 1 {
			t.Errorf("failing credential source was called %d times in 1s; want 1", calls)
		}
	})
}

func TestCredentialSourceTimeoutUnblocksAllCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls atomic.Int64
		source := sourceFunc(func(ctx context.Context) (upstream.Credentials, error) {
			calls.Add(1)
			<-ctx.Done()
			return upstream.Credentials{}, ctx.Err()
		})
		validPassword := "x"
		c, _ := basicAuthClient(t, source, &validPassword)

		began := time.Now()
		done := make(chan error, 5)
		for range 5 {
			go func() { done <- read(t.Context(), c, repo, digestOf(nil)) }()
		}

		for range 5 {
			if err := <-done; !errors.Is(err, oci.ErrUnavailable) {
				t.Errorf("download with a hanging credential source returned %v; want ErrUnavailable", err)
			}
		}
		if took := time.Since(began); took > 15*time.Second || calls.Load() != 1 {
			t.Errorf("5 downloads took %v and called the credential source %d times; want at most 15s and 1 call",
				took, calls.Load())
		}

		time.Sleep(15 * time.Second) // Wait for the call to the credential source to time out.
	})
}

type sourceFunc func(ctx context.Context) (upstream.Credentials, error)

func (f sourceFunc) Credentials(ctx context.Context) (upstream.Credentials, error) { return f(ctx) }

func TestValidateRejectsIncompleteCredentialRules(t *testing.T) {
	cfg := upstream.Default()
	cfg.Credentials = []upstream.Rule{{Match: pattern(t, "*")}, {Source: ann}}
	err := cfg.Validate()
	for i := range 2 {
		if want := fmt.Sprintf("rule %d must have both", i+1); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Validate() = %v; want an error containing %q", err, want)
		}
	}
}
