//go:build system

package kube_test

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

const (
	// apiAddress is the first address of the Service network, at which pods expect the API server.
	apiAddress = "10.96.0.1"
	// waitLimit is the timeout for cluster operations. It is long enough for a healthy cluster on a busy machine.
	waitLimit = 5 * time.Minute
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func absPath(t *testing.T, path string) string {
	t.Helper()
	path, err := filepath.Abs(path)
	must(t, err)
	return path
}

// tool returns the path of a program that scripts/setup-test-tools.sh installs.
func tool(t *testing.T, path string) string {
	t.Helper()
	path, err := exec.LookPath(systemtest.Tool(path))
	needs.NoError(t, err)
	return path
}

func writeFiles(t *testing.T, dir string, files map[string]string) {
	t.Helper()
	for name, text := range files {
		path := filepath.Join(dir, name)
		must(t, os.MkdirAll(filepath.Dir(path), 0o755))
		must(t, os.WriteFile(path, []byte(text), 0o644))
	}
}

// eventually fails the test unless check succeeds within waitLimit.
func eventually(t *testing.T, what string, check func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitLimit)
	defer cancel()

	for {
		err := check(ctx)
		if err == nil {
			return
		}
		select {
		case <-ctx.Done():
			t.Fatalf("timed out waiting until %s: %v", what, err)
		case <-time.After(500 * time.Millisecond): // Polling more often would take CPU time from the cluster.
		}
	}
}

type cluster struct {
	farm    *netfarm.Farm
	control *netfarm.Host
	hub     *hub.Hub
	hubHost *netfarm.Host
	tools   string // directory that contains the Kubernetes binaries
	path    string
	api     *http.Client
	nodes   map[string]*node

	// pullsPrivateFromHub disables containerd's destination policy. Unlike the real Docker Hub, the mock has a token
	// service at a private address, and the node never relays requests for Docker Hub.
	pullsPrivateFromHub bool

	names      sync.Map // addresses of the registries other than Docker Hub, by host name
	withoutDNS sync.Map // set of node addresses whose queries the cluster DNS server drops
}

type node struct {
	*netfarm.Host
	init        *process.Process
	kubeletArgs []string
}

// newCluster starts a mock Docker Hub registry and a Kubernetes control plane with no nodes.
func newCluster(t *testing.T, registry hub.Config) *cluster {
	t.Helper()
	c := &cluster{tools: filepath.Dir(tool(t, "kube/bin/kubelet")), nodes: map[string]*node{}}
	c.path = filepath.Dir(tool(t, "containerd-2/containerd")) + ":" + c.tools
	// Register this cleanup first so that it runs after the farm is closed. Only empty cgroups can be removed.
	t.Cleanup(func() { must(t, c.removeCgroups()) })

	c.farm = systemtest.NewFarm(t, "unshare")
	var err error
	c.control, err = c.farm.AddHost(t.Context(), "control", netfarm.NetworkLink{})
	must(t, err)
	c.control.UsePrograms(c.path)
	c.run(t, "ip", "address", "add", apiAddress+"/32", "dev", "lo")

	// The mock registry needs a separate host, because both it and the API server listen on port 443.
	c.hubHost, err = c.farm.AddHost(t.Context(), "hub", netfarm.NetworkLink{})
	must(t, err)
	c.hub, err = c.hubHost.StartHub(t.Context(), registry, netfarm.DockerHub())
	must(t, err)

	c.startControlPlane(t)
	serveDNS(t, c.control, c.resolveService)
	serveDNS(t, c.hubHost, c.resolveHub)
	return c
}

// kubeconfig returns the administrator's kubeconfig. Kubelets also use it, because on a busy machine the Node
// authorizer is too slow to grant them access to a pod's Secrets.
func (c *cluster) kubeconfig() string {
	return fmt.Sprintf(`current-context: c
contexts: [{name: c, context: {cluster: c, user: u, namespace: %s}}]
clusters: [{name: c, cluster: {server: "https://%s", certificate-authority: %s/tls.crt}}]
users: [{name: u, user: {token: admin}}]
`, namespace, apiAddress, c.control.Dir())
}

func (c *cluster) startControlPlane(t *testing.T) {
	t.Helper()
	// A single self-signed certificate is both the CA and the TLS certificate. Its key signs service account tokens.
	config, caPEM, err := hub.SelfSigned(apiAddress)
	must(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(config.Certificates[0].PrivateKey)
	must(t, err)

	writeFiles(t, c.control.Dir(), map[string]string{
		"tls.crt":      string(caPEM),
		"tls.key":      string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})),
		"tokens.csv":   "admin,admin,0,system:masters\n",
		".kube/config": c.kubeconfig(),
	})
	c.api = clientAt(t, c.control, apiAddress, caPEM)

	start := func(command string, ready func(context.Context) error) {
		_, err := c.control.Start(t.Context(), netfarm.Spec{Args: strings.Fields(command), Ready: ready})
		must(t, err)
	}
	start("etcd --data-dir etcd", nil)
	start(`kube-apiserver --etcd-servers http://127.0.0.1:2379 --secure-port 443 --advertise-address `+
		c.control.Addr().String()+`
		--tls-cert-file tls.crt --tls-private-key-file tls.key --token-auth-file tokens.csv
		--authorization-mode RBAC --allow-privileged
		--service-cluster-ip-range 10.96.0.0/24 --kubelet-preferred-address-types InternalIP
		--kubelet-client-certificate tls.crt --kubelet-client-key tls.key
		--service-account-issuer https://kubernetes.default.svc
		--service-account-key-file tls.crt --service-account-signing-key-file tls.key`,
		func(ctx context.Context) error { return c.get(ctx, "/readyz", nil) })

	const clientFlags = " --kubeconfig .kube/config --leader-elect=false --secure-port 0"
	start("kube-controller-manager --root-ca-file tls.crt --flex-volume-plugin-dir flex"+clientFlags, nil)
	start("kube-scheduler"+clientFlags, nil)
}

// get fetches a Kubernetes API object and decodes it into result, unless result is nil.
func (c *cluster) get(ctx context.Context, path string, result any) error {
	raw, err := c.call(ctx, http.MethodGet, path, "", nil)
	if err != nil || result == nil {
		return err
	}
	return json.Unmarshal(raw, result)
}

func (c *cluster) call(ctx context.Context, method, path, body string, header http.Header) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, "https://"+apiAddress+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	maps.Copy(request.Header, header)
	request.Header.Set("Authorization", "Bearer admin")

	response, err := c.api.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()

	raw, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s %s: %s: %s", method, path, response.Status, bytes.TrimSpace(raw))
	}
	return raw, err
}

// try runs a program, such as kubectl or helm, as the cluster's administrator.
func (c *cluster) try(ctx context.Context, args ...string) (string, error) {
	return c.control.Run(ctx, netfarm.Spec{Args: args})
}

func (c *cluster) run(t *testing.T, args ...string) string {
	t.Helper()
	out, err := c.try(t.Context(), args...)
	if err != nil {
		t.Fatalf("command failed: %v\n%s", err, out)
	}
	return out
}

func (c *cluster) apply(t *testing.T, manifest string) {
	t.Helper()
	dir := t.TempDir()
	writeFiles(t, dir, map[string]string{"manifest.yaml": manifest})
	c.run(t, "kubectl", "apply", "--validate=false", "-f", filepath.Join(dir, "manifest.yaml"))
}

const containerdConfig = `version = 3
[plugins.'io.containerd.cri.v1.images']
  pinned_images = {sandbox = 'docker.io/library/pause:1'}
  registry = {config_path = '/etc/containerd/certs.d'}
  enforce_local_pull_destination_policy = %[2]t
[plugins.'io.containerd.transfer.v1.local']
  enforce_destination_policy = %[2]t
[plugins.'io.containerd.cri.v1.runtime']
  restrict_oom_score_adj = true # the test may lack CAP_SYS_RESOURCE
  cni = {bin_dirs = ['%[1]s/../lib/cni']}
[plugins.'io.containerd.internal.v1.opt']
  path = '/run/opt'
`

// containerd17Node is the node that runs containerd 1.7. All other nodes run containerd 2.
const containerd17Node = "n1"

// containerd17Config holds test settings that are appended to the containerd 1.7 example in docs/containerd.md.
const containerd17Config = `
[plugins.'io.containerd.grpc.v1.cri']
  sandbox_image = 'docker.io/library/pause:1'
  restrict_oom_score_adj = true
  cni = {bin_dir = '%s/../lib/cni'}
[plugins.'io.containerd.internal.v1.opt']
  path = '/run/opt'
`

// containerdFor returns the program search path and the containerd configuration for a node.
func (c *cluster) containerdFor(t *testing.T, node string) (path, config string) {
	t.Helper()
	if node != containerd17Node {
		return c.path, fmt.Sprintf(containerdConfig, c.tools, !c.pullsPrivateFromHub)
	}

	path = filepath.Dir(tool(t, "docker-26/containerd")) + ":" + c.tools
	config = docpage.Read(t, "../../docs/containerd.md").Take("version = 2")
	return path, config + fmt.Sprintf(containerd17Config, c.tools)
}

const kubeletConfig = `apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
protectKernelDefaults: true
configMapAndSecretChangeDetectionStrategy: Get # a watch may take only one second to start
makeIPTablesUtilChains: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
volumePluginDir: /run/flex
clusterDomain: cluster.local
clusterDNS: [%s]
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
`

// originalHostsTOML is a hosts.toml that every node has before the chart is installed.
const originalHostsTOML = "# by the operator\nserver = \"https://registry-1.docker.io\"\n"

func zoneOf(name string) string { return fmt.Sprint("zone", name[1]%2) }

// addNode starts a node with a name from n1 to n9. It does not wait until the node is ready.
func (c *cluster) addNode(t *testing.T, name string, kubeletArgs ...string) {
	t.Helper()
	c.prepareNode(t, name, kubeletArgs...)
	c.boot(t, name)
}

// prepareNode creates and configures a node but does not boot it.
func (c *cluster) prepareNode(t *testing.T, name string, kubeletArgs ...string) *node {
	t.Helper()
	host, err := c.farm.AddHost(t.Context(), name, netfarm.NetworkLink{})
	must(t, err)
	path, config := c.containerdFor(t, name)
	host.UsePrograms(path)

	// The programs in this directory appear in the node's /usr/bin.
	bin := filepath.Join(host.Dir(), "usr-bin")
	must(t, os.Mkdir(bin, 0o755))
	for _, program := range []string{
		systemtest.Program(t, "./cmd/p2pctl"), systemtest.Program(t, "./cmd/p2pengine"),
		systemtest.Program(t, "./test/kube/testdata/crictl"), absPath(t, "testdata/systemctl"),
	} {
		must(t, os.Symlink(program, filepath.Join(bin, filepath.Base(program))))
	}

	_, err = host.Run(t.Context(),
		netfarm.Spec{Args: []string{"ip", "route", "replace", "default", "via", c.control.Addr().String()}})
	must(t, err)

	writeFiles(t, host.Dir(), map[string]string{
		"kubeconfig":                 c.kubeconfig(),
		"kubelet.yaml":               fmt.Sprintf(kubeletConfig, c.control.Addr()),
		"etc/machine-id":             strings.Repeat(name[1:], 32) + "\n",
		"etc/resolv.conf":            "nameserver " + c.hubHost.Addr().String() + "\n",
		"etc/cni/net.d/1.conflist":   `{"cniVersion": "1.0.0", "name": "none", "plugins": [{"type": "loopback"}]}`,
		"etc/containerd/config.toml": config,

		"etc/containerd/certs.d/docker.io/hosts.toml": originalHostsTOML,
	})

	kubeletArgs = append(kubeletArgs, "--node-labels=topology.kubernetes.io/zone="+zoneOf(name))
	c.nodes[name] = &node{Host: host, kubeletArgs: kubeletArgs}
	return c.nodes[name]
}

func (c *cluster) boot(t *testing.T, name string) {
	t.Helper()
	n := c.nodes[name]
	var err error
	n.init, err = n.Start(t.Context(), netfarm.Spec{
		Name:    "node",
		Args:    []string{"sh", absPath(t, "testdata/node.sh"), "join", name},
		OwnPIDs: true,
		Env: []string{
			"CGROUPS=" + strings.Join(c.cgroups(name), " "), "KUBELET_ARGS=" + strings.Join(n.kubeletArgs, " "),
		},
	})
	must(t, err)

	eventually(t, name+" is labeled as a server node", func(ctx context.Context) error {
		const label = "node-restriction.kubernetes.io/pullonce=server"
		_, err := c.try(ctx, "kubectl", "label", "--overwrite", "node", name, label)
		return err
	})
}

// liveNodes returns the sorted names of the running nodes.
func (c *cluster) liveNodes() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(c.nodes)), func(name string) bool {
		select {
		case <-c.nodes[name].init.Done():
			return true
		default:
			return false
		}
	})
}

// cgroups returns a node's cgroup directories. With cgroup v1, they are nested under the test process's cgroups, so
// that its resource limits also apply to the node.
func (c *cluster) cgroups(node string) (dirs []string) {
	name := filepath.Base(c.farm.Dir()) + "-" + node
	if _, err := os.Stat("/sys/fs/cgroup/cgroup.controllers"); err == nil {
		return []string{"/sys/fs/cgroup/" + name}
	}

	membership, _ := os.ReadFile("/proc/self/cgroup")
	for line := range strings.Lines(string(membership)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if controller := strings.TrimPrefix(fields[1], "name="); controller != "" {
			dirs = append(dirs, filepath.Join("/sys/fs/cgroup", controller, fields[2], name))
		}
	}
	return dirs
}

func (c *cluster) removeCgroups() error {
	ctx, cancel := context.WithTimeout(context.Background(), waitLimit)
	defer cancel()

	var errs []error
	for name := range c.nodes {
		errs = append(errs, netfarm.RemoveCgroups(ctx, c.cgroups(name)...))
	}
	return errors.Join(errs...)
}

// endpoints returns the addresses that a Service publishes.
func (c *cluster) endpoints(ctx context.Context, service string) (addresses []netip.Addr, err error) {
	var list struct {
		Items []struct {
			Endpoints []struct {
				Addresses  []netip.Addr
				Conditions struct{ Ready bool }
			}
		}
	}
	err = c.get(ctx, "/apis/discovery.k8s.io/v1/namespaces/"+
		namespace+"/endpointslices?labelSelector=kubernetes.io/service-name="+service, &list)

	for _, slice := range list.Items {
		for _, endpoint := range slice.Endpoints {
			if endpoint.Conditions.Ready {
				addresses = append(addresses, endpoint.Addresses...)
			}
		}
	}
	return addresses, err
}
