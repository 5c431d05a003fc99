package main

import (
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
)

// startPrivateHub starts a mock registry with a repository, team/app, that only the user "ann" can read. The tags are
// numbered from 0.
func startPrivateHub(t *testing.T, tags int) *hub.Hub {
	t.Helper()
	h, err := hub.Start(hub.Config{
		Users:    map[string]string{"ann": "first-pw"},
		Private:  map[string][]string{"team/app": {"ann"}},
		TokenTTL: time.Hour,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = h.Close() })

	for i := range tags {
		image, err := images.Random(t.TempDir(), uint64(i+1), 4096)
		if err != nil {
			t.Fatal(err)
		}
		if err := image.AddTo(h, "team/app", fmt.Sprint(i)); err != nil {
			t.Fatal(err)
		}
	}

	return h
}

// getManifest requests the manifest for tag n from p2pd and returns the status code. Because tag_ttl is 0, every call
// reaches the upstream.
func getManifest(t *testing.T, registry string, n int) int {
	t.Helper()
	r, err := http.Get(fmt.Sprintf("http://%s/v2/team/app/manifests/%d", registry, n))
	if err != nil {
		t.Fatal(err)
	}
	_, _ = io.Copy(io.Discard, r.Body)
	_ = r.Body.Close()
	return r.StatusCode
}

func writeFile(t *testing.T, path, text string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// startWithCredentials starts p2pd with the given credentials rule for the repositories that match team/*.
func startWithCredentials(t *testing.T, h *hub.Hub, rule string) (p *process, registry string) {
	t.Helper()
	config, registry := configFile(t, h.URL(), "")
	text, err := os.ReadFile(config)
	if err != nil {
		t.Fatal(err)
	}

	written := strings.Replace(string(text), `url: "`+h.URL()+`"`,
		`tag_ttl: 0s, shared: true, credentials: [{match: "team/*", `+rule+`}], url: "`+h.URL()+`"`, 1)
	writeFile(t, config, written)
	return startProcess(t, config, registry), registry
}

// stopAndCheckOutput stops p2pd and checks that it exits cleanly without having printed any of the secrets.
func (p *process) stopAndCheckOutput(t *testing.T, secrets ...string) {
	t.Helper()
	if err := p.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if code := p.wait(t); code != 0 {
		t.Errorf("p2pd exited with code %d; want 0\n%s", code, p.output)
	}

	for _, secret := range secrets {
		if strings.Contains(p.output.String(), secret) {
			t.Errorf("p2pd leaked the secret %q in its output:\n%s", secret, p.output)
		}
	}
}

func TestReloadCredentialsOnSIGHUP(t *testing.T) {
	t.Parallel()
	h := startPrivateHub(t, 3)
	secret := filepath.Join(t.TempDir(), "secret")
	writeFile(t, secret, "first-pw")

	// The password comes from a command, so p2pd has no file to watch and only SIGHUP triggers a reload.
	p, registry := startWithCredentials(t, h, `username: ann, exec: [cat, "`+secret+`"]`)
	if got := getManifest(t, registry, 0); got != http.StatusOK {
		t.Fatalf("GET with the first password = %d; want 200\n%s", got, p.output)
	}

	h.SetPassword("ann", "second-pw")
	writeFile(t, secret, "second-pw")
	before := h.Stats().ByUser["ann"].Tokens
	if got := getManifest(t, registry, 1); got != http.StatusOK || h.Stats().ByUser["ann"].Tokens != before {
		t.Fatalf("GET before SIGHUP = %d after fetching %d new tokens; want 200 using the cached token",
			got, h.Stats().ByUser["ann"].Tokens-before)
	}

	if err := p.cmd.Process.Signal(syscall.SIGHUP); err != nil {
		t.Fatal(err)
	}
	waitUntil(t, p, func() bool {
		return getManifest(t, registry, 2) == http.StatusOK && h.Stats().ByUser["ann"].Tokens == before+1
	})

	p.stopAndCheckOutput(t, "first-pw", "second-pw")
}

func TestReloadCredentialsOnFileChange(t *testing.T) {
	t.Parallel()
	auth := func(password string) string {
		return base64.StdEncoding.EncodeToString([]byte("ann:" + password))
	}

	for name, row := range map[string]struct{ rule, first, second string }{
		"password file": {`username: ann, password_file: "%s"`, "first-pw\n", "second-pw\n"},
		"docker config": {
			`docker_config: "%s"`,
			`{"auths":{"https://index.docker.io/v1/":{"auth":"` + auth("first-pw") + `"}}}`,
			`{"auths":{"https://index.docker.io/v1/":{"auth":"` + auth("second-pw") + `"}}}`,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := startPrivateHub(t, 2)
			dir := t.TempDir()

			// Mimic a Kubernetes secret mount: the file is a symlink that leads through a directory symlink, which is
			// replaced on each update.
			for folder, text := range map[string]string{"1": row.first, "2": row.second} {
				if err := os.Mkdir(filepath.Join(dir, folder), 0o700); err != nil {
					t.Fatal(err)
				}
				writeFile(t, filepath.Join(dir, folder, "secret"), text)
			}

			switchTo := func(folder string) {
				t.Helper()
				if err := os.Symlink(folder, filepath.Join(dir, "new")); err != nil {
					t.Fatal(err)
				}
				if err := os.Rename(filepath.Join(dir, "new"), filepath.Join(dir, "data")); err != nil {
					t.Fatal(err)
				}
			}
			switchTo("1")
			if err := os.Symlink("data/secret", filepath.Join(dir, "secret")); err != nil {
				t.Fatal(err)
			}

			p, registry := startWithCredentials(t, h, fmt.Sprintf(row.rule, filepath.Join(dir, "secret")))
			if got := getManifest(t, registry, 0); got != http.StatusOK {
				t.Fatalf("GET with the first password = %d; want 200\n%s", got, p.output)
			}

			before := h.Stats().ByUser["ann"].Tokens
			h.SetPassword("ann", "second-pw") // the token issued for the old password remains valid
			switchTo("2")
			waitUntil(t, p, func() bool {
				return getManifest(t, registry, 1) == http.StatusOK && h.Stats().ByUser["ann"].Tokens == before+1
			})

			p.stopAndCheckOutput(t, "first-pw", "second-pw", auth("first-pw"), auth("second-pw"))
		})
	}
}

// waitUntil polls until cond returns true. After three minutes, it kills p and fails the test.
func waitUntil(t *testing.T, p *process, cond func() bool) {
	t.Helper()
	for deadline := time.Now().Add(3 * time.Minute); !cond(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			_ = p.cmd.Process.Kill()
			<-p.exited
			t.Fatalf("condition not met within 3 minutes; p2pd output: %s", p.output)
		}
	}
}
