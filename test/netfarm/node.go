package netfarm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/test/process"
)

const (
	gossipPort     = 5946
	peerPort       = 5947
	requestTimeout = 5 * time.Second
)

// A Node is a p2pd process running on a Host.
type Node struct {
	*process.Process
	admin *adminclient.Client
}

// A NodeSpec describes how to start a Node.
type NodeSpec struct {
	Program string // path of p2pd
	// Seeds lists the hosts to join and may include the node's own host. The first seed bootstraps the farm. A node
	// without seeds bootstraps its own farm.
	Seeds  []*Host
	Config string   // YAML that is added to the configuration file
	Env    []string // added to the environment
	// Token is the join token. If empty, the node uses the first seed's server token.
	Token string
	// FindsAddress omits the advertised addresses from the configuration, so that the node detects them.
	FindsAddress bool
	// Socket is an optional registry listener, passed to the node using systemd's socket activation protocol. It stays
	// open while the node restarts, so clients wait instead of failing.
	Socket *os.File
}

// StartNode starts p2pd on the host and waits up to 3 minutes for its admin API to respond. If the node needs a join
// token, StartNode first requests one from spec.Seeds[0].
func (h *Host) StartNode(ctx context.Context, spec NodeSpec) (*Node, error) {
	file, err := h.writeNodeConfig(spec)
	if err != nil {
		return nil, err
	}
	admin, err := h.Admin()
	if err != nil {
		return nil, err
	}

	join, err := h.joinEnv(ctx, spec)
	if err != nil {
		return nil, fmt.Errorf("get a token for %s: %w", h.name, err)
	}
	env := []string{
		"P2PD_CACHE_MIN_FREE=1MiB", "P2PD_HOSTED_MIN_FREE=1MiB", // the disk may be nearly full
		"P2PD_HOSTED_ANONYMOUS_WRITES=true", h.expectEnv(spec),
	}

	n := &Node{admin: admin}
	args := []string{spec.Program, "--config", file}
	var files []*os.File
	if spec.Socket != nil {
		args = append([]string{"sh", "-c", `LISTEN_PID=$$ LISTEN_FDS=1 exec "$@"`, "sh"}, args...)
		files = append(files, spec.Socket)
	}

	n.Process, err = h.Start(ctx, Spec{
		Name:  "p2pd",
		Args:  args,
		Files: files,
		Env:   slices.Concat(env, join, spec.Env),
		Ready: func(ctx context.Context) error {
			_, err := n.Status(ctx)
			return err
		},
	})
	return n, err
}

// expectEnv returns the P2PD_CATALOG_EXPECT variable, the number of servers needed to bootstrap the catalog. It is 1
// for the first seed, so that only this node can bootstrap alone.
func (h *Host) expectEnv(spec NodeSpec) string {
	expect := 1
	if len(spec.Seeds) > 0 && spec.Seeds[0] != h {
		expect = min(max(len(spec.Seeds), 2), 3)
	}
	return fmt.Sprint("P2PD_CATALOG_EXPECT=", expect)
}

// joinEnv returns the environment variables that make a node bootstrap or join the farm. A token obtained from the
// first seed is saved to a file, because p2pd needs it again after a restart.
func (h *Host) joinEnv(ctx context.Context, spec NodeSpec) ([]string, error) {
	if len(spec.Seeds) == 0 {
		return nil, nil
	}
	if spec.Token != "" {
		return []string{"P2PD_TRUST_TOKEN=" + spec.Token}, nil
	}

	file := filepath.Join(h.dir, "founder.token")
	bootstrapHost := spec.Seeds[0]
	withFile := []string{"P2PD_TRUST_TOKEN_FILE=" + file}
	if _, err := os.Stat(filepath.Join(h.dataDir(), "trust", "identity.json")); err == nil {
		return withFile, nil // the node has already joined
	}
	if bootstrapHost == h {
		return []string{"P2PD_JOIN="}, os.RemoveAll(file)
	}

	token, err := bootstrapHost.JoinToken(ctx, true)
	if err != nil {
		return nil, err
	}
	return withFile, os.WriteFile(file, []byte(token), 0o600)
}

// JoinToken waits until the host's node responds, then returns a new agent token or, if server is true, the server
// token.
func (h *Host) JoinToken(ctx context.Context, server bool) (string, error) {
	admin, err := h.Admin()
	if err != nil {
		return "", err
	}

	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	token := ""
	err = process.Poll(ctx, func(ctx context.Context) error {
		t, err := admin.CreateToken(ctx, server, 0)
		token = t.Token
		return err
	})
	return token, err
}

func (h *Host) writeNodeConfig(spec NodeSpec) (string, error) {
	seeds := make([]string, len(spec.Seeds))
	for i, seed := range spec.Seeds {
		seeds[i] = fmt.Sprintf(`"%s:%d"`, seed.addr, gossipPort)
	}

	peer := fmt.Sprintf("%s:%d", h.addr, peerPort)
	gossip := fmt.Sprintf("%s:%d", h.addr, gossipPort)
	if spec.FindsAddress {
		peer = ""
		gossip = ""
	}

	file := filepath.Join(h.dir, "p2pd.yaml")
	err := writeFile(file, fmt.Sprintf(`name: %q
data_dir: %s
registry: {listen: "127.0.0.1:5000"}
peer: {advertise: %q}
gossip: {advertise: %q}
admin: {listen: "127.0.0.1:5080", socket: %s}
join: [%s]
%s`, h.name, h.dataDir(), peer, gossip, h.AdminSocket(), strings.Join(seeds, ", "), spec.Config))
	if err != nil {
		return "", fmt.Errorf("configure the node on %s: %w", h.name, err)
	}
	return file, nil
}

func (h *Host) dataDir() string { return filepath.Join(h.dir, "p2pd") }

// AdminSocket returns the path of the node's admin socket.
func (h *Host) AdminSocket() string { return filepath.Join(h.dir, "p2pd.sock") }

// Admin returns an admin API client for the host's node, which need not be running yet. The client is shared so that
// frequent polling does not exceed the node's connection limit.
func (h *Host) Admin() (*adminclient.Client, error) { return h.admin() }

func (h *Host) newAdmin() (*adminclient.Client, error) {
	return adminclient.New("unix://" + h.AdminSocket())
}

// RemoveNodeData deletes the data of the host's node, which must be stopped.
func (h *Host) RemoveNodeData() error { return os.RemoveAll(h.dataDir()) }

// Status returns the farm's status as this node sees it.
func (n *Node) Status(ctx context.Context) (adminapi.FarmStatus, error) {
	return n.admin.Status(ctx, requestTimeout)
}

// WaitFarm waits until the given nodes form a farm with no other members and agree on the ring. It fails after 3
// minutes or if a node exits.
func WaitFarm(ctx context.Context, nodes ...*Node) error {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()

	var errs []error
	for _, n := range nodes {
		errs = append(errs, n.Poll(ctx, func(ctx context.Context) error {
			status, err := n.Status(ctx)
			if err != nil {
				return err
			}
			return CheckFarm(status, len(nodes))
		}))
	}

	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("wait for %d nodes to form a farm: %w", len(nodes), err)
	}
	return nil
}

// CheckFarm returns an error unless the expected number of members responded and agree on the ring. It also checks that
// the members' partition counts add up, because a node that has not discovered its peers claims every partition.
func CheckFarm(status adminapi.FarmStatus, members int) error {
	owned, partitions := 0, 0
	for _, m := range status.Members {
		if m.Node == nil || m.Node.Ring.OwnedPartitions == 0 {
			return fmt.Errorf("member %s does not own any ring partitions yet", m.ID)
		}
		owned += m.Node.Ring.OwnedPartitions
		partitions = m.Node.Ring.Partitions
	}

	if status.Totals.Answered != members || !status.Ring.Agree || owned != partitions {
		return fmt.Errorf("%d of %d members responded (want %d); rings agree: %t; %d of %d partitions are owned",
			status.Totals.Answered, status.Totals.Members, members, status.Ring.Agree, owned, partitions)
	}
	return nil
}
