package config

import (
	"strings"
	"time"

	"github.com/pullonce/pullonce/node"
)

// Key describes a configuration key.
type Key struct {
	Path    string // such as "registry.listen"; <name> is a placeholder for an upstream name
	Env     string // environment variable, such as "P2PD_REGISTRY_LISTEN"
	Flag    string // flag name without leading dashes; "" if there is none
	Unit    string // syntax of the value
	Default string // default value, or a description if it depends on the host or other keys
	Help    string // description in full sentences

	field field
}

// Keys returns all keys in documentation order.
func Keys() []Key {
	return append(defaults().keys(), newUpstream("<name>").keys("<name>")...)
}

// keys returns the configuration keys, bound to the fields of s. Per-upstream keys are not included.
func (s *settings) keys() []Key { //nolint:funlen // a table
	n := &s.Node
	r := &s.Node.Registry

	return complete([]Key{
		{
			Path:    "data_dir",
			Flag:    "data-dir",
			field:   pathField(&n.DataDir),
			Default: rootDataDir + " for root and the directory's owner, otherwise " + userDataDir,
			Help: "Directory that stores blobs, the index and the node's identity. Each node needs its own " +
				"directory.",
		},
		{
			Path:    "name",
			Flag:    "name",
			field:   single(&n.Name, "text", label(false)),
			Default: "the host name",
			Help: "Display name of the node. If the name changes, the node assumes that it was cloned and creates a " +
				"new identity. In that case, a server also backs up and resets its copy of the catalog. Set this key " +
				"if the host name is not stable, for example in a container.",
		},
		{
			Path:  "zone",
			Flag:  "zone",
			field: single(&n.Zone, "text", label(false)),
			Help: "Location of the host, such as a rack or data center. Each layer is transferred into a zone once " +
				"and then shared between the nodes in that zone.",
		},
		{
			Path:  "cluster_dns",
			field: single(&s.ClusterDNS.Server, "ip:port", optional(advertiseAddress)),
			Help: "DNS server that resolves Kubernetes Service names (names that end in .svc, optionally followed by " +
				"the value of `cluster_domain`). All other names use the host's resolver. The Helm chart " +
				"sets this key.",
		},
		{
			Path:  "cluster_domain",
			field: single(&s.ClusterDNS.Domain, "domain", hostName),
			Help:  "DNS domain of the Kubernetes cluster. Used together with `cluster_dns`.",
		},

		{
			Path:  "registry.listen",
			Flag:  "registry-listen",
			field: list(&r.Listen, "ip:port", listenAddress),
			Help: "Addresses on which the node serves the registry API to container engines. The first address " +
				"must serve plain HTTP on loopback. If the list includes 127.0.0.1 or 0.0.0.0, the node also listens " +
				"on [::1], so that another program cannot intercept requests to localhost.",
		},
		{
			Path:  "registry.hosts",
			field: list(&r.Hosts, "host names", hostName),
			Help: "Additional host names that clients may use to reach the registry. The name `localhost` and the " +
				"addresses in `registry.listen` are always allowed. Requests for other names are rejected with " +
				"status 421 to prevent DNS rebinding attacks.",
		},
		{
			Path:  "registry.container_port",
			Flag:  "registry-container-port",
			field: intField(&r.ContainerPort, 0, 65535),
			Help: "Registry port for engines and builders that run inside containers on this host. The port is open " +
				"on all host addresses and does not use TLS. It does not accept pushes, and it rejects all " +
				"connections from other machines. Set to 0 to disable the port.",
		},
		{
			Path:  "registry.shutdown_grace",
			field: durationField(&n.StopGrace, 0),
			Help:  "How long the node waits for active transfers to finish when it shuts down.",
		},
		{
			Path:    "registry.tls.mode",
			field:   enumField(&n.RegistryTLS.Mode, node.TLSOff, node.TLSFiles, node.TLSFarm),
			Default: "`files` if `registry.tls.cert_file` is set, otherwise unset",
			Help: "TLS mode for the registry's non-loopback addresses. Required if `registry.listen` includes such " +
				"an address. The `files` mode uses the certificate in `registry.tls.cert_file`. The `farm` mode, " +
				"available only on servers, uses a certificate from the farm's CA, which clients must trust. The " +
				"`off` mode disables encryption and is safe only on trusted networks.",
		},
		{
			Path:  "registry.tls.cert_file",
			field: pathField(&n.RegistryTLS.CertFile),
			Help: "PEM file that contains the registry's certificate chain. The node reloads the file when it " +
				"changes.",
		},
		{
			Path:  "registry.tls.key_file",
			field: pathField(&n.RegistryTLS.KeyFile),
			Help:  "PEM file that contains the private key for the certificate in `registry.tls.cert_file`.",
		},

		{
			Path:  "peer.listen",
			Flag:  "peer-listen",
			field: single(&n.PeerListen, "ip:port", farmListenAddress),
			Help: "Address to listen on for connections from other nodes. Use `[::]:port` or `:port` to listen on " +
				"all IPv4 and IPv6 addresses.",
		},
		{
			Path: "peer.advertise",
			Flag: "peer-advertise",
			field: single(&n.PeerAdvertise, "ip:port",
				optional(advertiseAddress)),
			Default: "peer.listen, or the local address used to reach the farm",
			Help:    "Address that other nodes use to connect to this node's peer port.",
		},
		{
			Path:  "peer.encrypt_layers",
			field: single(&n.Peers.EncryptLayers, "true or false", parseBool),
			Help: "Experimental. Whether to encrypt layer transfers between nodes. If this key is `false` on both " +
				"the sending and the receiving node, they transfer large layers unencrypted. This saves CPU, but " +
				"anyone on the network path can read the layers, including those of private images.",
		},

		{
			Path:  "gossip.listen",
			Flag:  "gossip-listen",
			field: single(&n.Gossip.Listen, "ip:port", farmListenAddress),
			Help: "Address to listen on for gossip (UDP and TCP), which nodes use to discover each other. Omit the " +
				"IP address, as in `:5946`, to listen on all addresses.",
		},
		{
			Path: "gossip.advertise",
			Flag: "gossip-advertise",
			field: single(&n.Gossip.Advertise, "ip:port",
				optional(advertiseAddress)),
			Default: "gossip.listen, or the local address used to reach the farm",
			Help:    "Address that other nodes use to connect to this node's gossip port.",
		},
		{
			Path:  "gossip.hold_down",
			field: durationField(&n.Gossip.HoldDown, time.Second),
			Help: "How long the farm waits before it reassigns an offline node's blobs to other nodes. If the node " +
				"restarts within this time, no blobs are moved.",
		},
		{
			Path:  "gossip.forget_after",
			field: durationField(&n.Hosts.ForgetAfter, time.Second),
			Help: "How long `p2pctl status` continues to list a missing host. If you add and remove hosts " +
				"frequently, set this to a few minutes on all hosts. If the value is less than one hour, no alarm is " +
				"raised when a host is missing.",
		},
		{
			Path:  "join",
			Flag:  "join",
			field: list(&n.Gossip.Seeds, "host:port", seedAddress),
			Help: "Addresses of existing nodes to contact when joining the farm. The node retries until one of them " +
				"responds. The list may include the node's own address. If the list is empty, the node starts a " +
				"new farm.",
		},

		{
			Path:  "metrics.listen",
			Flag:  "metrics-listen",
			field: single(&n.MetricsListen, `ip:port, or "" to disable`, optional(listenAddress)),
			Help:  "Address of an HTTP listener that serves only /metrics, for scraping from another host.",
		},

		{
			Path:  "admin.listen",
			Flag:  "admin-listen",
			field: single(&n.AdminListen, `ip:port, or "" to disable`, optional(listenAddress)),
			Help:  "Address of the HTTP listener that serves /livez, /readyz, /metrics and the admin API.",
		},
		{
			Path:  "admin.socket",
			Flag:  "admin-socket",
			field: single(&n.AdminSocket, `path, or "" to disable`, anyText),
			Default: "/run/p2pd/p2pd.sock in a system-wide installation; " +
				"otherwise <data_dir>/p2pd.sock",
			Help: "Path of the Unix socket that p2pctl uses to access the admin API. An installation is system-wide " +
				"if it meets two conditions: /run/p2pd exists, and /var/lib/p2pd is either the data directory or " +
				"owned by the non-root user that runs p2pd.",
		},
		{
			Path:  "admin.token_file",
			field: pathField(&n.AdminTokenFile),
			Help: "File that contains the token required to make changes through the admin API over HTTP. Clients " +
				"send it as `Authorization: Bearer TOKEN`. If unset, changes can be made only through the Unix " +
				"socket, which requires no token.",
		},

		{
			Path:  "trust.token",
			field: single(&n.Trust.Token, "token", anyText),
			Help:  "Server or agent token. Cannot be combined with `trust.token_file`.",
		},
		{
			Path:  "trust.token_file",
			Flag:  "token-file",
			field: pathField(&n.Trust.TokenFile),
			Help: "File that contains a server or agent token from `p2pctl init` or `p2pctl token create`. The token " +
				"determines which farm the node joins and in which role. A new token takes effect within seconds if " +
				"the node can read the file. A server needs the file each time it starts, and waits until the file " +
				"is available. An agent needs the file only to join the farm. If neither a token nor the `join` key " +
				"is set, the node runs as a single-server farm.",
		},

		{
			Path:  "hosted.prefix",
			field: single(&n.Hosted.Prefix, `name containing a dot, or "" to disable pushes`, optional(hostedPrefix)),
			Help: "Name prefix for repositories that are pushed to the farm, such as farm.internal in " +
				"farm.internal/team/app. Must differ from all upstream names and be the same on all nodes.",
		},
		{
			Path:  "hosted.anonymous_writes",
			field: single(&n.AnonymousWrites, "true or false", parseBool),
			Help: "Allows any process on any host to push and delete hosted images. Applies only while the farm has " +
				"no user accounts. Set this on all servers. A standalone node without a token behaves as if this " +
				"were enabled.",
		},
		{
			Path:  "hosted.copies",
			field: intField(&n.Replicas.Copies, 1, 16),
			Help: "Number of servers that store each pushed blob. If the farm has fewer servers, every server stores " +
				"a copy. Must be the same on all nodes.",
		},
		{
			Path:  "hosted.min_copies",
			field: intField(&n.Replicas.MinCopies, 1, 16),
			Help: "Number of servers that must store a blob before a push or drain succeeds. If the farm has fewer " +
				"servers, a push requires all of them. Defaults to 1 if `hosted.copies` is 1. Must be the same on " +
				"all servers.",
		},
		{
			Path:  "hosted.max_size",
			field: shareField(&s.hostedMax),
			Help: "Maximum disk space for hosted blobs and uploads on this node, in addition to the cache. If set to " +
				"0, the only limit is the free space required by `hosted.min_free`. Hosted blobs are never evicted.",
		},
		{
			Path:  "hosted.min_free",
			field: shareField(&s.hostedFree),
			Help: "Minimum free disk space required to accept pushes. The node evicts cached blobs to make room " +
				"before it rejects a push.",
		},
		{
			Path:  "hosted.max_blob_size",
			field: single(&n.Store.MaxBlobSize, sizeUnit+", or 0 for no limit", parseBytes),
			Help:  "Maximum size of a pushed blob.",
		},
		{
			Path:  "hosted.repair_rate",
			field: rateField(&n.Replicas.RepairRate),
			Help:  "Maximum rate at which this server fetches missing replicas from other servers.",
		},
		{
			Path:  "catalog.expect",
			field: single(&n.Catalog.Expect, "number", intInRange(0, 100)),
			Help: "Number of servers that must be connected to each other before they bootstrap the catalog. If set " +
				"to 0, the node expects three servers when the `join` key is set, and one server otherwise. Set this " +
				"key if you use `join` with only one or two servers.",
		},
		{
			Path:  "hosted.stale_tag_ttl",
			field: single(&n.Hosted.StaleTagTTL, "duration, or 0 to disable", zeroOrDurationAtLeast(time.Second)),
			Help: "How long hosted tags continue to resolve to their last known digest after the catalog loses " +
				"quorum. After this period, requests for hosted tags fail with status 503.",
		},
		{
			Path: "hosted.retention",
			field: rules(&n.Hosted.Retention,
				"list of rules (written as JSON if set in an environment variable)", retentionSyntax()),
			Help: "[Retention rules](hosted.md#retention) that remove old hosted tags and digests. If there are no " +
				"rules, all tags and digests are kept. Must be the same on all servers.",
		},
		{
			Path: "hosted.on_push",
			field: rules(&n.Rollout.OnPush,
				"list of rules (written as JSON if set in an environment variable)", onPushSyntax()),
			Help: "Rules that preload an image on hosts or call a webhook [after a push](hosted.md#after-a-push). " +
				"Must be the same on all servers.",
		},
		{
			Path:  "warm.keep",
			field: list(&n.Rollout.Keep, "images", imageName),
			Help: "Images to [keep preloaded](rollouts.md#keep-images-warm) on all hosts, including hosts that join " +
				"later. When a tag changes, the new image is preloaded. Must be the same on all servers. Agents " +
				"ignore this key.",
		},
		{
			Path:  "fast_start.expected",
			field: switchField(&n.Rollout.ExpectFastStart, "yes", "no"),
			Help: "Experimental. If set to `yes`, `p2pctl status` warns when [fast start](fast-start.md) is not " +
				"active on this host. The Helm chart sets this key.",
		},
		{
			Path:  "fast_start.exclude",
			field: list(&n.FastStartExclude, "repositories", imageName),
			Help: "Experimental. Repositories to exclude from fast start on this host. The container engine unpacks " +
				"their layers as usual. The Helm chart excludes the agent's own image.",
		},
		{
			Path:  "hosted.gc_interval",
			field: single(&n.Hosted.CollectInterval, "duration, or 0 to disable", zeroOrDurationAtLeast(time.Minute)),
			Help: "How often garbage collection removes hosted blobs that no manifest references. To run it " +
				"immediately, use `p2pctl image prune`.",
		},
		{
			Path:  "hosted.gc_grace",
			field: durationField(&n.Hosted.Grace, 10*time.Minute),
			Help: "How long garbage collection keeps a pushed blob that no manifest references. Must be at least " +
				"10m, and longer than your slowest image push.",
		},

		{
			Path:  "backup.dir",
			field: single(&n.BackupDir, "absolute path", optional(absolutePath)),
			Help: "Directory to which a systemd timer [backs up](offline.md#back-up-and-restore) the farm every " +
				"day. Its parent must exist. Agents ignore this key.",
		},
		{
			Path:  "backup.max_age",
			field: single(&n.BackupMaxAge, "duration, or 0 to disable", zeroOrDurationAtLeast(time.Minute)),
			Help: "Age at which a server reports the farm's last `p2pctl backup` as overdue. If it is 0 on all " +
				"servers, a farm that was never backed up is not reported either.",
		},

		{
			Path:  "cache.max_size",
			Flag:  "cache-max-size",
			field: shareField(&s.cacheMax),
			Help: "Maximum size of the cache. Downloads in progress can temporarily exceed this limit, but the free " +
				"space requirement in `cache.min_free` still applies.",
		},
		{
			Path:  "cache.min_free",
			field: shareField(&s.cacheFree),
			Help: "Amount of disk space to keep free. If free space falls below this value, the node evicts layers " +
				"until enough space is free or the cache has shrunk to `cache.floor`.",
		},
		{
			Path:  "cache.floor",
			field: shareField(&s.cacheFloor),
			Help: mayChange +
				"Amount of cached data that the node may keep even when free disk space is below `cache.min_free`. " +
				"The node ignores this setting when less than 10% of the disk is free. Preloaded and pinned " +
				"images do not count toward this amount. If set to 0, a node that is low on disk space serves " +
				"layers without caching them.",
		},

		{
			Path:  "limits.peer_upload",
			field: rateField(&n.Peers.Upload),
			Help:  "Maximum rate at which this node uploads to other nodes.",
		},
		{
			Path:  "limits.peer_download",
			field: rateField(&n.Peers.Download),
			Help:  "Maximum rate at which this node downloads from other nodes.",
		},
		{
			Path:  "limits.upstream",
			field: rateField(&n.Mirror.UpstreamRate),
			Help:  "Maximum combined rate at which this node downloads from all upstreams.",
		},
		{
			Path:  "limits.buffer_memory",
			field: single(&n.Transfer.Budget, sizeUnit, bytesAtLeast(16<<20)),
			Help: "Maximum memory used to buffer incoming layer data. The node can use up to 50% more memory to " +
				"buffer outgoing data. The same limit applies separately to the buffers for blobs that the node " +
				"serves without caching them. The value must be at least 16MiB.",
		},

		{
			Path:  "default_upstream",
			field: single(&r.Names.Default, "name of an upstream", upstreamName),
			Help: "Upstream to use for image names that do not include a registry. Must be docker.io or another " +
				"mirrored registry.",
		},
		{
			Path:    "builtin_upstreams",
			field:   list(&s.builtinUpstreams, "registries", upstreamName),
			Default: "well-known registries",
			Help: "Registries that are [mirrored](#which-registries-are-mirrored) even if they have no entry in " +
				"`upstreams`. Setting this key replaces the default list. Use `[]` to disable the built-in upstreams.",
		},
		{
			Path:  "egress",
			field: enumField(&n.Egress, node.EgressYes, node.EgressNo),
			Help: "Whether this node downloads from upstream registries. If set to `no`, it routes its downloads " +
				"through other nodes. This setting is [not a firewall](#hosts-without-internet-access).",
		},
		{
			Path:  "prefetch",
			field: single(&n.Mirror.Prefetch, "true or false", parseBool),
			Help: mayChange +
				"Whether to prefetch an image's subsequent layers when a client requests a layer. The node " +
				"prefetches any small layers (up to 256 KiB) among the next 16 layers. It also prefetches up to " +
				"seven larger layers, unless the upstream or the network is slow.",
		},

		{
			Path:  "log.level",
			Flag:  "log-level",
			field: single(&s.Log.Level, "debug, info, warn or error", parseLevel),
			Help:  "Minimum severity of messages to log.",
		},
		{
			Path:  "log.format",
			field: enumField(&s.Log.Format, "auto", "text", "json"),
			Help:  "Log format. `auto` selects text when logging to a terminal, and JSON otherwise.",
		},
	})
}

// complete fills in each key's Env and Unit fields and returns keys. An empty Default is set to the key's current
// value, or to "none".
func complete(keys []Key) []Key {
	for i := range keys {
		k := &keys[i]
		k.Env = envName(k.Path)
		k.Unit = k.field.unit
		if k.Default == "" {
			k.Default = k.field.text()
		}
		if k.Default == "" {
			k.Default = "none"
		}
	}
	return keys
}

// envName returns a key's environment variable: P2PD_ followed by the uppercased path, with separators replaced by _.
func envName(path string) string {
	return "P2PD_" + strings.Map(func(r rune) rune {
		letter := r >= 'A' && r <= 'Z'
		digit := r >= '0' && r <= '9'
		if letter || digit || r == '<' || r == '>' {
			return r
		}
		return '_'
	}, strings.ToUpper(path))
}

// mayChange is prepended to the help text of unstable keys, which expose implementation details.
// scripts/check-compatibility.sh allows these keys to change between releases.
const mayChange = "May change: this key can be renamed or removed in any release. "
