package archtest_test

import (
	"io/fs"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// rules lists the checks that the module's source files must pass. Each check returns the violations that it finds.
var rules = []struct {
	name  string
	check func([]*file) []string
}{
	{"import layering", checkLayering},
	{"no directory import cycles", directoryCycles},
	{"descriptive package names", checkPackageNames},
	{"package doc comments", checkPackageDocs},
	{"no init functions", checkInitFuncs},
	{"no banned APIs", checkBannedAPIs},
	{"no I/O in pure packages", checkPurity},
	{"no testing import in production code", checkTestingImports},
	{"no assignments to package variables", checkPackageVars},
	{"no duplicate log keys", checkLogKeys},
	{"no mixed && and || without parentheses", checkMixedConditions},
	{"farm tests in farmtest directories", checkFarmTestDirs},
}

func TestCodeFollowsArchitectureRules(t *testing.T) {
	root := os.DirFS("../..")
	if _, err := fs.Stat(root, "go.mod"); err != nil {
		t.Fatal(err)
	}
	files, err := parseTree(root)
	if err != nil {
		t.Fatal(err)
	}

	for _, dir := range slices.Concat(layers...) {
		if !slices.ContainsFunc(files, func(f *file) bool { return within(f.dir, []string{dir}) }) {
			t.Errorf("%s is listed in layers but contains no Go files", dir)
		}
	}

	for _, r := range rules {
		t.Run(r.name, func(t *testing.T) {
			for _, violation := range r.check(files) {
				t.Error(violation)
			}
		})
	}
}

func TestArchitectureRulesDetectViolations(t *testing.T) {
	for _, c := range []struct {
		name, file, text string
		check            func([]*file) []string
		want             string // substring of the expected violation, or "" if the file is valid
	}{
		{
			"import from lower layer", "transfer/a.go", `import "github.com/pullonce/pullonce/transfer/swarm"`,
			checkLayering, "",
		},
		{
			"import from higher layer", "transfer/swarm/a.go", `import "github.com/pullonce/pullonce/transfer"`,
			checkLayering, "a higher layer",
		},
		{
			"cache imports node", "internal/upstream/a.go", `import "github.com/pullonce/pullonce/node"`,
			checkLayering, "only other cache packages",
		},
		{
			"cache imports catalog", "transfer/a.go", `import "github.com/pullonce/pullonce/internal/catalog"`,
			checkLayering, "only other cache packages",
		},
		{
			"cache imports registry permissions", "internal/mirror/a.go",
			`import "github.com/pullonce/pullonce/internal/auth/access"`, checkLayering, "only other cache packages",
		},
		{
			"internal test imports higher layer", "ring/a_test.go", `import "github.com/pullonce/pullonce/transfer"`,
			checkLayering, "a higher layer",
		},
		{
			"node imports proto", "node/a.go", `import p "github.com/pullonce/pullonce/proto/transfer"`,
			checkLayering, "generated protobuf packages",
		},
		{
			"transfer imports proto", "transfer/a.go", `import p "github.com/pullonce/pullonce/proto/transfer"`,
			checkLayering, "",
		},
		{
			"production code imports mock registry", "internal/upstream/a.go",
			`import "github.com/pullonce/pullonce/test/hub"`, checkLayering, "test support",
		},
		{
			"test imports mock registry", "internal/upstream/a_test.go",
			`import "github.com/pullonce/pullonce/test/hub"`, checkLayering, "",
		},
		{
			"admin API imports support package", "internal/admin/adminapi/a.go",
			`import "github.com/pullonce/pullonce/internal/support/version"`, checkLayering, "",
		},
		{
			"mock registry imports node", "test/hub/a.go", `import "github.com/pullonce/pullonce/node"`,
			checkLayering, "must not import any of",
		},
		{
			"testfarm imports node", "test/testfarm/a.go", `import "github.com/pullonce/pullonce/node"`,
			checkLayering, "",
		},
		{
			"command imports another command", "cmd/p2pctl/a.go", `import "github.com/pullonce/pullonce/cmd/p2pd"`,
			checkLayering, "the same layer",
		},
		{
			"p2pctl imports node", "cmd/p2pctl/a.go", `import "github.com/pullonce/pullonce/node"`,
			checkLayering, "must not import any of",
		},
		{
			"unknown package", "cache/a.go", `import "github.com/pullonce/pullonce/internal/oci"`,
			checkLayering, "not assigned to a layer",
		},
		{"generic package name", "oci/util/a.go", ``, checkPackageNames, "too generic"},
		{"missing package comment", "oci/a.go", ``, checkPackageDocs, "no doc comment"},
		{"init function", "oci/a.go", `func init() {}`, checkInitFuncs, "init functions are not allowed"},
		{"method named init", "oci/a.go", `type a int; func (a) init() {}`, checkInitFuncs, ""},
		{
			"background context", "node/a.go", `import "context"; var c = context.Background()`,
			checkBannedAPIs, "accept a context",
		},
		{
			"background context in log call", "gossip/a.go",
			`import "context"; func (g *G) f() { g.log.LogAttrs(context.Background(), 0, "x") }`, checkBannedAPIs, "",
		},
		{
			"global logger", "node/a.go", `import "log/slog"; func f() { slog.Info("x") }`,
			checkBannedAPIs, "accept a logger",
		},
		{
			"environment variable", "internal/upstream/a.go", `import o "os"; var c = o.Getenv("X")`,
			checkBannedAPIs, "may read environment variables",
		},
		{"direct network access", "node/a.go", `import "net"; var d net.Dialer`, checkBannedAPIs, "hostnet.Network"},
		{
			"clock in pure package", "transfer/swarm/a.go", `import "time"; var c = time.Now()`,
			checkPurity, "swarm is a pure package",
		},
		{
			"goroutine in pure package", "transfer/swarm/a.go", `func f() { go f() }`,
			checkPurity, "must not use goroutines",
		},
		{
			"network in pure package", "internal/oci/a.go", `import "net/http"; var c http.Client`,
			checkPurity, "is a pure package",
		},
		{
			"production code imports testing", "node/a.go", `import "testing"; var t testing.T`,
			checkTestingImports, "must not import the testing package",
		},
		{
			"package variable assignment", "node/a.go", `var n int; func f() { n = 1 }`,
			checkPackageVars, "n must not be reassigned",
		},
		{
			"log key already set by node logger", "catalog/a.go",
			`import "log/slog"; func f(l *slog.Logger) { l.Info("x", slog.String("node", "a")) }`,
			checkLogKeys, "duplicate log key \"node\"",
		},
		{
			"duplicate log key", "node/a.go",
			`import "log/slog"; func f(l *slog.Logger) { l.Info("x", slog.Int("a", 1), slog.Any("a", 2)) }`,
			checkLogKeys, "duplicate log key \"a\"",
		},
		{
			"distinct log keys", "node/a.go",
			`import "log/slog"; func f(l *slog.Logger) { l.Info("x", slog.Int("a", 1), slog.Any("b", 2)) }`,
			checkLogKeys, "",
		},
		{"mixed condition", "node/a.go", `var a = b || c && d`, checkMixedConditions, "mixes && and ||"},
		{"parenthesized condition", "node/a.go", `var a = b || (c && d)`, checkMixedConditions, ""},
		{
			"farm test outside farmtest directory", "transfer/a_test.go",
			`import "github.com/pullonce/pullonce/test/testfarm"`, checkFarmTestDirs, "belongs in transfer/farmtest",
		},
		{
			"farm test in farmtest directory", "transfer/farmtest/a_test.go",
			`import "github.com/pullonce/pullonce/test/testfarm"`, checkFarmTestDirs, "",
		},
		{
			"farm test imports node", "transfer/farmtest/a_test.go", `import "github.com/pullonce/pullonce/node"`,
			checkLayering, "",
		},
		{
			"shadowed package variable", "node/a.go", `var n int; func f() { n := 0; n = 1; _ = n }`,
			checkPackageVars, "",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			text := "package x\n" + c.text + "\n"
			files, err := parseTree(fstest.MapFS{c.file: {Data: []byte(text)}})
			if err != nil || len(files) != 1 {
				t.Fatalf("parseTree = %d files, %v; want 1", len(files), err)
			}

			found := strings.Join(c.check(files), "\n")
			if (c.want == "") != (found == "") || !strings.Contains(found, c.want) {
				t.Errorf("violations in %s with source %q = %q; want %q", c.file, c.text, found, c.want)
			}
		})
	}
}

func TestParseTreeSkipsOtherModulesAndTestdata(t *testing.T) {
	files, err := parseTree(fstest.MapFS{
		"oci/a.go":                  {Data: []byte("package oci")},
		"oci/testdata/b.go":         {Data: []byte("not Go")},
		"tools/other/go.mod":        {Data: []byte("module other")},
		"tools/other/main.go":       {Data: []byte("package main")},
		".hidden/c.go":              {Data: []byte("package hidden")},
		"oci/a.txt":                 {Data: []byte("text")},
		"internal/x/deep/d_test.go": {Data: []byte("package deep_test")},
	})
	if err != nil {
		t.Fatal(err)
	}

	var names []string
	for _, f := range files {
		names = append(names, f.name)
	}
	if want := []string{"internal/x/deep/d_test.go", "oci/a.go"}; !slices.Equal(names, want) {
		t.Errorf("parseTree found %v; want %v", names, want)
	}
}
