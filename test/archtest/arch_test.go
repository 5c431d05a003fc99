package archtest_test

import (
	"io/fs"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// rules are what every file of the tree is held to.
var rules = []struct {
	name  string
	check func([]*file) []string
}{
	{"imports point down", layering},
	{"directories form no cycle", directoryCycles},
	{"packages are named for what they hold", naming},
	{"every package has a doc comment", documented},
	{"nothing runs by itself", inits},
	{"loggers, contexts and the environment are handed down", banned},
	{"pure packages do no I/O", impure},
	{"testing stays in tests", testingOutside},
	{"package variables do not change", changing},
	{"no log line has a key twice", repeatedKeys},
	{"no condition mixes && and ||", mixedConditions},
	{"farm tests have a folder of their own", misplacedFarms},
}

func TestTheCodeBaseStandsAsItIsDrawn(t *testing.T) {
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
			t.Errorf("no file of %s was found", dir)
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

func TestEachRuleFindsWhatBreaksIt(t *testing.T) {
	for _, c := range []struct {
		name, file, text string
		check            func([]*file) []string
		want             string // "" when the file is right
	}{
		{"down", "transfer/a.go", `import "github.com/pullonce/pullonce/transfer/swarm"`, layering, ""},
		{"up", "transfer/swarm/a.go", `import "github.com/pullonce/pullonce/transfer"`, layering, "never point up"},
		{
			"out of the cache", "internal/upstream/a.go", `import "github.com/pullonce/pullonce/node"`, layering,
			"the cache stands alone",
		},
		{
			"catalog in the cache", "transfer/a.go", `import "github.com/pullonce/pullonce/internal/catalog"`, layering,
			"the cache stands alone",
		},
		{
			"registry permissions in the cache", "internal/mirror/a.go",
			`import "github.com/pullonce/pullonce/internal/auth/access"`, layering, "the cache stands alone",
		},
		{
			"up from a test", "ring/a_test.go", `import "github.com/pullonce/pullonce/transfer"`,
			layering, "never point up",
		},
		{
			"proto in node", "node/a.go", `import p "github.com/pullonce/pullonce/proto/transfer"`, layering,
			"generated types stop",
		},
		{"proto in transfer", "transfer/a.go", `import p "github.com/pullonce/pullonce/proto/transfer"`, layering, ""},
		{
			"stand-in in the product", "internal/upstream/a.go", `import "github.com/pullonce/pullonce/test/hub"`,
			layering, "test support",
		},
		{
			"stand-in in a test", "internal/upstream/a_test.go", `import "github.com/pullonce/pullonce/test/hub"`,
			layering, "",
		},
		{
			"version anywhere", "internal/admin/adminapi/a.go",
			`import "github.com/pullonce/pullonce/internal/support/version"`, layering, "",
		},
		{
			"helper that imports node", "test/hub/a.go", `import "github.com/pullonce/pullonce/node"`, layering,
			"does without",
		},
		{"farm that imports node", "test/testfarm/a.go", `import "github.com/pullonce/pullonce/node"`, layering, ""},
		{
			"command in a command", "cmd/p2pctl/a.go", `import "github.com/pullonce/pullonce/cmd/p2pd"`, layering,
			"never point sideways",
		},
		{
			"client with a node", "cmd/p2pctl/a.go", `import "github.com/pullonce/pullonce/node"`, layering,
			"does without",
		},
		{
			"unknown package", "cache/a.go", `import "github.com/pullonce/pullonce/internal/oci"`, layering,
			"not in the package diagram",
		},
		{"util", "oci/util/a.go", ``, naming, "no name for a package"},
		{"no doc", "oci/a.go", ``, documented, "no doc comment"},
		{"init", "oci/a.go", `func init() {}`, inits, "func init"},
		{"method init", "oci/a.go", `type a int; func (a) init() {}`, inits, ""},
		{"background", "node/a.go", `import "context"; var c = context.Background()`, banned, "Background appears"},
		{
			"background of a log line", "gossip/a.go",
			`import "context"; func (g *G) f() { g.log.LogAttrs(context.Background(), 0, "x") }`, banned, "",
		},
		{"global logger", "node/a.go", `import "log/slog"; func f() { slog.Info("x") }`, banned, "handed in"},
		{
			"environment", "internal/upstream/a.go", `import o "os"; var c = o.Getenv("X")`, banned,
			"reads the environment",
		},
		{"socket", "node/a.go", `import "net"; var d net.Dialer`, banned, "hostnet.Network"},
		{"clock in swarm", "transfer/swarm/a.go", `import "time"; var c = time.Now()`, impure, "swarm is pure"},
		{"goroutine in swarm", "transfer/swarm/a.go", `func f() { go f() }`, impure, "no goroutine"},
		{"network in oci", "internal/oci/a.go", `import "net/http"; var c http.Client`, impure, "is pure"},
		{"testing", "node/a.go", `import "testing"; var t testing.T`, testingOutside, "imports testing"},
		{"variable", "node/a.go", `var n int; func f() { n = 1 }`, changing, "n changes"},
		{
			"key of the node's logger", "catalog/a.go",
			`import "log/slog"; func f(l *slog.Logger) { l.Info("x", slog.String("node", "a")) }`, repeatedKeys,
			"has the key \"node\" twice",
		},
		{
			"key twice", "node/a.go",
			`import "log/slog"; func f(l *slog.Logger) { l.Info("x", slog.Int("a", 1), slog.Any("a", 2)) }`,
			repeatedKeys, "has the key \"a\" twice",
		},
		{
			"keys once", "node/a.go",
			`import "log/slog"; func f(l *slog.Logger) { l.Info("x", slog.Int("a", 1), slog.Any("b", 2)) }`,
			repeatedKeys, "",
		},
		{"mixed condition", "node/a.go", `var a = b || c && d`, mixedConditions, "each idea"},
		{"condition with brackets", "node/a.go", `var a = b || (c && d)`, mixedConditions, ""},
		{
			"farm beside the code", "transfer/a_test.go", `import "github.com/pullonce/pullonce/test/testfarm"`,
			misplacedFarms, "belongs in transfer/farmtest",
		},
		{
			"farm in its folder", "transfer/farmtest/a_test.go", `import "github.com/pullonce/pullonce/test/testfarm"`,
			misplacedFarms, "",
		},
		{
			"farm test of the cache", "transfer/farmtest/a_test.go", `import "github.com/pullonce/pullonce/node"`,
			layering, "",
		},
		{"hidden variable", "node/a.go", `var n int; func f() { n := 0; n = 1; _ = n }`, changing, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			text := "package x\n" + c.text + "\n"
			files, err := parseTree(fstest.MapFS{c.file: {Data: []byte(text)}})
			if err != nil || len(files) != 1 {
				t.Fatalf("parseTree = %d files, %v; want 1", len(files), err)
			}
			found := strings.Join(c.check(files), "\n")
			if (c.want == "") != (found == "") || !strings.Contains(found, c.want) {
				t.Errorf("%s with %q: found %q; want %q", c.file, c.text, found, c.want)
			}
		})
	}
}

func TestOtherModulesAndTestDataAreLeftOut(t *testing.T) {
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
