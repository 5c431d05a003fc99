package archtest_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path"
	"strconv"
	"strings"
)

// module is the import path prefix of all packages in this repository.
const module = "github.com/pullonce/pullonce"

// A file is a parsed Go source file.
type file struct {
	name          string // path relative to the module root
	test          bool   // whether the name ends in _test.go
	dir           string
	ast           *ast.File
	fset          *token.FileSet
	moduleImports []string // imports from this module, relative to the module root
	imports       []string // all import paths
}

// generated reports whether f contains generated code.
func (f *file) generated() bool { return ast.IsGenerated(f.ast) }

// at returns the position of n in the form file:line.
func (f *file) at(n ast.Node) string {
	return f.name + ":" + strconv.Itoa(f.fset.Position(n.Pos()).Line)
}

// parseTree parses every Go file in the module rooted at tree. It skips nested modules, testdata and hidden
// directories.
func parseTree(tree fs.FS) ([]*file, error) {
	var files []*file
	fset := token.NewFileSet()
	err := fs.WalkDir(tree, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() {
			return skipIgnoredDir(tree, name)
		}
		if path.Ext(name) != ".go" {
			return nil
		}

		text, err := fs.ReadFile(tree, name)
		if err != nil {
			return err
		}
		parsed, err := parser.ParseFile(fset, name, text, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		files = append(files, newFile(name, parsed, fset))
		return nil
	})
	return files, err
}

func skipIgnoredDir(tree fs.FS, dir string) error {
	base := path.Base(dir)
	if dir == "." {
		return nil
	}
	if base == "testdata" || base == "node_modules" || strings.HasPrefix(base, ".") || strings.HasPrefix(base, "_") {
		return fs.SkipDir
	}
	if _, err := fs.Stat(tree, path.Join(dir, "go.mod")); err == nil {
		return fs.SkipDir
	}
	return nil
}

func newFile(name string, parsed *ast.File, fset *token.FileSet) *file {
	f := &file{name: name, dir: path.Dir(name), test: strings.HasSuffix(name, "_test.go"), ast: parsed, fset: fset}
	for _, spec := range parsed.Imports {
		imported, err := strconv.Unquote(spec.Path.Value)
		if err != nil {
			continue // unreachable: the parser has already validated the import path
		}
		f.imports = append(f.imports, imported)
		if dir, ok := strings.CutPrefix(imported, module+"/"); ok {
			f.moduleImports = append(f.moduleImports, dir)
		}
	}
	return f
}
