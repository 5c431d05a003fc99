//go:build system

package e2e

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// The upgrade step's rules keep anonymous pulls working during and after an upgrade, and open no restricted repository.
// Without them, neither the upgraded server nor an agent of the previous release allows anonymous pulls (P12).
func TestUpgradeStepKeepsAnonymousPulls(t *testing.T) {
	systemtest.OnlyLong(t, "it builds the previous release")
	t.Parallel()
	previous := buildPreviousRelease(t)
	step := docpage.Read(t, "../../docs/upgrade.md").Take("who: anonymous")
	const secretRule = "- {match: farm.internal/team/secret, who: alice, allow: [read, write]}\n"

	for _, c := range []struct {
		name, permissions       string
		isAppOpen, isSecretOpen bool
	}{
		{"no rules", step, true, true},
		{"restricted", strings.ReplaceAll(step, `match: "*"`, "match: farm.internal/base/*") + secretRule, true, false},
		{"step omitted", "rules: []", false, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newUpgradeFarm(t, previous, c.permissions)

			for i := range f.hosts { // the server, and then the agent
				f.restart(i, f.programs.p2pd)
				must(t, netfarm.WaitFarm(f.ctx, f.nodes...))
				f.wantAnonymousPull("base/app", c.isAppOpen)
				f.wantAnonymousPull("team/secret", c.isSecretOpen)
			}
		})
	}
}

// An upgradeFarm is a server and an agent whose release can be changed.
type upgradeFarm struct {
	*world
	t     *testing.T
	hosts []*netfarm.Host
	nodes []*netfarm.Node
	specs []netfarm.NodeSpec
}

// newUpgradeFarm starts a farm that runs program, pushes base/app:1 and team/secret:1, and applies the permissions.
func newUpgradeFarm(t *testing.T, program, permissions string) *upgradeFarm {
	t.Helper()
	w := newWorld(t)
	hosts := w.hosts(t, "h", 2)
	specs := []netfarm.NodeSpec{{Seeds: hosts[:1]}, {Seeds: hosts[:1]}}
	f := &upgradeFarm{w, t, hosts, make([]*netfarm.Node, len(hosts)), specs}
	f.restart(0, program)

	w.image(t, w.hub, "library/app", "1", images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(1, 2048)})
	server := newShell(t, w, hosts[0], "docker")
	server.program("crane", `DOCKER_CONFIG=$HOME/crane exec `+w.programs.crane+` "$@"`)
	server.run(`echo '127.0.0.1 farm.internal' >>/etc/hosts
echo secret | p2pctl user add alice
crane auth login farm.internal:5000 --username alice --password secret
crane copy --insecure localhost:5000/library/app:1 farm.internal:5000/base/app:1
crane copy --insecure localhost:5000/library/app:1 farm.internal:5000/team/secret:1`)
	server.run("p2pctl user permissions - <<'END'\n" + permissions + "\nEND")

	token, err := hosts[0].JoinToken(w.ctx, false)
	must(t, err)
	specs[1].Token = token
	f.restart(1, program)
	return f
}

// restart runs program on host i, after stopping its current node.
func (f *upgradeFarm) restart(i int, program string) {
	f.t.Helper()
	if f.nodes[i] != nil {
		must(f.t, f.nodes[i].Stop(pullTime))
	}

	f.specs[i].Program = program
	node, err := f.hosts[i].StartNode(f.ctx, f.specs[i])
	must(f.t, err)
	f.nodes[i] = node
	awaitCatalog(f.t, node)
}

func (f *upgradeFarm) wantAnonymousPull(path string, isAllowed bool) {
	f.t.Helper()
	for i, h := range f.hosts {
		pull := []string{f.programs.crane, "pull", nodePrefix + "/" + path + ":1", h.Dir() + "/image.tar"}
		_, err := h.Run(f.ctx, netfarm.Spec{Args: pull})
		if (err == nil) != isAllowed || (err != nil && !systemtest.IsAccessDenied(err)) {
			f.t.Errorf("anonymous pull of %s from %s on %s = %v; want it to be allowed: %t",
				path, f.specs[i].Program, h.Name(), err, isAllowed)
		}
	}
}
