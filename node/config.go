package node

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/admin/hosts"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/rollout"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/transfer"
)

// Config configures a node and all of its components. Open fills in derived fields, such as the node ID and each
// component's directory.
type Config struct {
	DataDir string // directory for everything that the node stores
	Name    string // node name; changing it gives the node a new identity. Default: the host name
	Zone    string // location of the host. Default "": none
	Version string // program version. Default "dev"

	// Network is used to open all of the node's sockets. Default: hostnet.OS.
	Network hostnet.Network
	// EnvironmentProxy holds the environment's proxy settings, for requests to the token service of hosted images.
	// Default: none.
	EnvironmentProxy httpproxy.Config

	// Registry configures the server for container engines, and RegistryTLS configures its encryption.
	Registry    registryapi.Config
	RegistryTLS RegistryTLS
	// ListenRegistry opens a listener for each Registry.Listen address, like net.Listen. It may return an existing
	// socket that already has pending connections. If nil, Network.Listen is used.
	ListenRegistry func(network, address string) (net.Listener, error)

	PeerListen string // "ip:port" for connections from other nodes. Default "[::]:5947"
	// PeerAdvertise is the "ip:port" at which other nodes reach PeerListen. Port 0 means the listener's port. If empty,
	// it is derived from PeerListen; see findAddress.
	PeerAdvertise  string
	DiskBytes      int64  // size of DataDir's file system, for status reports; 0 if unknown
	MetricsListen  string // "ip:port" that serves only /metrics. Default "": disabled
	AdminListen    string // "ip:port" of the HTTP admin API, or "" to disable. Default "127.0.0.1:5080"
	AdminSocket    string // path of the admin API's unix socket. Default "": none
	AdminTokenFile string // file containing the token for HTTP writes; if empty, HTTP is read-only

	Partitions int // number of ring partitions; must match on all nodes and never change. Default 4096
	Trust      trust.Config
	Gossip     gossip.Config
	Hosts      hosts.Config
	Store      blobstore.Config
	Peers      peers.Config
	Transfer   transfer.Config
	Mirror     mirror.Config
	Hosted     hosted.Config
	Replicas   replicas.Config // Grace and RepairDelay are set from Hosted.Grace and Gossip.HoldDown
	Catalog    catalog.Config
	Rollout    rollout.Config

	Egress Egress // whether the node may contact the upstreams. Default EgressYes
	// AnonymousWrites allows unauthenticated pushes while the farm has no users. Without it, such pushes are allowed
	// only until the node receives or issues a join token. Default false.
	AnonymousWrites bool
	// BackupDir is where a timer outside the node stores backups. The node only expects them. Default "": none.
	BackupDir string
	// BackupMaxAge is the age at which the last backup is overdue; 0 disables all reports about backups. Default 36 h.
	BackupMaxAge time.Duration
	// FastStartExclude lists repositories for which this host does not fetch unpacked layers. Default: none.
	FastStartExclude []string
	// HostFiles is the host's root directory, used to check the engine's configuration. If nil, the check is skipped.
	HostFiles fs.FS
	// HostsDir is the directory of the hosts.toml files installed by the Helm chart. If set, it is checked instead of
	// HostFiles.
	HostsDir string
	// InPod indicates that the node runs in Kubernetes. Troubleshooting messages then suggest kubectl commands.
	InPod bool
	// InDemo indicates that the node belongs to a demo, so its status does not mention the lack of a container engine.
	InDemo bool
	// UnrestrictedPlacement indicates that Kubernetes may schedule this server on any cluster node. Setting it triggers
	// a security warning.
	UnrestrictedPlacement bool
	// StopGrace is how long active responses have to finish during shutdown. Default 20 s.
	StopGrace time.Duration
}

// RegistryTLS configures TLS for the registry's non-loopback connections.
type RegistryTLS struct {
	Mode              TLSMode // "" means TLSOff
	CertFile, KeyFile string  // certificate chain and key in PEM, for mode TLSFiles
}

// A TLSMode selects the registry's certificate.
type TLSMode string

// The values of TLSMode.
const (
	TLSOff   TLSMode = "off"
	TLSFiles TLSMode = "files" // the certificate in RegistryTLS.CertFile
	TLSFarm  TLSMode = "farm"  // a certificate issued by the farm's CA
)

// An Egress specifies whether a node may contact upstreams.
type Egress string

// The values of Egress.
const (
	EgressYes Egress = "yes"
	EgressNo  Egress = "no"
)

// Default returns the configuration of a node that mirrors Docker Hub, with its data in dir.
func Default(dir string) Config {
	registry := registryapi.Default()
	registry.Listen = []string{"127.0.0.1:5000"}

	return Config{
		DataDir:     dir,
		Version:     "dev",
		Network:     hostnet.OS{},
		Registry:    registry,
		PeerListen:  "[::]:5947",
		AdminListen: "127.0.0.1:5080",
		Partitions:  ring.DefaultPartitions,
		Gossip:      gossip.Default(),
		Hosts:       hosts.Default(),
		Store:       blobstore.Default(dir),
		Peers:       peers.Default(),
		Transfer:    transfer.Default(),
		Mirror:      mirror.Default(),
		Hosted:      hosted.Default(),
		Replicas:    replicas.Default(""),
		Catalog:     catalog.Default(),
		Rollout:     rollout.Default(),
		Egress:      EgressYes,
		StopGrace:   20 * time.Second,

		BackupMaxAge: 36 * time.Hour,
	}
}

// Validate checks c and returns all problems as a joined error. The nested component configurations are validated by
// Open instead.
func (c Config) Validate() error {
	var errs []error
	bad := func(format string, args ...any) { errs = append(errs, fmt.Errorf("node: "+format, args...)) }

	if c.DataDir == "" {
		bad("no data directory is configured")
	}
	if len(c.Registry.Listen) == 0 {
		bad("no listen address is configured for the registry")
	}
	if c.Partitions < 1 {
		bad("the number of partitions must be at least 1, got %d", c.Partitions)
	}

	for name, a := range map[string]string{
		"peer":           c.PeerListen,
		"peer advertise": cmp.Or(c.PeerAdvertise, c.PeerListen),
	} {
		if _, _, err := net.SplitHostPort(a); err != nil {
			bad("%s address %q: %w", name, a, err)
		}
	}

	if _, ok := c.Mirror.Upstreams[c.Registry.Names.Default]; !ok {
		bad("default upstream %q is not a configured upstream", c.Registry.Names.Default)
	}
	if _, ok := c.Mirror.Upstreams[c.Hosted.Prefix]; ok {
		bad("hosted prefix %q conflicts with an upstream of the same name", c.Hosted.Prefix)
	}
	if c.Hosted.CollectInterval < 0 || c.Hosted.Grace < 0 {
		bad("garbage collection interval (%v) and grace period (%v) must not be negative",
			c.Hosted.CollectInterval, c.Hosted.Grace)
	}

	return errors.Join(errs...)
}

func (c Config) complete() Config {
	if c.Name == "" {
		c.Name = hostName()
	}

	c.Store.Dir = c.DataDir
	c.Gossip.AddressFile = filepath.Join(c.DataDir, addressesFile)
	c.Replicas.Grace = c.Hosted.Grace
	c.Replicas.RepairDelay = c.Gossip.HoldDown
	c.Mirror.HostedPrefix = c.Hosted.Prefix
	c.Mirror.SmallLayerMax = c.Transfer.InlineMax
	c.Registry.Names.HostedPrefix = c.Hosted.Prefix
	c.Registry.Names.Upstreams = slices.Sorted(maps.Keys(c.Mirror.Upstreams))

	c.Gossip.Network = c.Network
	c.Registry.Network = c.Network
	c.Rollout.Network = c.Network
	c.Peers.Dial = peers.Dialer(c.Network)
	c.Mirror.Upstreams = maps.Clone(c.Mirror.Upstreams) // don't modify the caller's map
	for name, u := range c.Mirror.Upstreams {
		u.Client.Network = c.Network
		c.Mirror.Upstreams[name] = u
	}

	return c
}

// hostName returns the short host name. It omits the domain because DHCP may change it.
func hostName() string {
	name, _ := os.Hostname() // on error, the node's ID is displayed instead
	name, _, _ = strings.Cut(name, ".")
	return name
}
