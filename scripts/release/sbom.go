package main

import (
	"context"
	"debug/buildinfo"
	"encoding/json"
	"maps"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// dashboardLock is the dashboard's npm lock file. p2pd embeds every package in it except the development dependencies.
const dashboardLock = "internal/admin/dashboard/web/package-lock.json"

const standardLibrary = "stdlib"

// A component is one entry of a software bill of materials (CycloneDX 1.6, "components").
type component struct {
	Type    string `json:"type"`
	Name    string `json:"name"`
	Version string `json:"version"`
	URL     string `json:"purl,omitempty"`
}

// libraries maps package URLs to components.
type libraries map[string]component

func (l libraries) add(ecosystem, name, version string) {
	purl := "pkg:" + ecosystem + "/" + strings.ReplaceAll(name, "@", "%40") + "@" + url.QueryEscape(version)
	l[purl] = component{"library", name, version, purl}
}

// addModules adds the Go modules listed in the program's build information.
func (l libraries) addModules(program string) error {
	info, err := buildinfo.ReadFile(program)
	if err != nil {
		return err
	}

	l.add("golang", standardLibrary, strings.TrimPrefix(info.GoVersion, "go"))
	for _, module := range info.Deps {
		if module.Replace != nil {
			module = module.Replace
		}
		l.add("golang", module.Path, module.Version)
	}
	return nil
}

func (l libraries) addDashboard() error {
	text, err := os.ReadFile(dashboardLock)
	if err != nil {
		return err
	}

	var lock struct {
		Packages map[string]struct {
			Version string
			Dev     bool
		}
	}
	if err := json.Unmarshal(text, &lock); err != nil {
		return err
	}

	const folder = "node_modules/"
	for path, p := range lock.Packages {
		if at := strings.LastIndex(path, folder); at >= 0 && !p.Dev {
			l.add("npm", path[at+len(folder):], p.Version)
		}
	}
	return nil
}

// librariesOf returns the libraries used by the dashboard and by the programs in dir, sorted by package URL.
func librariesOf(dir string) ([]component, error) {
	programs, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}

	found := libraries{}
	for _, program := range programs {
		if err := found.addModules(filepath.Join(dir, program.Name())); err != nil {
			return nil, err
		}
	}
	if err := found.addDashboard(); err != nil {
		return nil, err
	}

	return slices.SortedFunc(maps.Values(found), func(a, b component) int { return strings.Compare(a.URL, b.URL) }), nil
}

// writeSBOM writes a software bill of materials for the Linux binaries.
func (r *release) writeSBOM(ctx context.Context) error {
	dir, err := r.build(ctx, "linux", "amd64")
	if err != nil {
		return err
	}

	components, err := librariesOf(dir)
	if err != nil {
		return err
	}

	return r.write("pullonce_"+r.fileVersion()+".cdx.json", encode(map[string]any{
		"bomFormat":   "CycloneDX",
		"specVersion": "1.6",
		"version":     1,
		"metadata": map[string]any{
			"timestamp": r.date,
			"component": component{Type: "application", Name: "pullonce", Version: r.version},
		},
		"components": components,
	}))
}
