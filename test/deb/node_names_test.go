//go:build system

package deb

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"testing"
)

const (
	debugLog = `mkdir -p /etc/systemd/system/p2pd.service.d
printf '[Service]\nEnvironment=P2PD_LOG_LEVEL=debug\n' >/etc/systemd/system/p2pd.service.d/log.conf
systemctl daemon-reload && systemctl restart p2pd`

	farmHostsLine = "echo 127.0.0.1 localhost farm.internal >>/etc/hosts"
	farmLogin     = "docker login -u alice -p long-secret farm.internal:5000"
)

// Docker 29.10 requires TLS for the node's own names once insecure-registries is set. Earlier versions never verify a
// loopback address then, so the test checks that Docker uses TLS, and verifies the installed certificate with curl.
// Without that setting, a forged DNS answer must not make Docker accept an impostor (P16).
func TestSetupSecuresNodeNames(t *testing.T) {
	t.Parallel()
	e := newAttackedEngine(t, "docker", withStore(docker29, true))
	h := e.host
	h.run(debugLog + " && echo long-secret | p2pctl user add alice && " + farmHostsLine)

	h.run("p2pctl setup docker --reload-timeout 3m")
	h.run("! grep insecure-registries /etc/docker/daemon.json")
	e.checkNamesUseTLS(t, "default")
	e.checkRejectsRebinding(t)
	h.run(farmHostsLine + " && p2pctl backup /root/backups")

	for _, containerdStore := range []bool{true, false} {
		h.write("/etc/docker/daemon.json", fmt.Sprintf(`{"registry-mirrors": ["http://127.0.0.1:5000"], `+
			`"insecure-registries": ["old.example"], "features": {"containerd-snapshotter": %t}}`, containerdStore))
		h.run("chmod 644 /etc/docker/daemon.json; " + dockerRestart)
		h.until("exit 3", "p2pctl status | grep 'p2pctl setup docker' && { p2pctl status || echo exit $?; }")

		h.mustPrint("p2pctl setup docker --reload-timeout 3m -o json", `"localhost:5000"`, `"farm.internal:5000"`)
		h.mustPrint("cat /etc/docker/daemon.json", `"insecure-registries": ["old.example", "127.0.0.1:05000"]`)
		h.run("test ! -e /etc/docker/certs.d/_default")
		h.until("All is well", "p2pctl status")
		e.checkNamesUseTLS(t, fmt.Sprint("store-", containerdStore))
	}

	h.mustPrint(`p2pctl doctor --image "" || true`, "can pull from localhost:5000, farm.internal:5000")
	h.run("p2pctl setup docker --undo && ! grep -rs 5000 /etc/docker && ! find /etc/docker -name pullonce.crt | grep .")
}

// checkNamesUseTLS pulls from localhost:5000, and pushes to and pulls from farm.internal:5000. It checks that the node
// received all requests for these repositories over TLS.
func (e *attackedEngine) checkNamesUseTLS(t *testing.T, repo string) {
	t.Helper()
	h := e.host
	public := e.addPublic(t, "ghcr.io")
	local, hosted := "localhost:5000/"+public.name, "farm.internal:5000/team/"+repo+":1"
	h.run(fmt.Sprintf("docker pull %s && docker tag %[1]s %s && %s && docker push %[2]s && docker rmi %[1]s %[2]s && "+
		"docker pull %[2]s", local, hosted, farmLogin))

	for _, path := range []string{"/v2/ghcr.io/" + public.repo + "/", "/v2/team/" + repo + "/"} {
		served := "journalctl -u p2pd -o cat | grep 'request served' | grep -F " + path
		h.until(`"tls":true`, served)
		if requests := h.run(served); strings.Contains(requests, `"tls":false`) {
			t.Errorf("requests for %s:\n%swant all of them to use TLS", path, requests)
		}
	}

	for _, address := range []string{"localhost:5000", "farm.internal:5000"} {
		h.run(fmt.Sprintf("curl -fsS --cacert /etc/docker/certs.d/%s/pullonce.crt https://%[1]s/livez", address))
	}
}

// checkRejectsRebinding removes the farm's line from /etc/hosts, and makes DNS answer first with a loopback address and
// then with an impostor's address. Docker must send no request to the impostor.
func (e *attackedEngine) checkRejectsRebinding(t *testing.T) {
	t.Helper()
	h := e.host
	at := e.addHost(t, "forger")
	for _, port := range []int{registryPort, 5000} {
		l, err := at.Listen(t.Context(), "tcp", fmt.Sprint("0.0.0.0:", port))
		check(t, err)
		t.Cleanup(func() { _ = l.Close() })
		go func() { _, _ = interceptedListener{l, e.impostor, port}.Accept() }()
	}

	var mu sync.Mutex
	loopbackAnswers := 0
	stop, err := at.ServeDNS(t.Context(), func(context.Context, netip.Addr, string) ([]netip.Addr, bool) {
		mu.Lock()
		defer mu.Unlock()
		if loopbackAnswers--; loopbackAnswers >= 0 {
			return []netip.Addr{netip.MustParseAddr("127.0.0.2")}, true
		}
		return []netip.Addr{at.Addr()}, true
	})
	check(t, err)
	defer stop()

	h.run(fmt.Sprintf(`grep -v farm.internal /etc/hosts >/root/hosts && cat /root/hosts >/etc/hosts
rm -f /etc/resolv.conf && echo nameserver %s >/etc/resolv.conf
mkdir /etc/docker/certs.d/private-ca.example
cp /etc/docker/certs.d/localhost:5000/pullonce.crt /etc/docker/certs.d/private-ca.example/ca.crt
p2pctl setup docker --reload-timeout 3m && %s`, at.Addr(), dockerRestart))

	forged := attack{ports: []int{registryPort, 5000}}
	e.impostor.switchTo(forged)
	defer e.impostor.switchTo(attack{})
	for _, registry := range []string{"other.example", "private-ca.example", "farm.internal:5000"} {
		connections := 0
		for lookups := range 3 { // the number of lookups before Docker connects depends on its version
			mu.Lock()
			loopbackAnswers = 2 * lookups // each lookup asks for IPv4 and IPv6 addresses
			mu.Unlock()
			h.run("! docker pull " + registry + "/team/app:1")

			intercepted, requests := e.impostor.switchTo(forged)
			connections += intercepted
			if len(requests) > 0 {
				t.Errorf("pull from %s sent the impostor %q; want no requests", registry, requests)
			}
		}
		if connections == 0 {
			t.Errorf("pulls from %s never connected to the impostor; want at least one connection", registry)
		}
	}
}
