package main

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v4"
)

// endpointsTimeout is how long a pod waits for a server address to appear. During installation, all pods start at the
// same time, so the servers may not have addresses yet.
const endpointsTimeout = 10 * time.Second

func newKubePrepare(a *app) *cobra.Command {
	var node, label, dataDir, runDir, dataLabel, service string
	cmd := &cobra.Command{
		Use:   "prepare FROM TO",
		Short: "Copy the configuration and add settings discovered from the cluster",
		Args:  cobra.ExactArgs(2),
		RunE: a.command(func(ctx context.Context, args []string) error {
			// Make runDir group-writable, so that this container can still write the configuration there after the
			// chown. Even when the container runs as root, it lacks CAP_DAC_OVERRIDE, so it relies on its group
			// membership.
			if err := errors.Join(chownToImageUser(dataDir, 0o700), chownToImageUser(runDir, 0o770)); err != nil {
				return err
			}

			config, err := os.ReadFile(args[0])
			if err != nil {
				return err
			}

			if err := moveLabel(ctx, node, dataLabel); err != nil {
				a.inform("cannot label the Node, so this server may be rescheduled to a Node without its data: %v", err)
			}

			var facts clusterInfo
			if facts.zone, err = zoneOf(ctx, node, label); err != nil {
				a.inform("starting without a zone: %v", err)
			}
			if facts.servers, err = endpointsOf(ctx, service); err != nil {
				a.inform("cannot look up the server addresses, so p2pd will rely on the cluster's DNS: %v", err)
			}
			if facts.resolvConf, err = os.ReadFile("/etc/resolv.conf"); err != nil {
				a.inform("starting without the cluster's DNS: %v", err)
			}

			if config, err = facts.addTo(config); err != nil {
				return err
			}
			return os.WriteFile(args[1], config, 0o644)
		}),
	}

	cmd.Flags().StringVar(&node, "node", "", "name of the Kubernetes Node")
	cmd.Flags().StringVar(&label, "zone-label", "", "Node label to read the zone from")
	cmd.Flags().StringVar(&dataDir, "own", "", "`directory` to make accessible only to the p2pd user")
	cmd.Flags().StringVar(&runDir, "share", "", "`directory` to make accessible to the p2pd user and group")
	cmd.Flags().StringVar(&dataLabel, "move-label", "", "`KEY=VALUE` label to set on this Node and remove from others")
	cmd.Flags().StringVar(&service, "join", "", "add the current endpoints of this `Service` to the \"join\" setting")
	return cmd
}

// clusterInfo holds the settings that are discovered when the pod starts, because they are not available when Helm
// renders the chart.
type clusterInfo struct {
	zone       string
	servers    []string // server addresses, so that the node can join before cluster DNS is available
	resolvConf []byte   // the pod's resolv.conf, which lists the cluster DNS server
}

// addTo merges the discovered settings into the contents of p2pd.yaml and returns the updated YAML.
func (f clusterInfo) addTo(file []byte) ([]byte, error) {
	config := map[string]any{}
	if err := yaml.Unmarshal(file, &config); err != nil {
		return nil, err
	}

	if f.zone != "" {
		config["zone"] = f.zone
	}
	if config["cluster_dns"] == nil {
		config["cluster_dns"] = firstNameserver(f.resolvConf)
	}

	join, _ := config["join"].([]any)
	if seed, ok := config["join"].(string); ok {
		join = append(join, seed)
	}
	for _, server := range f.servers {
		join = append(join, server)
	}
	config["join"] = join

	return yaml.Marshal(config)
}

// firstNameserver returns the first DNS server in resolvConf as ip:port, or "" if there is none.
func firstNameserver(resolvConf []byte) string {
	for line := range strings.Lines(string(resolvConf)) {
		if words := strings.Fields(line); len(words) > 1 && words[0] == "nameserver" {
			return net.JoinHostPort(words[1], "53")
		}
	}
	return ""
}

// endpointsOf returns the addresses of a Service's endpoints, retrying for up to endpointsTimeout. It returns nil if
// service is "".
func endpointsOf(ctx context.Context, service string) (addresses []string, err error) {
	if service == "" {
		return nil, nil
	}

	client, err := openKube()
	if err != nil {
		return nil, err
	}

	err = retryFor(ctx, endpointsTimeout, func(ctx context.Context) (err error) {
		addresses, err = client.Endpoints(ctx, service)
		return err
	})
	return addresses, err
}

// newKubePrepareBackup returns the command that lets the backup sidecar write to its hostPath directory. It leaves a
// directory with files alone, which may belong to something else. It never fails, because the server must start anyway.
func newKubePrepareBackup(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "prepare-backup DIR",
		Short: "Make an empty directory accessible only to the p2pd user",
		Args:  cobra.ExactArgs(1),
		RunE: a.command(func(_ context.Context, args []string) error {
			entries, err := os.ReadDir(args[0])
			isFile := func(e fs.DirEntry) bool { return e.Name() != "lost+found" }
			if err != nil || slices.ContainsFunc(entries, isFile) { // root cannot list it after the first start
				return nil //nolint:nilerr // the sidecar reports an unusable directory
			}
			if err := chownToImageUser(args[0], 0o700); err != nil {
				a.inform("backups may fail: %v", err)
			}
			return nil
		}),
	}
}

// chownToImageUser makes p2pd the owner of a hostPath directory. The kubelet creates such directories as root and does
// not apply fsGroup to them.
func chownToImageUser(dir string, mode fs.FileMode) error {
	if dir == "" {
		return nil
	}

	var info syscall.Stat_t
	if err := syscall.Stat(dir, &info); err == nil && info.Uid == imageUser {
		return nil
	}

	if err := os.Chmod(dir, mode); err != nil {
		return err
	}
	return os.Chown(dir, imageUser, imageUser)
}

// moveLabel sets a KEY=VALUE label on the given Kubernetes Node and removes it from all other Nodes. The label marks
// where a server's data is stored, so that the scheduler prefers that Node when it replaces the pod.
func moveLabel(ctx context.Context, node, label string) error {
	key, value, ok := strings.Cut(label, "=")
	if !ok {
		return nil
	}

	client, err := openKube()
	if err != nil {
		return err
	}

	return retryFor(ctx, kubeAPITimeout, func(ctx context.Context) error {
		return client.MoveLabel(ctx, node, key, value)
	})
}

// zoneOf returns the value of a label on the Kubernetes Node, retrying for up to kubeAPITimeout. It returns "" if label
// is "".
func zoneOf(ctx context.Context, node, label string) (zone string, err error) {
	if label == "" {
		return "", nil
	}

	client, err := openKube()
	if err != nil {
		return "", err
	}

	err = retryFor(ctx, kubeAPITimeout, func(ctx context.Context) (err error) {
		zone, err = client.NodeLabel(ctx, node, label)
		return err
	})
	return zone, err
}
