package archtest_test

import (
	"fmt"
	"slices"
	"strings"
)

// layers lists the packages from the bottom up. A package may import only packages of lower layers.
var layers = [][]string{
	{"oci", "member", "setup"},                            // words, and the files of engines
	{"piece", "imageapi", "pulls"},                        // words too, in terms of digests
	{"swarm", "ring", "blobstore", "access"},              // facts
	{"peers"},                                             // connections between nodes
	{"tracker", "upstream", "catalog", "gossip", "trust"}, // knowledge: who has what, registries outside, the farm
	{"transfer", "copies"},                                // bytes between nodes
	{"mirror", "hosted"},                                  // pulls and pushes
	{"rollout"},                                           // pins and warm images
	{"registryapi", "adminapi"},                           // servers
	{"monitor", "dashboard"},
	{"node", "doctor"},
	{"config"},
	{"cmd"},
}

// onlyBelow narrows what some packages may import of the layers below them.
var onlyBelow = map[string][]string{
	"swarm":      {"piece"},                                                                          // pure logic
	"ring":       {"oci", "member"},                                                                  // a function from digests to members
	"cmd/p2pctl": {"adminapi", "imageapi", "pulls", "oci", "member", "setup", "doctor", "trust/pki"}, // it signs with the farm's root key
	"cmd/p2psim": {"swarm", "piece", "oci"},
	// Benchmarks run the simulator, voters alone, and two nodes that are nothing but their transfer.
	"scripts": {"adminapi", "imageapi", "oci", "cmd/p2psim/sim", "catalog", "transfer", "tracker", "peers", "blobstore", "ring", "piece", "member"},
	"test":    {"adminapi", "imageapi", "oci"},
}

// protoUsers lists the only packages that may use generated types.
var protoUsers = []string{"proto", "peers", "tracker", "transfer", "catalog", "copies", "rollout", "gossip", "trust", "adminapi", "cmd/p2pctl", "scripts/bench", "test/attacker"}

// supportImports lists what each test support package below internal may import. Packages that are not listed may import oci.
var supportImports = map[string][]string{
	// A whole farm in one process is put together as cmd/p2pd does it.
	"test/testfarm": {"node", "mirror", "adminapi", "gossip", "tracker", "ring", "upstream", "access", "trust", "oci", "member"},
	// Farms of processes are watched through their admin API.
	"test/procfarm": {"adminapi", "oci"},
	"test/netfarm":  {"adminapi", "oci"},
}

// everywhere lists the packages below internal that belong to the product. Every package may import them.
var everywhere = []string{"internal/version", "internal/browser", "internal/bulk", "internal/filesum", "internal/peerid", "internal/portcheck", "internal/latency", "internal/lru", "internal/recent", "internal/sleep"}

// layerOf returns the index of a package's layer, or -1 when the package is in none.
func layerOf(dir string) int {
	top := topOf(dir)
	return slices.IndexFunc(layers, func(layer []string) bool { return slices.Contains(layer, top) })
}

// topOf returns the top-level directory of dir.
func topOf(dir string) string {
	top, _, _ := strings.Cut(dir, "/")
	return top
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
	switch {
	case imported == f.dir: // an external test imports what it tests
		return ""
	case topOf(imported) == "proto":
		return protoRefused(f)
	case within(imported, everywhere):
		return ""
	case topOf(imported) == "internal":
		return supportRefused(f)
	case strings.HasSuffix(imported, "test") && !f.test:
		return "a contract suite is for tests"
	case topOf(f.dir) == "internal":
		return internalRefused(f, imported)
	case topOf(f.dir) == "cmd" && topOf(imported) == "cmd":
		return commandRefused(f, imported)
	case topOf(f.dir) == topOf(imported):
		return "" // packages below one top-level directory
	}
	return layerRefused(f, imported)
}

func protoRefused(f *file) string {
	// A test that sends false messages to a node needs the generated types.
	if within(f.dir, protoUsers) || f.dir == "test/testfarm" && f.test {
		return ""
	}
	return "generated types stop at " + strings.Join(protoUsers, ", ")
}

// supportRefused returns why a file must not import a package below internal.
func supportRefused(f *file) string {
	if f.test || within(f.dir, []string{"internal", "scripts", "test"}) {
		return ""
	}
	return "test support is for tests"
}

// internalRefused returns why a package below internal must not import a package of the product.
func internalRefused(f *file, imported string) string {
	allowed, ok := supportImports[f.dir]
	if !ok {
		allowed = []string{"oci"}
	}
	switch {
	case within(imported, allowed):
		return ""
	case f.test && layerOf(imported) >= 0 && layerOf(imported) < layerOf("cmd") && len(allowed) > 1:
		return "" // tests of whole farms may use every package of a node
	}
	return fmt.Sprintf("%s may import %s", f.dir, strings.Join(allowed, ", "))
}

func commandRefused(f *file, imported string) string {
	own := strings.Join(strings.SplitN(f.dir, "/", 3)[:2], "/")
	if within(imported, []string{own}) {
		return ""
	}
	return "a command imports no other command"
}

func layerRefused(f *file, imported string) string {
	for top, allowed := range onlyBelow {
		if within(f.dir, []string{top}) && !within(imported, allowed) {
			return fmt.Sprintf("%s may import %s", top, strings.Join(allowed, ", "))
		}
	}
	if within(f.dir, []string{"scripts", "test"}) {
		return ""
	}
	mine, theirs := layerOf(f.dir), layerOf(imported)
	switch {
	case mine < 0:
		return topOf(f.dir) + " is not in the package diagram"
	case theirs < 0:
		return topOf(imported) + " is not in the package diagram"
	case mine == theirs:
		return "imports never point sideways"
	case mine < theirs:
		return "imports never point up"
	}
	return ""
}
