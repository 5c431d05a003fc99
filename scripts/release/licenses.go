package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"regexp"
	"strings"
)

const (
	licensesFile = "THIRD-PARTY-LICENSES"
	// dashboardLicenses lists the dashboard's packages and their licences. The dashboard build generates it.
	dashboardLicenses = "internal/admin/dashboard/dist/licenses.txt"
)

var (
	licenseName = regexp.MustCompile(`^(LICEN[CS]E|COPYING)([-._][^/]*)?$`)
	noticeName  = regexp.MustCompile(`^(NOTICE|COPYRIGHT|PATENTS)([-._][^/]*)?$`)

	errNoLicense = errors.New("has no licence")
)

// thirdPartyLicenses returns the licence text for all libraries used by the binaries in the given directory. It returns
// errNoLicense if a library has no licence.
func thirdPartyLicenses(ctx context.Context, programs string) ([]byte, error) {
	components, err := librariesOf(programs)
	if err != nil {
		return nil, err
	}
	dirs, err := moduleDirs(ctx, components)
	if err != nil {
		return nil, err
	}

	dashboard, err := os.ReadFile(dashboardLicenses)
	if err != nil {
		return nil, err
	}

	text := []byte("Pullonce contains these libraries, unmodified.\n")
	for _, c := range components {
		text = fmt.Appendf(text, "\n======== %s %s\nSource: %s\n", c.Name, c.Version, c.source())
		if c.isNPM() {
			if !bytes.Contains(dashboard, []byte(c.Name+"\n\n")) {
				return nil, fmt.Errorf("%s %w: run make dashboard", c.Name, errNoLicense)
			}
			continue
		}

		licenses, err := readLicenses(os.DirFS(dirs[c.Name]))
		if err != nil {
			return nil, fmt.Errorf("module %s: %w", c.Name, err)
		}
		text = append(text, licenses...)
	}

	return fmt.Appendf(text, "\n======== The licences of the dashboard's packages\n\n%s", dashboard), nil
}

func (c component) isNPM() bool { return strings.HasPrefix(c.URL, "pkg:npm/") }

// source returns instructions for obtaining the source code, as section 3.2 of the Mozilla Public License 2.0 requires.
func (c component) source() string {
	switch {
	case c.isNPM():
		return "npm pack " + c.Name + "@" + c.Version
	case c.Name == standardLibrary:
		return "https://github.com/golang/go/tree/go" + c.Version
	}
	return "go mod download " + c.Name + "@" + c.Version
}

// moduleDirs maps each Go module path to the directory that contains its licence.
func moduleDirs(ctx context.Context, components []component) (map[string]string, error) {
	// Some distributions remove LICENSE from GOROOT, so read Go's licence from golang.org/x/sys, which uses the same
	// text.
	const goProject = "golang.org/x/sys"
	args := []string{"list", "-m", "-f", "{{.Path}} {{.Dir}}", goProject}
	for _, c := range components {
		if !c.isNPM() && c.Name != standardLibrary {
			args = append(args, c.Name)
		}
	}

	list := exec.CommandContext(ctx, "go", args...)
	list.Stderr = os.Stderr
	out, err := list.Output()
	if err != nil {
		return nil, fmt.Errorf("find the modules: %w", err)
	}

	dirs := map[string]string{}
	for line := range strings.Lines(string(out)) {
		path, dir, _ := strings.Cut(strings.TrimSpace(line), " ")
		dirs[path] = dir
	}
	dirs[standardLibrary] = dirs[goProject]
	return dirs, nil
}

// readLicenses concatenates all licence and notice files in a module, including its subdirectories. It returns
// errNoLicense if the module root has no licence.
func readLicenses(module fs.FS) (text []byte, err error) {
	hasLicense := false
	err = fs.WalkDir(module, ".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		if !licenseName.MatchString(entry.Name()) && !noticeName.MatchString(entry.Name()) {
			return nil
		}

		hasLicense = hasLicense || licenseName.MatchString(path)
		content, err := fs.ReadFile(module, path)
		text = fmt.Appendf(text, "\n---- %s\n\n%s", path, content)
		return err
	})

	if err == nil && !hasLicense {
		return nil, errNoLicense
	}
	return text, err
}

// licenseFiles returns archive entries for the project's licence and the third-party licences. It prepends prefix to
// each entry's name.
func licenseFiles(ctx context.Context, programs, prefix string) ([]file, error) {
	own, err := os.ReadFile("LICENSE")
	if err != nil {
		return nil, err
	}
	others, err := thirdPartyLicenses(ctx, programs)
	return []file{
		{name: prefix + "LICENSE", mode: 0o644, data: own}, {name: prefix + licensesFile, mode: 0o644, data: others},
	}, err
}
