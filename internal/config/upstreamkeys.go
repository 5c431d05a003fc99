package config

import (
	"time"

	"github.com/pullonce/pullonce/internal/auth"
)

// keys returns the keys for the named upstream, bound to the fields of u.
func (u *upstreamSettings) keys(name string) []Key { //nolint:funlen // a table
	c := &u.Client
	keys := []Key{
		{
			Path:    "url",
			field:   single(&c.URL, "URL", upstreamURL),
			Default: "https://registry-1.docker.io for docker.io, otherwise https://<name>",
			Help: "URL of the upstream registry. If all repositories are under one project, append `/v2/` and the " +
				"project name, as in `https://harbor.example.com/v2/proxy`. Otherwise, if the URL specifies another " +
				"host, that server must accept the upstream's name in the query parameter `ns`.",
		},
		{
			Path:  "tag_ttl",
			field: durationField(&u.TagTTL, 0),
			Help: "How long the farm caches tag lookups, tag lists and referrer lists. Set to 0s to query the " +
				"upstream every time.",
		},
		{
			Path:  "proxy",
			field: single(&c.Proxy, "URL", optional(proxyURL)),
			Default: "the value of HTTPS_PROXY or HTTP_PROXY in p2pd's environment, unless the host is listed " +
				"in NO_PROXY",
			Help: "HTTP, HTTPS or SOCKS5 proxy to use for requests to the upstream.",
		},
		{
			Path:  "no_proxy",
			field: list(&c.NoProxy, "hosts", anyText),
			Help:  "Hosts, domains and networks to connect to directly, bypassing the proxy.",
		},
		{
			Path:  "private_redirects",
			field: switchField(&c.PrivateRedirects, "allow", "refuse"),
			Help:  "Whether an upstream with a public address may redirect the node to private addresses.",
		},
		{
			Path:  "ca_file",
			field: pathField(&c.CAFile),
			Help: "PEM file with CA certificates to trust for this upstream, in addition to the system's CA " +
				"certificates.",
		},
		{
			Path:  "cert_file",
			field: pathField(&c.CertFile),
			Help: "PEM file with a client certificate for this upstream. As with other farm credentials, images " +
				"pulled with this certificate remain private unless they are listed in `shared`.",
		},
		{Path: "key_file", field: pathField(&c.KeyFile), Help: "PEM file with the client certificate's private key."},
		{
			Path:  "username",
			field: textField(&u.username),
			Help: "Username that the farm uses to log in to the upstream. If no credentials are configured, the farm " +
				"pulls anonymously.",
		},
		{
			Path:  "password_file",
			field: pathField(&u.passwordFile),
			Help: "File that contains the password or access token for `username`. Used for repositories that match " +
				"no rule in `credentials`.",
		},
		{
			Path: "credentials",
			field: rules(&u.credentials,
				"list of rules (written as JSON if set in an environment variable)", credentialSyntax()),
			Help: "Rules that select the farm's credentials for each repository. The first matching rule applies. " +
				"See [Credentials for upstreams](#credentials-for-upstreams).",
		},
		{
			Path:  "shared",
			field: shared(&u.Shared),
			Help: "Private repositories that any client of the farm may pull. Set to `true` to share all " +
				"repositories that the farm's credentials can access.",
		},
		{
			Path:  "auth_ttl",
			field: durationField(&u.AuthTTL, 0),
			Help: "How long the node caches a client's authorization for a private repository before checking with " +
				"the upstream again.",
		},
		{
			Path:  "auth_stale_ttl",
			field: durationField(&u.AuthStaleTTL, 0),
			Help: "How long a cached authorization remains valid beyond `auth_ttl` while the upstream is " +
				"unavailable. The client must present the same password or token, so engines that request a new " +
				"token for each pull do not benefit. If the upstream responds with status 429 (Too Many Requests), " +
				"the extra time does not apply to clients that use a token.",
		},
		{
			Path:    "auth_realm",
			field:   single(&c.AuthRealm, "URL", optional(realmURL)),
			Default: dockerHubRealm + " for docker.io, otherwise the URL that the upstream specifies",
			Help: "URL of the upstream's token service. Clients are directed to this URL to authenticate, and the " +
				"node may send the farm's credentials to it.",
		},
		{
			Path:    "auth_service",
			field:   textField(&c.AuthService),
			Default: dockerHubService + " for docker.io, otherwise none",
			Help:    "Service name that identifies the upstream in requests to its token service.",
		},
		{
			Path:  "timeout",
			field: durationField(&c.Timeout, time.Second),
			Help: "How long the node waits for an upstream that is sending no data. Clients also wait during this " +
				"time. Increase this value if a cache or virus scanner buffers entire layers before forwarding " +
				"them.",
		},
		{
			Path:  "max_concurrent",
			field: intField(&c.MaxConcurrent, 1, 10000),
			Help: "Maximum number of blobs that this node downloads from the upstream concurrently. The same limit " +
				"applies separately to all other requests to the upstream.",
		},
		{
			Path:  "rate",
			field: rateField(&c.BytesPerSecond),
			Help:  "Maximum rate at which this node downloads from the upstream.",
		},
		{
			Path:  "connections",
			field: intField(&u.Connections, 1, 64),
			Help: mayChange +
				"Maximum number of parallel connections used to download a single blob. The node opens additional " +
				"connections when one connection does not saturate the network link.",
		},
	}

	for i := range keys {
		keys[i].Path = "upstreams." + name + "." + keys[i].Path
	}
	return complete(keys)
}

// shared returns a field that holds a list of repository patterns. The field also accepts true for all repositories and
// false for none.
func shared(target *[]auth.Pattern) field {
	f := list(target, "patterns", auth.ParsePattern)
	f.unit = "true, false or list of patterns such as team/*"

	set := f.set
	f.set = func(texts []string) error {
		if len(texts) == 1 {
			if all, err := parseBool(texts[0]); err == nil && all {
				texts = []string{"*"}
			} else if err == nil {
				texts = nil
			}
		}
		return set(texts)
	}

	return f
}
