package config_test

import (
	"errors"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/internal/upstream"
)

func patterns(t *testing.T, texts ...string) []auth.Pattern {
	t.Helper()
	var all []auth.Pattern
	for _, text := range texts {
		p, err := auth.ParsePattern(text)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, p)
	}
	return all
}

func TestLoadCredentialsFromFileAndEnvironment(t *testing.T) {
	secret := file(t, "secret")
	other := file(t, "other")
	p := patterns(t, "team/*", "tools/app", "*")
	want := func(host string) []upstream.Rule {
		return []upstream.Rule{
			{Match: p[0], Source: upstream.PasswordFile("robot", secret)},
			{Match: p[1], Source: upstream.DockerConfig(secret, host)},
			{Match: p[2], Source: upstream.Helper("ecr-login", host)},
			{Match: p[2], Source: upstream.Exec("AWS", "aws", "ecr", "get-login-password")},
			{Match: p[2], Source: upstream.PasswordFile("ann", other)},
		}
	}
	rules := `[{"match":"team/*","username":"robot","password_file":"` +
		secret + `"},{"match":"tools/app","docker_config":"` + secret + `"},
		{"helper":"ecr-login"},{"match":"*","username":"AWS","exec":["aws","ecr","get-login-password"]}]`

	inFile := load(t, config.Sources{File: file(t, `
upstreams:
  docker.io:
    username: ann
    password_file: `+other+`
    credentials:
      - {match: team/*, username: robot, password_file: `+secret+`}
      - match: tools/app
        docker_config: `+secret+`
      - helper: ecr-login
      - {match: "*", username: AWS, exec: [aws, ecr, get-login-password]}
`)})
	got := inFile.Node.Mirror.Upstreams["docker.io"].Client.Credentials
	if !reflect.DeepEqual(got, want("https://index.docker.io/v1/")) {
		t.Errorf("Credentials from the file = %+v; want %+v", got, want("https://index.docker.io/v1/"))
	}

	files := []string{secret, other}
	slices.Sort(files)
	if !slices.Equal(inFile.SecretFiles, files) {
		t.Errorf("SecretFiles = %v; want %v", inFile.SecretFiles, files)
	}

	s := emptySources(t)
	s.Environ = []string{
		"P2PD_UPSTREAMS_MINE_TEST_URL=https://registry.test:5000/x", "P2PD_UPSTREAMS_MINE_TEST_CREDENTIALS=" + rules,
		"P2PD_UPSTREAMS_MINE_TEST_USERNAME=ann", "P2PD_UPSTREAMS_MINE_TEST_PASSWORD_FILE=" + other,
	}
	got = load(t, s).Node.Mirror.Upstreams["mine.test"].Client.Credentials
	if !reflect.DeepEqual(got, want("registry.test:5000")) {
		t.Errorf("Credentials from the environment = %+v; want %+v", got, want("registry.test:5000"))
	}
}

func TestLoadRejectsInvalidCredentialRules(t *testing.T) {
	secret := file(t, "x")
	path := file(t, `upstreams:
  ghcr.io:
    credentials:
      - {match: "team*", username: robot, password_file: `+secret+`}
      - {match: team/*, user: robot, password_file: `+secret+`}
      - {username: robot}
      - {helper: pass, docker_config: `+secret+`}
      - {password_file: `+secret+`}
      - {username: robot, password_file: /nowhere/hunter2}
      - {username: robot, helper: pass}
      - {helper: ../pass}
      - {helper: pass, helper: pass}
      - {exec: {a: b}}
      - {exec: []}
      - {helper: [pass]}
      - pass
      - {username: "a:b", password_file: `+secret+`}
  quay.io: {credentials: pass}
  a.test: {credentials: }
`)

	_, err := config.Load(config.Sources{File: path, Environ: []string{
		`P2PD_UPSTREAMS_B_TEST_CREDENTIALS=[{"helper":"pass","colour":"hunter2"}]`,
		`P2PD_UPSTREAMS_C_TEST_CREDENTIALS={"helper": hunter2`,
	}})
	cfgErr, ok := errors.AsType[*config.Error](err)
	if !ok {
		t.Fatalf("Load = %v; want an *Error", err)
	}

	got := strings.ReplaceAll(strings.ReplaceAll(cfgErr.Error(), path, "p2pd.yaml"), filepath.Dir(secret), "DIR") + "\n"
	checkGolden(t, "testdata/credentials.golden", got)
	if strings.Contains(strings.ReplaceAll(got, "/nowhere/hunter2", ""), "hunter2") {
		t.Errorf("Load error leaks a secret value:\n%s", got)
	}
}

func TestLoadAcceptsBoolOrPatternsForSharedSetting(t *testing.T) {
	for text, want := range map[string][]auth.Pattern{
		"true":                  patterns(t, "*"),
		"false":                 {},
		"[team/*, library/app]": patterns(t, "team/*", "library/app"),
		"team/*":                patterns(t, "team/*"),
		"off":                   {},
		"on":                    patterns(t, "*"),
	} {
		c := load(t, config.Sources{File: file(t, "upstreams: {ghcr.io: {shared: "+text+"}}")})
		if got := c.Node.Mirror.Upstreams["ghcr.io"].Shared; !reflect.DeepEqual(got, want) {
			t.Errorf("Load(shared: %s): Shared = %v; want %v", text, got, want)
		}
	}

	_, err := config.Load(config.Sources{File: file(t, "upstreams: {ghcr.io: {shared: [team*]}}")})
	if want := `invalid pattern "team*"`; err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("Load(shared: [team*]) = %v; want an error containing %q", err, want)
	}

	s := emptySources(t)
	s.Environ = []string{
		"P2PD_UPSTREAMS_GHCR_IO_SHARED=team/*, library/app", "P2PD_UPSTREAMS_GHCR_IO_AUTH_TTL=1m",
		"P2PD_UPSTREAMS_GHCR_IO_AUTH_STALE_TTL=0s",
	}
	u := load(t, s).Node.Mirror.Upstreams["ghcr.io"]
	if !reflect.DeepEqual(u.Shared, patterns(t, "team/*", "library/app")) ||
		u.AuthTTL != time.Minute || u.AuthStaleTTL != 0 {
		t.Errorf("Upstreams[ghcr.io] = %+v; want Shared [team/* library/app], AuthTTL 1m, AuthStaleTTL 0", u)
	}
}

// The former key mirror_auth made engines send passwords over unverified connections, so it must not be accepted.
func TestLoadRejectsMirrorAuth(t *testing.T) {
	_, err := config.Load(config.Sources{File: file(t, "mirror_auth: bearer")})
	if err == nil || !strings.Contains(err.Error(), "unknown key") {
		t.Errorf("Load(mirror_auth: bearer) = %v; want an error about an unknown key", err)
	}
}

func TestLoadValidatesTokenService(t *testing.T) {
	c := load(t, config.Sources{
		File: file(t, "upstreams: {registry.test: {auth_realm: 'https://auth.test/token', auth_service: s}}"),
	})
	u := c.Node.Mirror.Upstreams["registry.test"]
	if u.Client.AuthRealm != "https://auth.test/token" || u.Client.AuthService != "s" {
		t.Errorf("Upstreams[registry.test] = %+v; want the configured auth_realm and auth_service", u)
	}

	// If docker.io has a custom URL, it must not default to Docker Hub's token service.
	c = load(t, config.Sources{File: file(t, "upstreams: {docker.io: {url: 'http://127.0.0.1:9'}}")})
	if u := c.Node.Mirror.Upstreams["docker.io"]; u.Client.AuthRealm != "" || u.Client.AuthService != "" {
		t.Errorf("AuthRealm for docker.io with a custom URL = %q; want no realm or service", u.Client.AuthRealm)
	}

	_, err := config.Load(config.Sources{
		File: file(t, "upstreams: {ghcr.io: {auth_realm: 'https://ann:hunter2@auth.test/'}}"),
	})
	if err == nil || strings.Contains(err.Error(), "hunter2") {
		t.Errorf("Load with a password in auth_realm = %v; want an error that omits the password", err)
	}
}
