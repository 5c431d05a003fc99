package main

import (
	_ "embed"
	"fmt"
	"path"
	"slices"
	"strings"
)

//go:embed install.sh.in
var installerTemplate string

// writeInstaller writes install.sh for the packages in the output directory. The script contains their version and
// checksums, so it installs only these exact files, regardless of where it downloads them from.
func (r *release) writeInstaller() error {
	files, err := readTree(r.out, "", 0o644)
	if err != nil {
		return err
	}

	packages := slices.DeleteFunc(files, func(f file) bool {
		return path.Ext(f.name) != ".deb" && path.Ext(f.name) != ".rpm"
	})
	if len(packages) == 0 {
		return fmt.Errorf("write the installer: %s contains no packages", r.out)
	}

	values := strings.NewReplacer(
		"@TAG@", r.version,
		"@PACKAGE_VERSION@", r.packageVersion,
		"@CHECKSUMS@", string(checksums(packages)),
	)
	return r.write("install.sh", []byte(values.Replace(installerTemplate)))
}
