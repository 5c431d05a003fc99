package main

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"time"
)

const checksumFile = "SHA256SUMS"

// A release builds the artifacts for one version into an output directory.
type release struct {
	version, packageVersion string
	image                   string // name and tag, or ""
	date                    time.Time
	out, work               string
	stdout                  io.Writer
}

// all builds all release artifacts. The output directory must be empty, because the checksum file covers everything in
// it.
func (r *release) all(ctx context.Context) error {
	if old, _ := os.ReadDir(r.out); len(old) > 0 {
		return fmt.Errorf("%s is not empty", r.out)
	}

	if err := checkTag(r.version); err != nil {
		return err
	}

	if err := r.writeChart(); err != nil {
		return err
	}

	architectures := []string{"amd64", "arm64"}
	for _, arch := range architectures {
		if err := r.writePrograms(ctx, "linux", arch); err != nil {
			return err
		}
		if err := r.writePrograms(ctx, "darwin", arch); err != nil {
			return err
		}
		if err := r.packages(ctx, arch, "deb", "rpm"); err != nil {
			return err
		}
	}

	if err := r.writeImage(ctx, architectures...); err != nil {
		return err
	}
	if err := r.writeSBOM(ctx); err != nil {
		return err
	}

	if err := r.writeInstaller(); err != nil {
		return err
	}
	return r.writeChecksums()
}

// build compiles static binaries for a platform and returns their directory. It reuses the result of an earlier call.
// For macOS, it builds only p2pctl.
func (r *release) build(ctx context.Context, system, arch string) (dir string, err error) {
	dir = filepath.Join(r.work, system+"-"+arch)
	if _, err := os.Stat(dir); err == nil {
		return dir, nil
	}

	fmt.Fprintf(r.stdout, "building the programs for %s/%s; the first time takes minutes\n", system, arch)
	ldflags := "-s -w -X github.com/pullonce/pullonce/internal/support/version.release=" + r.version
	args := []string{"build", "-trimpath", "-buildvcs=false", "-ldflags", ldflags, "-o", dir + "/", "./cmd/p2pctl"}
	if system == "linux" {
		args = append(args, "./cmd/p2pd", "./cmd/p2pengine")
	}

	env := []string{"CGO_ENABLED=0", "GOOS=" + system, "GOARCH=" + arch, "GOAMD64=v1", "GOARM64=v8.0"}
	return dir, command(ctx, env, "go", args...)
}

// writePrograms writes an archive with the programs for a platform.
func (r *release) writePrograms(ctx context.Context, system, arch string) error {
	dir, err := r.build(ctx, system, arch)
	if err != nil {
		return err
	}

	files, err := readTree(dir, "", 0o755)
	if err != nil {
		return err
	}
	licenses, err := licenseFiles(ctx, dir, "")
	if err != nil {
		return err
	}

	files = append(files, licenses...)
	return r.write(fmt.Sprintf("pullonce_%s_%s_%s.tar.gz", r.fileVersion(), system, arch),
		compress(archive(files, r.date)))
}

// manualsScript uses $1/p2pctl to generate shell completions and man pages in $2.
const manualsScript = `set -e
umask 022
mkdir -p "$2/completion" "$2/man"
for shell in bash zsh fish; do "$1/p2pctl" completion $shell >"$2/completion/p2pctl.$shell"; done
"$1/p2pctl" man "$2/man"
cp packaging/p2pd.1 "$2/man"
gzip -9nf "$2"/man/*.1`

// packages builds a Linux package for arch in each of the given formats ("deb" or "rpm").
func (r *release) packages(ctx context.Context, arch string, formats ...string) error {
	native, err := r.build(ctx, runtime.GOOS, runtime.GOARCH)
	if err != nil {
		return err
	}
	if err := command(ctx, nil, "sh", "-c", manualsScript, "sh", native, r.work); err != nil {
		return err
	}

	programs, err := r.build(ctx, "linux", arch)
	if err != nil {
		return err
	}

	licenses, err := thirdPartyLicenses(ctx, programs)
	if err != nil {
		return err
	}
	licensesPath := filepath.Join(r.work, licensesFile)
	if err := os.WriteFile(licensesPath, licenses, 0o644); err != nil {
		return err
	}

	env := []string{
		"LICENSES=" + licensesPath,
		"BIN=" + programs, "MANUALS=" + r.work, "PACKAGE_VERSION=" + r.packageVersion, "PACKAGE_ARCH=" + arch,
	}
	for _, format := range formats {
		target := filepath.Join(r.out, r.packageFile(arch, format))
		err := command(ctx, env, "go", "tool", "-modfile=tools/nfpm/go.mod", "nfpm", "package",
			"--config", "packaging/nfpm.yaml", "--packager", format, "--target", target)
		if err != nil {
			return err
		}
		fmt.Fprintf(r.stdout, "%s: the %s package for %s\n", r.out, format, arch)
	}

	return nil
}

// fileVersion returns the package version as it appears in file names. GitHub replaces "~" in the name of a release
// file, and some web servers decode "+" in a URL as a space.
func (r *release) fileVersion() string {
	return strings.NewReplacer("~", "-", "+", "-").Replace(r.packageVersion)
}

// packageFile returns the file name of a package, following the conventions of its format.
func (r *release) packageFile(arch, format string) string {
	if format == "deb" {
		return fmt.Sprintf("pullonce_%s_%s.deb", r.fileVersion(), arch)
	}

	rpmArch := map[string]string{"amd64": "x86_64", "arm64": "aarch64"}[arch]
	return fmt.Sprintf("pullonce-%s-1.%s.rpm", r.fileVersion(), rpmArch)
}

// writeChecksums writes SHA256SUMS for the files in the output directory.
func (r *release) writeChecksums() error {
	files, err := readTree(r.out, "", 0o644)
	if err != nil {
		return err
	}
	return r.write(checksumFile, checksums(files))
}

// checksums returns one line for each file, in sha256sum format.
func checksums(files []file) []byte {
	var text []byte
	for _, f := range files {
		text = fmt.Appendf(text, "%x  %s\n", sha256.Sum256(f.data), f.name)
	}
	return text
}

func (r *release) write(name string, data []byte) error {
	path := filepath.Join(r.out, name)
	fmt.Fprintln(r.stdout, path)
	return os.WriteFile(path, data, 0o644)
}

// command runs a program with env added to the environment. Errors include the program's output.
func command(ctx context.Context, env []string, program string, args ...string) error {
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = append(os.Environ(), env...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s %s: %w\n%s", program, strings.Join(args, " "), err, out)
	}
	return nil
}
