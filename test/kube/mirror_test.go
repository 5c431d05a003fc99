//go:build system

package kube_test

import (
	"context"
	"path/filepath"
	"strings"
	"testing"

	"oras.land/oras-go/v2/registry/remote/auth"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/netfarm"
)

// mirrorValues writes the mirrorService Helm values from docs/ci.md to a file and returns its path.
func mirrorValues(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	writeFiles(t, dir, map[string]string{"values.yaml": docpage.Read(t, "../../docs/ci.md").Take("mirrorService")})
	return filepath.Join(dir, "values.yaml")
}

// pullFromPod checks that pods can use the agents' mirror Service, but other nodes cannot. The cluster has no pod
// network, so a netfarm host simulates the pod. It is attached to n1 with a Calico-style interface.
func (l lifecycle) pullFromPod(t *testing.T) {
	ctx := t.Context()
	n1 := l.nodes["n1"]
	service := strings.Fields(l.run(t, "kubectl", "get", "service", "pullonce-mirror", "-o",
		"jsonpath={.spec.clusterIP} {.spec.internalTrafficPolicy}"))
	if len(service) != 2 || service[1] != "Local" {
		t.Fatalf("mirror Service clusterIP and internalTrafficPolicy = %q; want an address and Local", service)
	}

	pod, err := l.farm.AddHost(ctx, "pod", netfarm.NetworkLink{})
	must(t, err)
	must(t, n1.Attach(ctx, "cali0123456789a", pod))
	must(t, n1.IP(ctx, "route add 10.244.0.2 dev cali0123456789a"))
	must(t, pod.IP(ctx, "link set eth0 down", "address add 10.244.0.2/32 dev eth1",
		"route add default via "+n1.Addr().String()+" dev eth1 onlink"))

	proxy, err := n1.Start(ctx, netfarm.Spec{Args: strings.Fields(
		"kube-proxy --kubeconfig kubeconfig --hostname-override n1 --oom-score-adj 0 --conntrack-max-per-core 0" +
			" --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0")})
	must(t, err)
	defer func() { // Remove kube-proxy's iptables rules, which would interfere with later steps.
		proxy.Kill()
		_, err := n1.Run(ctx, netfarm.Spec{Args: []string{"iptables", "--table", "nat", "--flush"}})
		must(t, err)
	}()

	const name = "pullonce-mirror.pullonce.svc:5020/team/public"
	repo := repository(t, name, clientAt(t, pod, service[0], nil), auth.EmptyCredential)
	repo.PlainHTTP = true
	eventually(t, "the pod resolves a tag through the Service", func(ctx context.Context) error {
		_, err := repo.Resolve(ctx, "1")
		return err
	})

	repo = repository(t, name, clientAt(t, l.nodes["n2"].Host, n1.Addr().String(), nil), auth.EmptyCredential)
	repo.PlainHTTP = true
	if _, err := repo.Resolve(ctx, "1"); err == nil {
		t.Error("node n2 resolved a tag through the mirror port of n1; want only pods on n1 to have access")
	}
}
