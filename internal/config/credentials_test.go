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

func TestCredentialsAreReadFromTheFileAndTheEnvironment(t *testing.T) {
	secret, other := file(t, "secret"), file(t, "other")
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
	if got := inFile.Node.Mirror.Upstreams["docker.io"].Client.Credentials; !reflect.DeepEqual(got,
		want("https://index.docker.io/v1/")) {
		t.Errorf("Credentials of docker.io in the file = %+v; want %+v", got, want("https://index.docker.io/v1/"))
	}
	files := []string{secret, other}
	slices.Sort(files)
	if !slices.Equal(inFile.SecretFiles, files) {
		t.Errorf("SecretFiles = %v; want %v", inFile.SecretFiles, files)
	}
	s := empty(t)
	s.Environ = []string{
		"P2PD_UPSTREAMS_MINE_TEST_URL=https://registry.test:5000/x", "P2PD_UPSTREAMS_MINE_TEST_CREDENTIALS=" + rules,
		"P2PD_UPSTREAMS_MINE_TEST_USERNAME=ann", "P2PD_UPSTREAMS_MINE_TEST_PASSWORD_FILE=" + other,
	}
	if got := load(t, s).Node.Mirror.Upstreams["mine.test"].Client.Credentials; !reflect.DeepEqual(got,
		want("registry.test:5000")) {
		t.Errorf("Credentials in the environment = %+v; want %+v", got, want("registry.test:5000"))
	}
}

func TestProblemsInRulesAreReportedWithTheirLine(t *testing.T) {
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
	bad, ok := errors.AsType[*config.Error](err)
	if !ok {
		t.Fatalf("Load = %v; want an *Error", err)
	}
	got := strings.ReplaceAll(strings.ReplaceAll(bad.Error(), path, "p2pd.yaml"), filepath.Dir(secret), "DIR") + "\n"
	compare(t, "testdata/credentials.golden", got)
	if strings.Contains(strings.ReplaceAll(got, "/nowhere/hunter2", ""), "hunter2") {
		t.Errorf("an error shows a value:\n%s", got)
	}
}

func TestSharedIsABoolOrAListOfPatterns(t *testing.T) {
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
			t.Errorf("shared: %s is %v; want %v", text, got, want)
		}
	}
	if _, err := config.Load(config.Sources{File: file(t, "upstreams: {ghcr.io: {shared: [team*]}}")}); err == nil {
		t.Error("shared: [team*] is taken; want it refused")
	}
	s := empty(t)
	s.Environ = []string{
		"P2PD_UPSTREAMS_GHCR_IO_SHARED=team/*, library/app", "P2PD_UPSTREAMS_GHCR_IO_AUTH_TTL=1m",
		"P2PD_UPSTREAMS_GHCR_IO_AUTH_STALE_TTL=0s",
	}
	u := load(t, s).Node.Mirror.Upstreams["ghcr.io"]
	if !reflect.DeepEqual(u.Shared, patterns(t, "team/*", "library/app")) ||
		u.AuthTTL != time.Minute || u.AuthStaleTTL != 0 {
		t.Errorf("from the environment: %+v", u)
	}
}

func TestMirrorAuthNeedsATokenService(t *testing.T) {
	for text, want := range map[string]string{"off": "off", "bearer": "bearer", "false": "off"} {
		if got := load(t, config.Sources{File: file(t, "mirror_auth: "+text)}).Node.MirrorAuth; string(got) != want {
			t.Errorf("mirror_auth: %s is %v; want %v", text, got, want)
		}
	}
	mine := "default_upstream: registry.test\nmirror_auth: bearer\n" +
		"upstreams: {registry.test: {url: 'https://registry.test'"
	_, err := config.Load(config.Sources{File: file(t, mine+"}}")})
	if err == nil || !strings.Contains(err.Error(), "mirror_auth: upstreams.registry.test.auth_realm is missing") {
		t.Errorf("Load without a realm = %v; want it missed", err)
	}
	c := load(t, config.Sources{File: file(t, mine+", auth_realm: 'https://auth.test/token', auth_service: s}}")})
	if u := c.Node.Mirror.Upstreams["registry.test"]; u.Client.AuthRealm != "https://auth.test/token" ||
		u.Client.AuthService != "s" {
		t.Errorf("Upstreams[registry.test] = %+v", u)
	}
	for text, want := range map[string]string{"basic": "bearer or off", "on": "bearer or off", "auto": "--proxy"} {
		_, err := config.Load(config.Sources{File: file(t, "mirror_auth: "+text)})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Load with mirror_auth: %s = %v; want an error with %q", text, err, want)
		}
	}
	// A docker.io that is elsewhere has another token service, if any.
	c = load(t, config.Sources{File: file(t, "upstreams: {docker.io: {url: 'http://127.0.0.1:9'}}")})
	if u := c.Node.Mirror.Upstreams["docker.io"]; u.Client.AuthRealm != "" || u.Client.AuthService != "" {
		t.Errorf("docker.io at another address has the realm %q; want none", u.Client.AuthRealm)
	}
	_, err = config.Load(config.Sources{
		File: file(t, "upstreams: {ghcr.io: {auth_realm: 'https://ann:hunter2@auth.test/'}}"),
	})
	if err == nil || strings.Contains(err.Error(), "hunter2") {
		t.Errorf("Load of a realm with a password = %v; want it refused unseen", err)
	}
}
