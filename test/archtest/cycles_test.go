package archtest_test

import (
	"maps"
	"slices"
	"strings"
	"testing"
)

// componentOf returns the top-level directory, or the direct child of internal, that contains dir.
func componentOf(dir string) string {
	parts := strings.Split(dir, "/")
	if parts[0] == "internal" && len(parts) > 1 {
		return "internal/" + parts[1]
	}
	return parts[0]
}

// directoryCycles returns the import cycles among top-level directories and the children of internal, ignoring tests.
// The compiler rejects only cycles among individual packages.
func directoryCycles(files []*file) []string {
	imports := map[string][]string{}
	for _, f := range files {
		from := componentOf(f.dir)
		for _, imported := range f.moduleImports {
			if to := componentOf(imported); !f.test && to != from && !slices.Contains(imports[from], to) {
				imports[from] = append(imports[from], to)
			}
		}
	}

	var cycles []string
	visited := map[string]bool{}
	var visit func(path []string, component string)
	visit = func(path []string, component string) {
		if start := slices.Index(path, component); start >= 0 {
			cycles = append(cycles, strings.Join(path[start:], " -> ")+" -> "+component)
		}
		if visited[component] {
			return
		}

		visited[component] = true
		for _, next := range imports[component] {
			visit(append(path, component), next)
		}
	}

	for _, component := range slices.Sorted(maps.Keys(imports)) {
		visit(nil, component)
	}
	return cycles
}

func TestDirectoryCyclesAreDetected(t *testing.T) {
	files := []*file{
		{dir: "internal/a/x", moduleImports: []string{"internal/a/y", "internal/b"}},
		{dir: "internal/b", moduleImports: []string{"ring/z"}},
		{dir: "ring", moduleImports: []string{"internal/a/y"}},
		{dir: "ring", moduleImports: []string{"internal/b"}, test: true},
	}
	want := []string{"internal/a -> internal/b -> ring -> internal/a"}
	if got := directoryCycles(files); !slices.Equal(got, want) {
		t.Errorf("import cycles among directories = %q; want %q", got, want)
	}
}
