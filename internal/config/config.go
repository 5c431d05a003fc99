// Package config reads the configuration of p2pd from a file, the environment and flags, and checks it.
//
// All settings are fields of the packages that use them: [node.Config] is composed of their Config structs. The table
// in keys.go binds each key of the file to one field, with its syntax and its help text. The default of a key is the
// value that the package's Default has in that field. The same table generates the environment variables, the flags,
// docs/configuration.md and the Helm chart's schema.
//
// To add a key, add an entry to the table, and run the tests with -update.
// If its default depends on the host or on another key, compute it in derive.go.
//
// Flags override the environment, which overrides the file. [Load] reports all errors at once, each with the line,
// variable or flag that caused it. No package below this one reads the environment.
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
	// ClusterDNS is for the node's Network.
	ClusterDNS hostnet.ClusterDNS
	// SecretFiles are the paths of all files with credentials or certificates, sorted. The node must read them again
	// when they change.
	SecretFiles []string

	// Warnings name the retired keys that the sources set.
	Warnings []Problem

	values values // for ChangedKeys
}

// Log configures the log.
type Log struct {
	Level  slog.Level // lowest level that is logged. Default: info
	Format string     // "text", "json", or "auto" for text on a terminal and JSON elsewhere. Default: auto
}

// settings is a Config that is being loaded. The other fields are the keys that derive converts into fields of the
// Config, because they depend on the disk or on each other.
type settings struct {
	Config
	cacheMax, cacheFree   diskShare
	cacheFloor            diskShare
	hostedMax, hostedFree diskShare
	upstreams             map[string]*upstreamSettings
	builtinUpstreams      []string
}

// defaults returns the defaults of all packages. No upstream is configured.
func defaults() *settings {
	s := &settings{
		Config:     Config{Node: node.Default(""), Log: Log{Level: slog.LevelInfo, Format: "auto"}},
		cacheMax:   diskShare{percent: 20},
		cacheFloor: diskShare{bytes: 2 << 30},
		cacheFree:  diskShare{percent: 20}, hostedFree: diskShare{percent: 5},
		upstreams: make(map[string]*upstreamSettings), builtinUpstreams: oci.BuiltinUpstreams(),
	}
	s.ClusterDNS.Domain = "cluster.local"
	return s
}
