// Package config loads and validates p2pd's configuration from a file, the environment and flags.
//
// Start with [Load], which builds a [Config] from [Sources]. Flags override the environment, which overrides the file.
// Load reports all errors together, each with the line, variable or flag that caused it. Lower-level packages do not
// read the environment.
//
// Each package defines its own Config struct and Default function, and [node.Config] combines these structs. The table
// in keys.go binds each [Key] to a struct field and defines its syntax and help text. The environment variables, flags,
// docs/configuration.md and Helm chart schema are generated from this table.
//
// To add a key, add an entry to the table and run "make generate". If its default depends on the host or on
// another key, compute it in derive.go.
package config

import (
	"log/slog"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/node"
)

// Config is the complete configuration of p2pd.
type Config struct {
	Node node.Config
	Log  Log
	// ClusterDNS configures how the node's Network resolves Kubernetes Service names.
	ClusterDNS hostnet.ClusterDNS
	// SecretFiles lists the files that the node reloads when they change, sorted by path. These are the registry's TLS
	// files and the upstreams' credential files.
	SecretFiles []string

	values values // for ChangedKeys
}

// Log configures logging.
type Log struct {
	Level  slog.Level // lowest level that is logged. Default: info
	Format string     // "text", "json", or "auto" for text on a terminal and JSON elsewhere. Default: auto
}

// A settings struct is a Config under construction. It also holds raw values, such as disk percentages, that
// loader.derive converts to Config fields.
type settings struct {
	Config
	cacheMax, cacheFree   diskShare
	cacheFloor            diskShare
	hostedMax, hostedFree diskShare
	upstreams             map[string]*upstreamSettings
	builtinUpstreams      []string
}

// defaults returns the default settings, which include no upstreams.
func defaults() *settings {
	s := &settings{
		Node:             node.Default(""),
		Log:              Log{Level: slog.LevelInfo, Format: "auto"},
		cacheMax:         diskShare{percent: 20},
		cacheFloor:       diskShare{bytes: 2 << 30},
		cacheFree:        diskShare{percent: 20},
		hostedFree:       diskShare{percent: 5},
		upstreams:        make(map[string]*upstreamSettings),
		builtinUpstreams: oci.BuiltinUpstreams(),
	}
	s.ClusterDNS.Domain = "cluster.local"
	return s
}
