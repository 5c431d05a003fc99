//go:build system

package deb

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/systemtest"
)

// pushBlob is a script that pushes one blob to the local node.
const pushBlob = `digest=$(printf layer | sha256sum | cut -c-64)
curl -fsS -H 'Content-Type: application/octet-stream' --data-binary layer \
	"http://127.0.0.1:5000/v2/farm.internal/team/app/blobs/uploads/?digest=sha256:$digest"`

// A purge must not delete the only copy of pushed images, or the token that is needed to serve them again (P5).
func TestPurgeKeepsOnlyCopyOfPushedImages(t *testing.T) {
	systemtest.OnlyLong(t, "TestPurgeKeepsPushedImagesUnlessDrained covers the removal scripts")
	t.Parallel()
	hosts := newHosts(t, "first", "second", "third")
	first, second := hosts[0], hosts[1]

	const install = "dpkg --install /packages/pullonce_1_*.deb"
	const isPurged = "test ! -e /var/lib/p2pd && test ! -e /var/lib/p2pd.drained && test ! -e /etc/p2pd"
	var token string
	join := func(h *host) {
		h.write("/etc/p2pd/p2pd.yaml", "join: "+first.Addr().String()+"\ntrust: {token_file: /etc/p2pd/token}\n"+
			"catalog: {expect: 1}\nhosted: {min_copies: 1}")
		h.write("/etc/p2pd/token", token)
		h.run("systemctl start p2pd")
	}

	runSteps(t, hosts, []step{
		{"nothing was pushed", func(*testing.T) {
			token = first.run(install + " >/dev/null && p2pctl init --dir /root/tokens >/dev/null && " +
				"cat /root/tokens/server.token")
			join(first)
			first.until("", "curl -fsS http://127.0.0.1:5000/v2/farm.internal/team/app/blobs/uploads/ -X POST")
			first.run("dpkg --purge pullonce && " + isPurged)
		}},
		{"lone server", func(t *testing.T) {
			first.run(install)
			join(first)
			first.until("", pushBlob)

			const hint = "rm -r /var/lib/p2pd /etc/p2pd"
			if out := first.run("dpkg --purge pullonce 2>&1"); !strings.Contains(out, hint) {
				t.Errorf("purge printed %q; want the command %q", out, hint)
			}

			first.run(install + " && test -s /etc/p2pd/token && systemctl start p2pd")
			first.until("layer", "curl -fsS http://127.0.0.1:5000/v2/farm.internal/team/app/blobs/"+
				"sha256:$(printf layer | sha256sum | cut -c-64)")
		}},
		{"drained server", func(*testing.T) {
			// A server can be drained only if the others form a quorum.
			for _, h := range hosts[1:] {
				h.run(install)
				join(h)
				h.until("", `grep -rq '"hosted":true' /var/lib/p2pd`)
			}
			second.until("its 3 voters", `p2pctl doctor --image "" || true`)
			second.run("dpkg --purge pullonce && " + isPurged)
		}},
	})
}
