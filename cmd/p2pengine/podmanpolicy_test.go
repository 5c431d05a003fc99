package main

import (
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

// policyFiles writes policies in which ACCEPT and SIGNED stand for rules, and returns their paths and a missing path.
func policyFiles(t *testing.T, policies ...string) []string {
	t.Helper()
	rules := strings.NewReplacer(
		"ACCEPT", `[{"type": "insecureAcceptAnything"}]`,
		"SIGNED", `[{"type": "sigstoreSigned"}]`)
	dir := t.TempDir()
	paths := []string{filepath.Join(dir, "missing")}
	for i, policy := range policies {
		path := filepath.Join(dir, strconv.Itoa(i))
		if err := os.WriteFile(path, []byte(rules.Replace(policy)), 0o644); err != nil {
			t.Fatal(err)
		}
		paths = append(paths, path)
	}
	return paths
}

func policy(fallback, scopes string) string {
	return `{"default": ` + fallback + `, "transports": {"docker": {` + scopes + `}}}`
}

func TestPodmanPolicySelectsName(t *testing.T) {
	const onHub, hosted, withPort = "docker.io/team/web", "farm.internal/team/web", "farm.internal:5000/team/web"
	s := setup{registry: netip.MustParseAddrPort("127.0.0.1:5000"), naming: naming(oci.DockerHub)}
	for _, c := range []struct{ repository, fallback, scopes, want string }{
		{onHub, "ACCEPT", `"docker.io/other": SIGNED`, "127.0.0.1:05000/" + onHub},
		{onHub, "ACCEPT", `"docker.io": SIGNED, "docker.io/team": ACCEPT`, "127.0.0.1:05000/" + onHub},
		{onHub, "ACCEPT", `"docker.io/team": SIGNED`, onHub},
		{onHub, "SIGNED", `"docker.io/team": ACCEPT`, onHub},
		{onHub, "SIGNED", `"127.0.0.1:05000": ACCEPT`, onHub},
		{hosted, "ACCEPT", ``, "127.0.0.1:05000/" + hosted},
		{hosted, "SIGNED", ``, withPort},
		{hosted, "ACCEPT", `"farm.internal": SIGNED`, hosted},
		{hosted, "ACCEPT", `"farm.internal:5000": SIGNED`, withPort},
		{hosted, "SIGNED", `"farm.internal": ACCEPT`, hosted},
		{hosted, "SIGNED", `"farm.internal:5000": ACCEPT`, withPort},
		{hosted, "ACCEPT", `"farm.internal": SIGNED, "farm.internal:5000": ACCEPT`, hosted},
		{hosted, "ACCEPT", `"farm.internal": ACCEPT, "farm.internal:5000": SIGNED`, withPort},
	} {
		// A permissive policy in another file must not hide the rules.
		policies, err := readPodmanPolicies(policyFiles(t, policy("ACCEPT", ""), policy(c.fallback, c.scopes)))
		if err != nil {
			t.Fatal(err)
		}

		digest := "@" + webImage("1").Digest.String()
		wanted, _ := oci.ParseImage(c.repository + digest)
		if got := policies.nameToPull(s, wanted); got != c.want+digest {
			t.Errorf("name with the default %s and {%s} = %s; want %s", c.fallback, c.scopes, got, c.want+digest)
		}
	}
}

func TestPodmanPolicyProtectsTagWithOwnRule(t *testing.T) {
	policies, err := readPodmanPolicies(policyFiles(t, policy("SIGNED", `"a.io/web:1": SIGNED, "a.io/web:2": ACCEPT`)))
	if err != nil {
		t.Fatal(err)
	}

	for tag, wantError := range map[string]bool{"1": true, "2": false, "3": false} {
		if err := policies.checkTag("a.io/web", tag); (err != nil) != wantError {
			t.Errorf("checkTag(%s) = %v; want an error = %t", tag, err, wantError)
		}
	}
}

func TestPodmanPolicyMustBeReadable(t *testing.T) {
	for _, files := range [][]string{nil, {policy("ACCEPT", ""), "{"}} {
		if _, err := readPodmanPolicies(policyFiles(t, files...)); err == nil {
			t.Errorf("readPodmanPolicies(%q) succeeded; want an error", files)
		}
	}
}
