package testfarm_test

import (
	"maps"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/attacker"
)

// callRow matches a row of the table "Calls between nodes" in docs/security.md: the call, who may make it, and its tests.
var callRow = regexp.MustCompile("(?m)^\\| `([A-Z][a-z]+/[A-Za-z]+)` \\| ([^|]+) \\| ([^|]+) \\|$")

// documentedCalls returns who may make each call, by its name in the table, such as "Catalog/Apply".
func documentedCalls(t *testing.T) map[string]string {
	t.Helper()
	text, err := os.ReadFile("../../docs/security.md")
	if err != nil {
		t.Fatal(err)
	}
	callers := map[string]string{}
	for _, row := range callRow.FindAllStringSubmatch(string(text), -1) {
		name, tests := row[1], row[3]
		if !strings.Contains(tests, ": Test") {
			t.Errorf("docs/security.md names no test for %s", name)
		}
		callers[name] = row[2]
	}
	return callers
}

// nameInTable returns the name that the table has for a gRPC path: "Catalog/Apply" for "/pullonce.catalog.Catalog/Apply".
func nameInTable(call string) string {
	return strings.TrimPrefix(path.Ext(path.Dir(call)), ".") + "/" + path.Base(call)
}

func TestEveryCallBetweenNodesIsDocumentedWithItsCallersAndTests(t *testing.T) {
	documented := documentedCalls(t)
	for _, call := range attacker.Calls() {
		name := nameInTable(call)
		if documented[name] == "" {
			t.Errorf("the table in docs/security.md does not say who may call %s, and which test tries it without permission", name)
		}
		delete(documented, name)
	}
	if len(documented) > 0 {
		t.Errorf("the table in docs/security.md has calls that do not exist: %v", slices.Sorted(maps.Keys(documented)))
	}
}
