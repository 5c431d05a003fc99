package archtest_test

import (
	"fmt"
	"path"
	"slices"
	"strings"
)

// layers lists the production packages from the lowest layer to the highest. A package may import only packages in
// lower layers. An unlisted package belongs to its nearest listed parent directory.
var layers = [][]string{
	{"internal/support", "internal/farm/portcheck", "internal/farm/timing"},
	{
		"internal/faststart/erofs", "internal/farm/bulk", "internal/farm/latency",
		"internal/farm/peerid",
	},
	{"internal/oci", "internal/farm/member", "internal/farm/lane"},
	{
		"internal/blobstore/piece", "internal/imageapi", "internal/auth", "internal/pulls",
		"internal/engine/dockerproxy", "internal/engine/etchosts", "internal/engine/registriesconf",
		"internal/engine/sigpolicy", "internal/audit",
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
	{"transfer/exchange", "internal/mirror/record"},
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

// cachePackages lists the core cache packages and their helpers. They must not import any other production package,
// such as a feature package or the catalog.
var cachePackages = []string{
	"internal/support", "registryapi", "ring", "transfer", "internal/mirror", "internal/upstream", "internal/blobstore",
	"internal/farm", "internal/auth", "internal/oci", "internal/pulls", "internal/engine/dockerproxy",
	"proto/drain", "proto/gossip", "proto/peers", "proto/tracker", "proto/transfer", "proto/trust",
}

// isCache reports whether dir contains a core cache package. It excludes internal/auth/access, which implements
// permissions for the private registry.
func isCache(dir string) bool {
	return within(dir, cachePackages) && !within(dir, []string{"internal/auth/access"})
}

// forbiddenImports maps a package to the packages that it must not import, even though the layering would allow it.
var forbiddenImports = map[string][]string{
	// p2pctl accesses nodes through the admin API.
	"cmd/p2pctl": {"node", "internal/config", "internal/blobstore", "internal/catalog"},
	// The simulator uses a simulated network instead of real nodes and connections.
	"test/p2psim": {"node", "internal/farm/peers"},
	// The mock registry must not share bugs with the code under test.
	"test/hub": {"node", "registryapi", "internal/upstream"},
}

// protoUsers lists the production packages that may use generated protobuf types, because they communicate with other
// hosts.
var protoUsers = []string{
	"proto", "transfer", "internal/farm", "internal/catalog", "internal/hosted", "internal/rollout",
	"internal/faststart/unpack", "internal/admin/hosts",
}

// testSupportDirs lists the directories whose code is used only by tests, benchmarks and the demo.
var testSupportDirs = []string{"test", "scripts"}

// layerOf returns the entry in layers that contains dir, and the index of its layer. The index is -1 if no entry
// contains dir.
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

// within reports whether dir equals or is a subdirectory of any directory in list.
func within(dir string, list []string) bool {
	return slices.ContainsFunc(list, func(top string) bool { return dir == top || strings.HasPrefix(dir, top+"/") })
}

// checkLayering reports the imports that violate the layering rules in this file.
func checkLayering(files []*file) []string {
	var found []string
	for _, f := range files {
		for _, imported := range f.moduleImports {
			if reason := importViolation(f, imported); reason != "" {
				found = append(found, fmt.Sprintf("%s imports %s: %s", f.name, imported, reason))
			}
		}
	}
	return found
}

// importViolation returns the reason why f must not import the given package, or "" if the import is allowed.
func importViolation(f *file, imported string) string {
	for top, forbidden := range forbiddenImports {
		if within(f.dir, []string{top}) && within(imported, forbidden) {
			return top + " must not import any of: " + strings.Join(forbidden, ", ")
		}
	}

	if within(f.dir, testSupportDirs) {
		return ""
	}
	isExternal := strings.HasSuffix(f.ast.Name.Name, "_test") || path.Base(f.dir) == "farmtest"
	if f.test && isExternal {
		return "" // external tests may import any package
	}

	if within(imported, testSupportDirs) {
		if f.test {
			return ""
		}
		return "production code must not import test support packages"
	}

	if isCache(f.dir) && !isCache(imported) {
		return "cache packages may import only other cache packages"
	}
	if within(imported, []string{"proto"}) {
		if within(f.dir, protoUsers) {
			return ""
		}
		return "generated protobuf packages may be imported only by " + strings.Join(protoUsers, ", ")
	}

	from, fromLayer := layerOf(f.dir)
	to, toLayer := layerOf(imported)
	switch {
	case fromLayer < 0:
		return f.dir + " is not assigned to a layer in layers_test.go"
	case toLayer < 0:
		return imported + " is not assigned to a layer in layers_test.go"
	case from == to:
		return ""
	case fromLayer == toLayer:
		return "a package must not import another package in the same layer"
	case fromLayer < toLayer:
		return "a package must not import a package in a higher layer"
	}
	return ""
}
