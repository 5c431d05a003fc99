// Package messages finds the text that Pullonce shows to operators, so that tests can check the advice in it.
//
// It reads the string literals in the Go code, and the lines of the dashboard's source and of the packaging files. It
// does not read the documentation. [Check] is safe for concurrent use.
package messages

import (
	"cmp"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// Computed replaces the parts of a message that are known only at run time.
const Computed = "VALUE"

// A message is a string in the Go code, or a line in a script or template, that an operator may read.
type message struct{ source, text string }

// allMessages returns the messages of the programs, the dashboard and the packages.
func allMessages() (messages []message, err error) {
	visit := func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if slices.Contains([]string{"testdata", "test", "farmtest", "dist", "node_modules"}, entry.Name()) {
			return fs.SkipDir
		}
		if entry.IsDir() || strings.HasSuffix(path, "_test.go") || strings.HasSuffix(path, ".md") {
			return nil
		}

		text, err := os.ReadFile(path)
		if strings.HasSuffix(path, ".go") {
			found, parseErr := goMessages(path, text)
			messages = append(messages, found...)
			return cmp.Or(err, parseErr)
		}
		for i, line := range strings.Split(string(text), "\n") {
			messages = append(messages, message{fmt.Sprint(path, ":", i+1), variable.ReplaceAllString(line, Computed)})
		}
		return err
	}

	for _, dir := range []string{"cmd", "internal", "node", "packaging", "registryapi", "transfer"} {
		err = errors.Join(err, filepath.WalkDir("../../"+dir, visit))
	}
	return messages, err
}

var (
	formatVerb = regexp.MustCompile(`%[-+#.\d]*(\[\d])?[a-z]`)
	variable   = regexp.MustCompile(`"?\$\w+"?|{{.*?}}|%s`)
)

// goMessages returns the strings in a Go file. It joins the operands of each concatenation.
func goMessages(path string, source []byte) (messages []message, err error) {
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, path, source, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}

	var visit func(ast.Node) bool
	var join func(ast.Expr) string
	join = func(e ast.Expr) string {
		if sum, ok := e.(*ast.BinaryExpr); ok && sum.Op == token.ADD {
			return join(sum.X) + join(sum.Y)
		}
		if literal, ok := e.(*ast.BasicLit); ok {
			text, _ := strconv.Unquote(literal.Value) // a number yields ""
			return formatVerb.ReplaceAllString(text, Computed)
		}
		ast.Inspect(e, visit)
		return Computed
	}
	visit = func(n ast.Node) bool {
		sum, isSum := n.(*ast.BinaryExpr)
		if _, isLiteral := n.(*ast.BasicLit); isLiteral || (isSum && sum.Op == token.ADD) {
			text := join(n.(ast.Expr))
			messages = append(messages, message{files.Position(n.Pos()).String(), text})
			return false
		}
		return true
	}

	ast.Inspect(file, visit)
	return messages, nil
}

// Check reports the problems that check finds in all messages. check also returns the number of items that it
// examined, whose sum must be at least minItems. The calling test's package must be two levels below the
// repository root.
func Check(t *testing.T, minItems int, check func(text string) (int, error)) {
	t.Helper()
	messages, err := allMessages()
	if err != nil {
		t.Fatal(err)
	}

	total := 0
	for _, m := range messages {
		items, err := check(m.text)
		if err != nil {
			t.Errorf("%s: %v", m.source, err)
		}
		total += items
	}
	if total < minItems {
		t.Errorf("found %d items to check; want at least %d", total, minItems)
	}
}
