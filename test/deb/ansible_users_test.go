//go:build system

package deb

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/systemtest"
)

// The role takes a host from nothing to its first push, with the example in docs/ansible.md. The steps depend on each
// other.
func TestAnsibleManagesUsers(t *testing.T) {
	systemtest.OnlyLong(t, "TestAnsibleManagesFarmFromInstallToRemoval covers the installation")
	tools := requireAnsible(t)
	t.Parallel()

	const (
		secret  = "do-not-log"
		first   = "first " + secret + " $HOME"
		second  = "second-" + secret
		image   = "farm.internal:5000/team/app:1"
		install = "ansible-playbook -i inventory.yml packaging/ansible/install.yml -e @vault.yml -vvv"
	)

	hosts := newHosts(t, "server")
	h := hosts[0]
	startDockerHub(t, h)
	h.run(startDocker)
	h.run("tar -c -T /dev/null | docker import - " + image)

	example := docpage.Read(t, filepath.Join(root, "docs/ansible.md")).Take("pullonce_users")
	control := newController(t, tools, hosts)
	control.write(t, "inventory.yml", "pullonce_servers: {hosts: {"+h.Addr().String()+": }}\n"+example)
	control.run(t, "cp "+packages+"/pullonce_1_*.deb bin")

	// play runs the playbook with the given password, and checks whether it reports a change.
	play := func(t *testing.T, password, flags string, wantChange bool) {
		t.Helper()
		control.write(t, "vault.yml", "vault_ci_password: '"+password+"'")
		out := control.run(t, install+flags)
		if strings.Contains(out+h.run("journalctl --no-pager"), secret) {
			t.Errorf("install%s logged the password:\n%s", flags, out)
		}
		if changed := !strings.Contains(out, " changed=0 "); changed != wantChange {
			t.Errorf("install%s reported changes = %t; want %t:\n%s", flags, changed, wantChange, out)
		}
	}
	login := func(password string) string {
		return "echo '" + password + "' | docker login -u ci --password-stdin farm.internal:5000"
	}

	runSteps(t, hosts, []step{
		{"first push", func(t *testing.T) {
			play(t, first, "", true)
			h.run("! docker push " + image)
			h.run(login(first) + " && docker push " + image)
		}},
		{"second run changes nothing", func(t *testing.T) {
			play(t, first, "", false)
			play(t, first, " --check", false)
		}},
		{"check mode only reports changes", func(t *testing.T) {
			play(t, second, " --check", true)
			h.run(login(first))
		}},
		{"manual changes are reverted", func(t *testing.T) {
			h.run("for user in former-colleague unlisted; do echo a-password | p2pctl user add $user; done")
			h.run(`echo 'rules: [{match: "*", who: anonymous, allow: read}]' | p2pctl user permissions -`)
			play(t, second, "", true)

			if got, want := h.run("p2pctl user ls | awk 'NR > 1 {print $1}'"), "ci\nunlisted\n"; got != want {
				t.Errorf("users = %q; want %q", got, want)
			}
			h.run("! " + login(first))
			h.run(login(second) + " && docker push " + image)
		}},
		{"invalid password is rejected", func(t *testing.T) {
			control.mustFail(t, "without control characters", install+` -e '{"vault_ci_password": "two\nlines"}'`)
		}},
		{"hosted images are disabled", func(t *testing.T) {
			play(t, second, " -e pullonce_hosted=false", true)
			h.run("! grep farm.internal /etc/hosts && docker info | grep 127.0.0.1:5000")
			play(t, second, " -e pullonce_hosted=false", false)
		}},
	})
}
