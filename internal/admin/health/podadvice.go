package health

import (
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// DocsURL is the location of the online documentation. Advice for pods refers to it, because the container image does
// not include the documentation.
const DocsURL = "https://github.com/pullonce/pullonce/blob/main/docs"

// podWording rewrites advice for nodes deployed with the Helm chart, where systemd is not available. If several phrases
// match, the first one is used. Some phrases come from error messages in other packages, so a test checks that each
// phrase still appears in the source.
var podWording = strings.NewReplacer(
	"the output of `systemctl status p2pd` on that host", "its pod with `kubectl describe pod`",
	"`journalctl -u p2pd`", "the `kubectl logs` output for the pod",
	"journalctl -u p2pd", "kubectl logs for this pod",
	"run sudo systemctl restart p2pengine", "restart the p2pengine service on the host",
	"journalctl -u p2pengine", "the log of the p2pengine service on the host",
	"run sudo p2pctl setup containerd", "delete this pod so that its replacement configures containerd",
	"run `p2pctl doctor` on that host", "run `p2pctl doctor` with `kubectl exec` in the agent's pod on that host",
	"start empty with `p2pctl catalog restore --empty`",
	"start empty with `p2pctl catalog restore --empty`. "+
		"No server is ready while the catalog is lost, so a pod disruption budget can block `kubectl drain`",
	"run `p2pctl catalog restore [FILE]`",
	"if a server pod has left the node that has its data, move it back; otherwise run `p2pctl catalog restore [FILE]`",
	"If a server still has its data, start it", "If a server pod has left the node that has its data, move it back",
	"start p2pd on these servers, or check the network between them and this host",
	"bring these servers back: check their pods and the network, and restore servers.replicas if it was lowered; "+
		"if they are permanently lost, run `p2pctl catalog restore` on a remaining server",
	"If they are permanently lost",
	"If servers.replicas was lowered, restore its previous value. If the servers are permanently lost",
	privateAdvice, "check the image name and the pod's imagePullSecrets",
	credentialsAdvice, "correct the credentials in the chart value config.upstreams, "+
		"or in the Secret specified by credentialsSecret",
	"to p2pd.yaml and restart p2pd", "with the chart values config.upstreams and credentialsSecret",
	"the registry's ca_file or to the host's trust store; a restart is required only if the ca_file path changes",
	"the ConfigMap specified by the chart value caBundleConfigMap, and restart the agent and server pods",
	"restart p2pd", "delete the pod with kubectl",
	"start p2pd", "use kubectl to bring back the pod",
	"Start p2pd", "Use kubectl to bring back the pod",
	"stop p2pd on that host", "use kubectl to drain that node",
	"start a server", "check the servers with `kubectl get pods`",
	"start the others", "check the others with `kubectl get pods`",
	"set the registry's ca_file", "set caBundleConfigMap in the chart's values",
	"the upstream's url, proxy and ca_file settings",
	"the upstream's `url` setting and the chart values `proxy` and `caBundleConfigMap`",
	"lower catalog.expect with `p2pctl join --expect` or the P2PD_CATALOG_EXPECT environment variable",
	"lower servers.replicas in the chart's values",
	"lower catalog.expect", "lower servers.replicas in the chart's values",
	", or lower cache.min_free and restart p2pd", "", // a lower min_free would make the kubelet evict pods
	mismatchAdvice, "list the same registries in the `config` section of the chart's values",
	builtinAdvice, "set builtin_upstreams in the `config` section of the chart's values",
	"5946 TCP and UDP, 5947 TCP", "5946 and 5956 TCP and UDP, 5947 and 5957 TCP",
)

// Advise adapts text to the environment of node n. In a pod, it replaces systemd advice with kubectl advice.
func Advise(n adminapi.NodeStatus, text string) string {
	if !n.InPod {
		return text
	}
	return podWording.Replace(text)
}

func (s *assessment) adviseFor(n adminapi.NodeStatus) {
	for i := range s.Warnings {
		w := &s.Warnings[i]
		w.Text = Advise(n, w.Text)
		w.Advice = Advise(n, w.Advice)
	}
	s.Summary = Advise(n, s.Summary)
}
