package archtest_test

import (
	"fmt"
	"go/ast"
	"go/token"
	"path"
	"slices"
	"sort"
	"strings"
)

// genericNames lists package names that are too vague to describe a package's contents.
var genericNames = []string{
	"util", "utils", "common", "types", "pkg", "helper", "helpers", "misc", "shared", "base", "lib",
}

// checkPackageNames reports directories and packages that have a generic name.
func checkPackageNames(files []*file) []string {
	found := map[string]bool{}
	for _, f := range files {
		for element := range strings.SplitSeq(f.dir, "/") {
			if slices.Contains(genericNames, element) {
				found[fmt.Sprintf("%s: package name %q is too generic", f.dir, element)] = true
			}
		}
		if name := f.ast.Name.Name; slices.Contains(genericNames, name) {
			found[fmt.Sprintf("%s: package name %q is too generic", f.dir, name)] = true
		}
	}
	return sorted(found)
}

// checkPackageDocs reports packages whose doc comment is missing or does not start with the package name.
func checkPackageDocs(files []*file) []string {
	found := map[string]bool{}
	docs := map[string]string{}
	for _, f := range files {
		if f.ast.Doc != nil && !f.generated() {
			docs[f.dir] += f.ast.Doc.Text()
		}
	}

	for _, f := range files {
		if f.generated() {
			continue
		}

		want := "Package " + strings.TrimSuffix(f.ast.Name.Name, "_test")
		if f.ast.Name.Name == "main" {
			want = "Command " + path.Base(f.dir)
		}

		switch doc := docs[f.dir]; {
		case doc == "":
			found[fmt.Sprintf("%s: the package has no doc comment", f.dir)] = true
		case !f.test && !strings.HasPrefix(doc, want+" "):
			found[fmt.Sprintf("%s: the doc comment does not start with %q", f.dir, want)] = true
		}
	}
	return sorted(found)
}

// checkInitFuncs reports init functions in handwritten code.
func checkInitFuncs(files []*file) []string {
	var found []string
	for _, f := range files {
		if f.generated() {
			continue
		}
		for _, decl := range f.ast.Decls {
			if fn, ok := decl.(*ast.FuncDecl); ok && fn.Recv == nil && fn.Name.Name == "init" {
				found = append(found, f.at(fn)+": init functions are not allowed; initialize explicitly instead")
			}
		}
	}
	return found
}

// A ban forbids the use of certain identifiers from a package.
type ban struct {
	pkg    string
	names  []string
	except []string // directories that are exempt from the ban
	reason string
}

var bans = []ban{
	{
		"context",
		[]string{"Background", "TODO"},
		[]string{"cmd", "scripts", "test"},
		"accept a context from the caller; only commands may create a root context",
	},
	{
		"log/slog",
		[]string{
			"Debug", "Info", "Warn", "Error", "Log", "LogAttrs", "Default", "SetDefault", "DebugContext", "InfoContext",
			"WarnContext", "ErrorContext",
		},
		nil, "accept a logger from the caller instead of using the global logger",
	},
	{
		"os",
		[]string{"Getenv", "LookupEnv", "Environ"},
		[]string{"internal/config", "cmd", "scripts", "test"},
		"only commands and internal/config may read environment variables",
	},
	{
		"net/http",
		[]string{"ProxyFromEnvironment"},
		[]string{"cmd", "scripts", "test"},
		"only commands may read proxy settings from the environment",
	},
	{"os", []string{"Exit"}, []string{"cmd", "scripts", "test"}, "only commands may exit the process"},
	{
		"net",
		[]string{
			"Listen", "ListenPacket", "ListenConfig", "Dial", "DialTimeout", "DialUDP", "Dialer", "DefaultResolver",
			"Interfaces", "InterfaceAddrs",
		},
		// The last four packages are exempt because they are not part of a node. They implement p2pctl's clients and
		// the Docker proxy.
		[]string{
			"internal/support/hostnet", "cmd", "scripts", "test", "internal/admin/adminclient", "internal/admin/doctor",
			"internal/engine/engineconfig", "internal/engine/dockerproxy",
		},
		"use the node's hostnet.Network instead of accessing the network directly",
	},
}

// checkBannedAPIs reports uses of the identifiers listed in bans. Tests and generated files are exempt.
func checkBannedAPIs(files []*file) []string {
	var found []string
	for _, f := range files {
		if f.test || f.generated() {
			continue
		}
		for _, b := range bans {
			if within(f.dir, b.except) {
				continue
			}
			found = append(found, f.bannedUses(b)...)
		}
	}
	return found
}

// bannedUses reports each use in f of an identifier that b forbids.
func (f *file) bannedUses(b ban) []string {
	local := f.localName(b.pkg)
	if local == "" {
		return nil
	}

	var found []string
	ast.Inspect(f.ast, func(n ast.Node) bool {
		if call, ok := n.(*ast.CallExpr); ok && b.pkg == "context" && isLogCall(call) {
			return false // log calls may use context.Background, because some library callbacks have no context
		}

		s, ok := n.(*ast.SelectorExpr)
		if !ok {
			return true
		}
		if x, ok := s.X.(*ast.Ident); ok && x.Name == local && slices.Contains(b.names, s.Sel.Name) {
			found = append(found, fmt.Sprintf("%s: %s.%s: %s", f.at(s), local, s.Sel.Name, b.reason))
		}
		return true
	})
	return found
}

// isLogCall reports whether call invokes a logging method that takes a context.
func isLogCall(call *ast.CallExpr) bool {
	s, ok := call.Fun.(*ast.SelectorExpr)
	return ok && slices.Contains([]string{"LogAttrs", "Enabled", "Handle"}, s.Sel.Name)
}

// localName returns the name under which f imports pkg, or "" if f does not import it.
func (f *file) localName(pkg string) string {
	for _, spec := range f.ast.Imports {
		if spec.Path.Value != `"`+pkg+`"` {
			continue
		}
		if spec.Name != nil {
			return spec.Name.Name
		}
		return path.Base(pkg)
	}
	return ""
}

// purePackages lists the packages that must not perform I/O or read the clock.
var purePackages = []string{
	"transfer/swarm", "internal/oci", "internal/blobstore/piece", "ring", "internal/catalog/state",
}

// checkPurity reports network, file and clock access in pure packages. It also reports goroutines and channels in the
// swarm and state packages, and imports of sync or context in swarm.
func checkPurity(files []*file) []string {
	var found []string
	for _, f := range files {
		if f.test || !within(f.dir, purePackages) {
			continue
		}

		for _, imported := range f.imports {
			top, _, _ := strings.Cut(imported, "/")
			if slices.Contains([]string{"net", "os", "syscall"}, top) ||
				f.dir == "transfer/swarm" && (imported == "sync" || imported == "context") {
				found = append(found,
					fmt.Sprintf("%s: must not import %s, because %s is a pure package", f.name, imported, f.dir))
			}
		}

		found = append(found, f.bannedUses(ban{
			"time",
			[]string{"Now", "Since", "Sleep", "After", "NewTimer", "NewTicker", "Tick"},
			nil,
			f.dir + " is a pure package and must not use the clock",
		})...)
		if f.dir == "transfer/swarm" || f.dir == "internal/catalog/state" {
			found = append(found, f.concurrencyUses()...)
		}
	}
	return found
}

// concurrencyUses reports each go statement and channel type in f.
func (f *file) concurrencyUses() []string {
	var found []string
	ast.Inspect(f.ast, func(n ast.Node) bool {
		switch n.(type) {
		case *ast.GoStmt, *ast.ChanType:
			found = append(found, f.at(n)+": this package must not use goroutines or channels")
		}
		return true
	})
	return found
}

// checkTestingImports reports production files that import the testing package.
func checkTestingImports(files []*file) []string {
	var found []string
	for _, f := range files {
		if f.test || within(f.dir, []string{"test"}) || strings.HasSuffix(f.dir, "test") {
			continue
		}
		if slices.Contains(f.imports, "testing") {
			found = append(found, f.name+": production code must not import the testing package")
		}
	}
	return found
}

// checkPackageVars reports assignments to package-level variables in non-test code.
func checkPackageVars(files []*file) []string {
	vars := map[string]map[string]bool{}
	for _, f := range files {
		if f.test || f.generated() {
			continue
		}
		for _, decl := range f.ast.Decls {
			if g, ok := decl.(*ast.GenDecl); ok && g.Tok == token.VAR {
				for _, spec := range g.Specs {
					for _, name := range spec.(*ast.ValueSpec).Names {
						if name.Name == "_" {
							continue
						}
						if vars[f.dir] == nil {
							vars[f.dir] = map[string]bool{}
						}
						vars[f.dir][name.Name] = true
					}
				}
			}
		}
	}

	var found []string
	for _, f := range files {
		if !f.test && !f.generated() {
			found = append(found, f.assignmentsTo(vars[f.dir])...)
		}
	}
	return found
}

// assignmentsTo reports assignments in f to the given package-level variables, unless a local name shadows them.
func (f *file) assignmentsTo(vars map[string]bool) []string {
	var found []string
	for _, decl := range f.ast.Decls {
		fn, ok := decl.(*ast.FuncDecl)
		if !ok || fn.Body == nil {
			continue
		}

		local := declaredNames(fn)
		ast.Inspect(fn.Body, func(n ast.Node) bool {
			a, ok := n.(*ast.AssignStmt)
			if !ok || a.Tok == token.DEFINE {
				return true
			}
			for _, left := range a.Lhs {
				if x, ok := left.(*ast.Ident); ok && vars[x.Name] && !local[x.Name] {
					found = append(found,
						fmt.Sprintf("%s: package variable %s must not be reassigned", f.at(a), x.Name))
				}
			}
			return true
		})
	}
	return found
}

// declaredNames returns the names of the parameters, fields, variables and constants declared anywhere in fn.
func declaredNames(fn *ast.FuncDecl) map[string]bool {
	local := map[string]bool{}
	ast.Inspect(fn, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.Field:
			for _, name := range n.Names {
				local[name.Name] = true
			}
		case *ast.AssignStmt:
			if n.Tok == token.DEFINE {
				for _, left := range n.Lhs {
					if x, ok := left.(*ast.Ident); ok {
						local[x.Name] = true
					}
				}
			}
		case *ast.ValueSpec:
			for _, name := range n.Names {
				local[name.Name] = true
			}
		case *ast.RangeStmt:
			for _, x := range []ast.Expr{n.Key, n.Value} {
				if id, ok := x.(*ast.Ident); ok {
					local[id.Name] = true
				}
			}
		}
		return true
	})
	return local
}

func sorted(set map[string]bool) []string {
	list := make([]string, 0, len(set))
	for s := range set {
		list = append(list, s)
	}
	sort.Strings(list)
	return list
}

// checkLogKeys reports duplicate attribute keys in log calls, because JSON parsers keep only one of the values. A
// node's logger already adds the key "node" to every record.
func checkLogKeys(files []*file) []string {
	var found []string
	for _, f := range files {
		slog := f.localName("log/slog")
		if f.test || slog == "" || within(f.dir, testSupportDirs) {
			continue
		}

		ast.Inspect(f.ast, func(n ast.Node) bool {
			call, ok := n.(*ast.CallExpr)
			if !ok {
				return true
			}

			seen := map[string]bool{`"node"`: f.dir != "node"}
			for _, arg := range call.Args {
				if key := attributeKey(arg, slog); key != "" && seen[key] {
					found = append(found, fmt.Sprintf("%s: duplicate log key %s", f.at(arg), key))
				} else {
					seen[key] = true
				}
			}
			return true
		})
	}
	return found
}

// attributeKey returns the quoted key of an attribute such as slog.String("digest", d), or "" for any other expression.
// The slog parameter is the name under which the file imports log/slog.
func attributeKey(x ast.Expr, slog string) string {
	call, ok := x.(*ast.CallExpr)
	if !ok || len(call.Args) < 2 {
		return ""
	}
	s, ok := call.Fun.(*ast.SelectorExpr)
	if !ok {
		return ""
	}

	key, isLiteral := call.Args[0].(*ast.BasicLit)
	if from, ok := s.X.(*ast.Ident); !ok || from.Name != slog || !isLiteral {
		return ""
	}
	return key.Value
}

// checkMixedConditions reports conditions in production code that mix && and || without parentheses.
func checkMixedConditions(files []*file) []string {
	isAnd := func(e ast.Expr) bool {
		b, ok := e.(*ast.BinaryExpr)
		return ok && b.Op == token.LAND
	}

	found := map[string]bool{}
	for _, f := range files {
		if f.test || f.generated() || within(f.dir, testSupportDirs) {
			continue
		}

		ast.Inspect(f.ast, func(n ast.Node) bool {
			if or, ok := n.(*ast.BinaryExpr); ok && or.Op == token.LOR && (isAnd(or.X) || isAnd(or.Y)) {
				found[f.at(or)+": condition mixes && and ||; split it or extract a named variable"] = true
			}
			return true
		})
	}
	return sorted(found)
}

// checkFarmTestDirs reports tests that import test/testfarm from outside a farmtest directory. Such tests slow down the
// build, because Go must recompile the package under test and every package through which node depends on it.
func checkFarmTestDirs(files []*file) []string {
	var found []string
	for _, f := range files {
		isExempt := path.Base(f.dir) == "farmtest" || within(f.dir, testSupportDirs) || within(f.dir, []string{"cmd"})
		needsExports := f.name == "node/farm_cache_test.go" // this file depends on export_test.go
		if slices.Contains(f.moduleImports, "test/testfarm") && !isExempt && !needsExports {
			found = append(found,
				fmt.Sprintf("%s: a test that imports test/testfarm belongs in %s/farmtest", f.name, f.dir))
		}
	}
	return found
}
