package config

import (
	"time"

	"github.com/pullonce/pullonce/internal/auth"
)

// keys returns the keys of an upstream with that name. Their fields are fields of u. It is long because it is a table.
func (u *upstreamSettings) keys(name string) []Key { //nolint:funlen // a table
	c := &u.Client
	keys := []Key{
		{
			Path: "url", field: single(&c.URL, "URL", upstreamURL),
			Default: "https://<name>; https://registry-1.docker.io for docker.io",
			Help: "URL of the registry. After `/v2/` it may name a project that all repositories belong to, " +
				"such as `https://harbor.example.com/v2/proxy`.",
		},
		{
			Path: "tag_ttl", field: durationField(&u.TagTTL, 0),
			Help: "How long the farm caches a tag's digest, and a list of tags or referrers. 0s: always query.",
		},
		{
			Path: "proxy", field: single(&c.Proxy, "URL", optional(proxyURL)),
			Default: "the service's HTTPS_PROXY or HTTP_PROXY, without the hosts in NO_PROXY",
			Help:    "Proxy for requests to the upstream: http, https or socks5.",
		},
		{
			Path: "no_proxy", field: list(&c.NoProxy, "hosts", anyText),
			Help: "Hosts, domains and networks that are reached without a proxy.",
		},
		{
			Path: "private_redirects", field: switchField(&c.PrivateRedirects, "allow", "refuse"),
			Help: "Whether an upstream with a public address may redirect the node to private addresses.",
		},
		{
			Path: "ca_file", field: pathField(&c.CAFile),
			Help: "CA certificates for this upstream, PEM, in addition to those of the host.",
		},
		{
			Path: "cert_file", field: pathField(&c.CertFile),
			Help: "Client certificate for this upstream, PEM. It is a credential of the farm, " +
				"so what it opens is private unless it is shared.",
		},
		{Path: "key_file", field: pathField(&c.KeyFile), Help: "Private key of that certificate, PEM."},
		{
			Path: "username", field: textField(&u.username),
			Help: "User name that the farm uses to log in to the upstream. Without it, the farm pulls anonymously.",
		},
		{
			Path: "password_file", field: pathField(&u.passwordFile),
			Help: "File with the password or access token of that user. " +
				"It is used where no rule in credentials matches.",
		},
		{
			Path:  "credentials",
			field: rules(&u.credentials, "list of rules; JSON in the environment", credentialSyntax()),
			Help:  "The farm's credentials, by repository. The first matching rule applies. See the notes.",
		},
		{
			Path: "shared", field: shared(&u.Shared),
			Help: "Private repositories that every client of the farm may read. " +
				"true: all repositories that the farm's credentials can read.",
		},
		{
			Path: "auth_ttl", field: durationField(&u.AuthTTL, 0),
			Help: "How long a client's permission to read a private repository is cached before the upstream is " +
				"queried " +
				"again.",
		},
		{
			Path: "auth_stale", field: durationField(&u.AuthStale, 0),
			Help: "How much longer the cached permission is used while the upstream is unreachable. " +
				"That helps only clients that send a password, because a token is new for each pull.",
		},
		{
			Path: "auth_realm", field: single(&c.AuthRealm, "URL", optional(realmURL)),
			Default: "from the upstream's challenge; " + dockerHubRealm + " for docker.io",
			Help: "Token service of the upstream. Clients are sent to it, " +
				"and it may receive the farm's credentials.",
		},
		{
			Path: "auth_service", field: textField(&c.AuthService),
			Default: "none; " + dockerHubService + " for docker.io",
			Help:    "Name of the upstream at the token service.",
		},
		{
			Path: "timeout", field: durationField(&c.Timeout, time.Second),
			Help: "How long a request to the upstream may go without receiving a byte. Clients wait that long too. " +
				"Raise it for a cache or virus scanner that sends nothing until it has the whole layer.",
		},
		{
			Path: "max_concurrent", field: intField(&c.MaxConcurrent, 1, 10000),
			Help: "Maximum number of concurrent blob downloads from the upstream on this node. " +
				"The same limit applies " +
				"separately to other requests.",
		},
		{
			Path: "rate", field: rateField(&c.BytesPerSecond),
			Help: "Maximum rate at which this node downloads from the upstream.",
		},
		{
			Path: "connections", field: intField(&u.Connections, 1, 64),
			Help: mayChange +
				"Maximum number of connections that download parts of one blob at the same time. " +
				"More than one is used when one does not saturate the network link.",
		},
	}
	for i := range keys {
		keys[i].Path = "upstreams." + name + "." + keys[i].Path
	}
	return complete(keys)
}

// shared returns a field for a list of patterns that can also be true, for all repositories, or false, for none.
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
