package config

import (
	"strings"
	"time"

	"github.com/pullonce/pullonce/node"
)

// Key is one key of the configuration.
type Key struct {
	Path    string // in the file, such as "registry.listen"; <name> stands for the name of an upstream
	Env     string // variable in the environment, such as "P2PD_REGISTRY_LISTEN"
	Flag    string // without dashes; "" if the key has no flag
	Unit    string // syntax of the value
	Default string // as written in the file, or in words where it depends on the host or on other keys
	Help    string // meaning, in full sentences

	field field
}

// Keys returns all keys in the order of the documentation.
func Keys() []Key {
	return append(defaults().keys(), newUpstream("<name>").keys("<name>")...)
}

// keys returns all keys except those of upstreams. Their fields are fields of s. It is long because it is a table.
func (s *settings) keys() []Key { //nolint:funlen // a table
	n, r := &s.Node, &s.Node.Registry
	return complete([]Key{
		{
			Path: "data_dir", Flag: "data-dir", field: pathField(&n.DataDir),
			Default: rootDataDir + " for root and for its owner, else " + userDataDir,
			Help:    "Directory for blobs, the index and the node's identity. Two nodes cannot share it.",
		},
		{
			Path: "name", Flag: "name", field: single(&n.Name, "text", label(false)), Default: "the host name",
			Help: "Display name of the node. If the name changes, the node gets a new identity and a server sets its " +
				"catalog aside, which makes cloned machines work. Set it if the host name is not stable, as in a " +
				"container.",
		},
		{
			Path: "zone", Flag: "zone", field: single(&n.Zone, "text", label(false)),
			Help: "Location of the host, such as a data center. A layer enters each zone once and is shared within it.",
		},
		{
			Path: "cluster_dns", field: single(&s.ClusterDNS.Server, "ip:port", optional(advertiseAddress)),
			Help: "DNS server for Kubernetes Service names, which end in .svc, with or without cluster_domain. All " +
				"other names use the host's resolver. The Helm chart sets it.",
		},
		{
			Path: "cluster_domain", field: single(&s.ClusterDNS.Domain, "domain", hostName),
			Help: "Domain of the Kubernetes cluster, for cluster_dns.",
		},

		{
			Path: "registry.listen", Flag: "registry-listen", field: list(&r.Listen, "ip:port", listenAddress),
			Help: "Addresses of the registry that container engines pull from. " +
				"A port on 127.0.0.1 or 0.0.0.0 is also " +
				"opened on [::1], so that localhost cannot reach another program.",
		},
		{
			Path: "registry.hosts", field: list(&r.Hosts, "host name", hostName),
			Help: "Additional host names that clients may use for the registry. localhost and the addresses in " +
				"registry.listen are always allowed. Requests for other names get status 421, " +
				"which protects against DNS rebinding by web pages.",
		},
		{
			Path: "registry.container_port", Flag: "registry-container-port",
			field: intField(&r.ContainerPort, 0, 65535),
			Help: "Port that engines and builders in this host's containers can pull from, on any of the host's " +
				"addresses. It has no TLS, and rejects pushes and connections from other machines. 0: disabled.",
		},
		{
			Path: "registry.shutdown_grace", field: durationField(&n.StopGrace, 0),
			Help: "How long in-flight responses have to finish when the node stops.",
		},
		{
			Path: "registry.tls.mode", field: wordField(&n.RegistryTLS.Mode, node.TLSOff, node.TLSFiles, node.TLSFarm),
			Default: "none; files if registry.tls.cert_file is set",
			Help: "TLS for the registry's non-loopback addresses; required if there are any. " +
				"files: use the certificate " +
				"in registry.tls.cert_file. farm: use a certificate from the farm's own CA, " +
				"which clients must trust; " +
				"only servers have one. off: no encryption, for trusted networks only.",
		},
		{
			Path: "registry.tls.cert_file", field: pathField(&n.RegistryTLS.CertFile),
			Help: "Certificate chain of the registry, PEM. It is reloaded when it changes.",
		},
		{
			Path: "registry.tls.key_file", field: pathField(&n.RegistryTLS.KeyFile),
			Help: "Private key of the certificate, PEM.",
		},

		{
			Path: "peer.listen", Flag: "peer-listen", field: single(&n.PeerListen, "ip:port", farmListenAddress),
			Help: "Address for connections from other nodes. " +
				"[::]:port or :port stands for all IPv4 and IPv6 addresses.",
		},
		{
			Path: "peer.advertise", Flag: "peer-advertise", field: single(&n.PeerAdvertise, "ip:port",
				optional(advertiseAddress)), Default: "peer.listen, or the address of the route to the farm",
			Help: "Address at which other nodes reach peer.listen.",
		},
		{
			Path: "peer.encrypt_layers", field: single(&n.Peers.EncryptLayers, "true or false", parseBool),
			Help: "Experimental. With false on both hosts, large layers travel between them unencrypted, " +
				"which needs less CPU. Anybody on the path can then read them, including private ones.",
		},

		{
			Path: "gossip.listen", Flag: "gossip-listen", field: single(&n.Gossip.Listen, "ip:port", farmListenAddress),
			Help: "Address for gossip over UDP and TCP, which nodes use to discover each other. " +
				":port stands for all addresses.",
		},
		{
			Path: "gossip.advertise", Flag: "gossip-advertise", field: single(&n.Gossip.Advertise, "ip:port",
				optional(advertiseAddress)), Default: "gossip.listen, or the address of the route to the farm",
			Help: "Address at which other nodes reach gossip.listen.",
		},
		{
			Path: "gossip.hold_down", field: durationField(&n.Gossip.HoldDown, time.Second),
			Help: "How long an absent node keeps its partitions of the ring. " +
				"A restart within this time moves no blobs.",
		},
		{
			Path: "gossip.forget_after", field: durationField(&n.Hosts.ForgetAfter, time.Second),
			Help: "How long a missing host stays in the status. If hosts come and go often, " +
				"set it to a few minutes on " +
				"all hosts: below an hour, a missing host raises no alarm.",
		},
		{
			Path: "join", Flag: "join", field: list(&n.Gossip.Seeds, "host:port", seedAddress),
			Help: "Seed nodes of the farm to join, which are tried until one responds. " +
				"The list may include this node. " +
				"Without it, the node starts a farm of its own.",
		},

		{
			Path: "metrics.listen", Flag: "metrics-listen",
			field: single(&n.MetricsListen, `ip:port, "": none`, optional(listenAddress)),
			Help:  "Address of an HTTP server that serves only /metrics, for a Prometheus on another host.",
		},

		{
			Path: "admin.listen", Flag: "admin-listen",
			field: single(&n.AdminListen, `ip:port, "": none`, optional(listenAddress)),
			Help:  "Address of the HTTP server with /livez, /readyz, /metrics and the admin API.",
		},
		{
			Path: "admin.socket", Flag: "admin-socket", field: single(&n.AdminSocket, `path, "": none`, anyText),
			Default: "<data_dir>/p2pd.sock; /run/p2pd/p2pd.sock under the package, " +
				"and for data_dir /var/lib/p2pd where /run/p2pd exists",
			Help: "Path of the unix socket with the admin API, which p2pctl uses.",
		},
		{
			Path: "admin.token_file", field: pathField(&n.AdminTokenFile),
			Help: "File with the token that authorizes changes over HTTP: `Authorization: Bearer TOKEN`. Without it, " +
				"changes are possible only over the unix socket, which needs no token.",
		},

		{
			Path: "trust.token", Flag: "token", field: single(&n.Trust.Token, "token", anyText),
			Help: "The token itself, instead of trust.token_file; on the command line, " +
				"other users of the host can read it.",
		},
		{
			Path: "trust.token_file", Flag: "token-file", field: pathField(&n.Trust.TokenFile),
			Help: "File with the server token or an agent token, from `p2pctl init` or `p2pctl token create`. The " +
				"token decides the farm and the role of the node. A new token takes effect within seconds, " +
				"if the node can read the file. A server " +
				"needs the file at each start, and waits for it. An agent needs it only to join. " +
				"Without a token and without join, the node is the only server of its own farm.",
		},

		{
			Path:  "hosted.prefix",
			field: single(&n.Hosted.Prefix, `name with a dot, "": nothing can be pushed`, optional(hostedPrefix)),
			Help: "First element of the names of hosted repositories, such as farm.internal/team/app. " +
				"It must not be the name of an upstream, and must be the same on all nodes.",
		},
		{
			Path: "hosted.anonymous_writes", field: single(&n.AnonymousWrites, "true or false", parseBool),
			Help: "Lets every process on every host push and delete hosted images while the farm has no users. " +
				"Set it on all servers. A single node without a token always allows this.",
		},
		{
			Path: "hosted.copies", field: intField(&n.Replicas.Copies, 1, 16),
			Help: "Number of servers that keep each pushed blob. A farm with fewer servers keeps it on all of them. " +
				"It must be the same on all nodes.",
		},
		{
			Path: "hosted.min_copies", field: intField(&n.Replicas.MinCopies, 1, 16),
			Help: "Number of servers that must have a blob before a push or a drain succeeds. In a farm with fewer " +
				"servers, a push needs all of them. The default is 1 if hosted.copies is 1. It must be the same on " +
				"all servers.",
		},
		{
			Path: "hosted.max_size", field: shareField(&s.hostedMax),
			Help: "Maximum size of hosted blobs and uploads on this node, in addition to the cache. " +
				"0: only hosted.min_free limits it. Hosted blobs are never evicted.",
		},
		{
			Path: "hosted.min_free", field: shareField(&s.hostedFree),
			Help: "Free disk space below which pushes are rejected. Cached blobs are evicted first.",
		},
		{
			Path: "hosted.max_upload", field: single(&n.Store.MaxUpload, sizeUnit+", 0: no limit", parseBytes),
			Help: "Maximum size of a pushed blob.",
		},
		{
			Path: "hosted.repair_rate", field: rateField(&n.Replicas.RepairRate),
			Help: "Maximum rate at which this server fetches missing replicas from other servers.",
		},
		{
			Path:  "catalog.expect",
			field: single(&n.Catalog.Expect, "number, 0: 3 with join, 1 without", intFrom(0, 100)),
			Help: "Number of servers that must see each other before they create the catalog. Set it if the farm has " +
				"only one or two servers and uses join.",
		},
		{
			Path:  "hosted.stale_tags",
			field: single(&n.Hosted.StaleTags, "duration, 0: never", zeroOrDurationFrom(time.Second)),
			Help: "How long hosted tags resolve to their last known digest after the catalog loses its quorum. After " +
				"that, requests get status 503.",
		},
		{
			Path:  "hosted.retention",
			field: rules(&n.Hosted.Retention, "list of rules; JSON in the environment", retentionSyntax()),
			Help: "Rules for removing old hosted tags and digests, see [retention](hosted.md#retention). " +
				"Without rules, everything is kept. It must be the same on all servers.",
		},
		{
			Path:  "hosted.on_push",
			field: rules(&n.Rollout.OnPush, "list of rules; JSON in the environment", onPushSyntax()),
			Help: "Hosts to warm and webhooks to call [after a push](hosted.md#after-a-push). " +
				"It must be the same on all servers.",
		},
		{
			Path: "warm.keep", field: list(&n.Rollout.Keep, "images", imageName),
			Help: "Images that [stay warm](rollouts.md#keep-images-warm) on all current and future hosts, " +
				"and follow their tags. It must be the same on all servers. Agents ignore it.",
		},
		{
			Path: "fast_start.expected", field: switchField(&n.Rollout.ExpectFastStart, "yes", "no"),
			Help: "Experimental. With `yes`, `p2pctl status` warns while this host lacks " +
				"[fast start](fast-start.md). The chart sets it.",
		},
		{
			Path: "fast_start.exclude", field: list(&n.FastStartExclude, "repositories", imageName),
			Help: "Experimental. Repositories whose layers this host's engine unpacks itself. " +
				"The chart lists the agent's own image.",
		},
		{
			Path:  "hosted.gc_interval",
			field: single(&n.Hosted.CollectEvery, "duration, 0: never", zeroOrDurationFrom(time.Minute)),
			Help: "Interval between garbage collections, which remove blobs that no manifest needs. `p2pctl image " +
				"prune` starts one immediately.",
		},
		{
			Path: "hosted.gc_grace", field: durationField(&n.Hosted.Grace, 10*time.Minute),
			Help: "How long garbage collection keeps a pushed blob that no manifest needs. " +
				"It must be longer than the " +
				"slowest push, from its first layer to its manifest. At least 10m.",
		},

		{
			Path: "cache.max_size", Flag: "cache-max-size", field: shareField(&s.cacheMax),
			Help: "Maximum size of the cache. Layers that are being downloaded may exceed it, " +
				"as far as `cache.min_free` allows.",
		},
		{
			Path: "cache.min_free", field: shareField(&s.cacheFree),
			Help: "Free disk space below which the cache shrinks to `cache.floor`.",
		},
		{
			Path: "cache.floor", field: shareField(&s.cacheFloor),
			Help: mayChange +
				"Size that the cache may keep even when less than `cache.min_free` is free, as long as 10% of the " +
				"disk is free. Warm and pinned images do not count against it. " +
				"0: layers then pass through without being cached.",
		},

		{
			Path: "limits.upload", field: rateField(&n.Peers.Upload),
			Help: "Maximum rate at which this node sends to peers.",
		},
		{
			Path: "limits.download", field: rateField(&n.Peers.Download),
			Help: "Maximum rate at which this node receives from peers.",
		},
		{
			Path: "limits.upstream", field: rateField(&n.Mirror.UpstreamRate),
			Help: "Maximum rate at which this node downloads from all upstreams together.",
		},
		{
			Path: "limits.memory", field: single(&n.Transfer.Budget, sizeUnit, bytesAtLeast(16<<20)),
			Help: "Maximum total size of the pieces that are being received. Outgoing pieces may use an additional " +
				"half of this. Blobs that pass through without being cached have a separate limit of the same " +
				"size. At least 16MiB.",
		},

		{
			Path: "default_upstream", field: single(&r.Names.Default, "name of an upstream", upstreamName),
			Help: "Upstream for image names without a registry. It must be docker.io or one of the upstreams.",
		},
		{
			Path: "builtin_upstreams", field: list(&s.builtinUpstreams, "registries", upstreamName),
			Default: "see the notes",
			Help: "Registries that are mirrored without an entry in upstreams. " +
				"A list replaces the default; [] disables them.",
		},
		{
			Path: "egress", field: wordField(&n.Egress, node.EgressYes, node.EgressNo),
			Help: "Whether this node may contact the upstreams. With no, other nodes download for it.",
		},
		{
			Path: "upstream_fallback", field: switchField(&n.Tracker.UpstreamFallback, "direct", "never"),
			Help: "What a node does when it cannot reach any other node. direct: download from the upstream itself. " +
				"never: fail the pull, for hosts that must not use the internet. " +
				"It also keeps the node from asking the upstream for ranges and stale tags.",
		},
		{
			Path: "prefetch", field: single(&n.Mirror.Prefetch, "true or false", parseBool),
			Help: mayChange +
				"When a client requests a layer, also fetch the image's next layers: the small layers (up to " +
				"256 KiB) among the next 16, and up to seven larger layers unless the upstream or the network is slow.",
		},
		{
			Path: "mirror_auth", field: single(&n.MirrorAuth, "bearer or off", mirrorAuth),
			Help: mayChange +
				"bearer: challenge all clients for a token from the default upstream, so that Docker's classic " +
				"image store can pull its private images through the farm. See the notes.",
		},

		{
			Path: "log.level", Flag: "log-level", field: single(&s.Log.Level, "debug, info, warn or error", parseLevel),
			Help: "Lowest level that is logged.",
		},
		{
			Path: "log.format", field: wordField(&s.Log.Format, "auto", "text", "json"),
			Help: "Format of the log. auto: text on a terminal, JSON elsewhere.",
		},
	})
}

// complete sets Env and Unit of each key in place, and returns keys. An empty Default becomes the field's current
// value, or "none".
func complete(keys []Key) []Key {
	for i := range keys {
		k := &keys[i]
		k.Env, k.Unit = envName(k.Path), k.field.unit
		if k.Default == "" {
			k.Default = k.field.text()
		}
		if k.Default == "" {
			k.Default = "none"
		}
	}
	return keys
}

// envName returns the variable for a key: P2PD_ and the path in upper case, with _ for all characters but letters and
// digits.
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

// mayChange begins the help of a key that names a mechanism. scripts/check-compatibility.sh does not freeze such keys.
const mayChange = "May change in any release. "
