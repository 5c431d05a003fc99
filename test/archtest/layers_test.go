package archtest_test

import (
	"fmt"
	"path"
	"slices"
	"strings"
)

// layers lists the packages of the product from the bottom up. A package may import only packages of lower layers. A
// package that is not listed belongs to the nearest listed directory above it.
var layers = [][]string{
	{"internal/support", "internal/farm/portcheck", "internal/farm/timing"},
	{
		"internal/faststart/erofs", "internal/farm/bulk", "internal/farm/latency",
		"internal/farm/peerid",
	},
	{"internal/oci", "internal/farm/member", "internal/farm/lane"},
	{
		"internal/blobstore/piece", "internal/imageapi", "internal/auth", "internal/pulls",
		"internal/engine/dockerproxy",
	},
	{
		"transfer/swarm", "ring", "internal/blobstore", "internal/auth/access", "internal/engine/engineconfig",
		"internal/rollout/p2pengineapi", "registryapi/wire", "transfer/traffic",
	},
	{"internal/farm/peers", "transfer/search"},
	{
		"transfer/tracker", "internal/upstream", "internal/catalog", "internal/farm/gossip",
		"internal/farm/trust", "internal/farm/drain", "internal/faststart/unpack", "transfer/codec",
	},
	{"transfer/exchange"},
	{"transfer/ingest"},
	{"transfer", "internal/hosted/replicas", "internal/hosted/relay", "internal/admin/hosts"},
	{"internal/mirror", "internal/hosted"},
	{"internal/rollout", "internal/faststart", "registryapi"},
	{"internal/hosted/pushapi", "internal/admin/adminapi"},
	{"internal/admin/adminclient", "internal/admin/health"},
	{"internal/admin/adminserver"},
	{"internal/admin/monitor", "internal/admin/dashboard"},
	{"node", "internal/admin/doctor"},
	{"internal/config"},
	{"cmd/p2pd", "cmd/p2pctl", "cmd/p2pengine"},
}

// cache lists the packages of the cache and their helpers. They import nothing else of the product, so no feature and
// not the catalog.
var cache = []string{
	"internal/support", "registryapi", "ring", "transfer", "internal/mirror", "internal/upstream", "internal/blobstore",
	"internal/farm", "internal/auth", "internal/oci", "internal/pulls", "internal/engine/dockerproxy",
	"proto/drain", "proto/gossip", "proto/peers", "proto/tracker", "proto/transfer", "proto/trust",
}

// isCache reports whether the package in dir is part of the cache. The permissions in auth/access belong to the private
// registry, although they are in one of the cache's directories.
func isCache(dir string) bool {
	return within(dir, cache) && !within(dir, []string{"internal/auth/access"})
}

// notImported lists, for some packages, packages of lower layers that they must do without.
var notImported = map[string][]string{
	// It is a client of the admin API.
	"cmd/p2pctl": {"node", "internal/config", "internal/blobstore", "internal/catalog"},
	// It simulates the network.
	"test/p2psim": {"node", "internal/farm/peers"},
	// It must not share the product's faults.
	"test/hub": {"node", "registryapi", "internal/upstream"},
}

// protoUsers lists the only packages of the product that may use generated types: those that talk to other machines.
var protoUsers = []string{
	"proto", "transfer", "internal/farm", "internal/catalog", "internal/hosted", "internal/rollout",
	"internal/faststart/unpack", "internal/admin/hosts",
}

// rigs are the directories of programs and packages that only tests, benchmarks and the demo use.
var rigs = []string{"test", "scripts"}

// layerOf returns the listed directory that dir belongs to, and the index of its layer. The index is -1 when there is
// none.
func layerOf(dir string) (listed string, index int) {
	index = -1
	for i, layer := range layers {
		for _, top := range layer {
			if within(dir, []string{top}) && len(top) > len(listed) {
				listed = top
				index = i
			}
		}
	}
	return listed, index
}

// within reports whether dir is one of the directories in list, or below one.
func within(dir string, list []string) bool {
	return slices.ContainsFunc(list, func(top string) bool { return dir == top || strings.HasPrefix(dir, top+"/") })
}

// layering returns the imports that the package diagram forbids.
func layering(files []*file) []string {
	var found []string
	for _, f := range files {
		for _, imported := range f.inside {
			if why := refused(f, imported); why != "" {
				found = append(found, fmt.Sprintf("%s imports %s: %s", f.name, imported, why))
			}
		}
	}
	return found
}

// refused returns why a file must not import a package of this module, or "" when it may.
func refused(f *file, imported string) string {
	for top, forbidden := range notImported {
		if within(f.dir, []string{top}) && within(imported, forbidden) {
			return top + " does without " + strings.Join(forbidden, ", ")
		}
	}
	if within(f.dir, rigs) {
		return ""
	}
	isExternal := strings.HasSuffix(f.ast.Name.Name, "_test") || path.Base(f.dir) == "farmtest"
	if f.test && isExternal {
		return "" // an external test may use the whole product
	}
	if within(imported, rigs) {
		if f.test {
			return ""
		}
		return "test support is for tests"
	}
	if isCache(f.dir) && !isCache(imported) {
		return "the cache stands alone"
	}
	if within(imported, []string{"proto"}) {
		if within(f.dir, protoUsers) {
			return ""
		}
		return "generated types stop at " + strings.Join(protoUsers, ", ")
	}
	from, mine := layerOf(f.dir)
	to, theirs := layerOf(imported)
	switch {
	case mine < 0:
		return f.dir + " is not in the package diagram"
	case theirs < 0:
		return imported + " is not in the package diagram"
	case from == to:
		return ""
	case mine == theirs:
		return "imports never point sideways"
	case mine < theirs:
		return "imports never point up"
	}
	return ""
}
