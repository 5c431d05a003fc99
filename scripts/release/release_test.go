package main

import (
	"bytes"
	"flag"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

var buildAll = flag.Bool("release", false, "build and compare two complete releases (set by make release-test)")

func TestArchiveIgnoresSourceTimesAndModes(t *testing.T) {
	var archives [2][]byte
	for i, mode := range []os.FileMode{0o600, 0o664} {
		dir := t.TempDir()
		path := filepath.Join(dir, "file")
		if err := os.WriteFile(path, []byte("text"), mode); err != nil {
			t.Fatal(err)
		}
		if err := os.Chtimes(path, time.Time{}, time.Unix(int64(i), 0)); err != nil {
			t.Fatal(err)
		}

		files, err := readTree(dir, "prefix/", 0o644)
		if err != nil || len(files) != 1 || files[0].name != "prefix/file" {
			t.Fatalf("readTree = %v, %v; want prefix/file", files, err)
		}
		archives[i] = compress(archive(files, time.Unix(1e9, 0)))
	}

	if !bytes.Equal(archives[0], archives[1]) {
		t.Error("archive changed with the source file's time and mode; want identical archives")
	}
}

func TestParseImageNameAddsDefaultRegistry(t *testing.T) {
	for name, want := range map[string]string{
		"pullonce:1":             "docker.io/library/pullonce:1",
		"team/pullonce:1":        "docker.io/team/pullonce:1",
		"localhost/pullonce:1":   "localhost/pullonce:1",
		"host:5000/pullonce:1":   "host:5000/pullonce:1",
		"host:5000/pullonce":     "",
		"pullonce@sha256:abcdef": "",
	} {
		if got, _, err := parseImageName(name); got != want || (err == nil) != (want != "") {
			t.Errorf("parseImageName(%q) = %q, %v; want %q", name, got, err, want)
		}
	}
}

func TestPackageFileAvoidsSpecialCharacters(t *testing.T) {
	for _, c := range []struct{ version, arch, format, want string }{
		{"1.2.0", "amd64", "deb", "pullonce_1.2.0_amd64.deb"},
		{"1.2.0~rc1", "arm64", "deb", "pullonce_1.2.0-rc1_arm64.deb"},
		{"1.2.0~rc1", "amd64", "rpm", "pullonce-1.2.0-rc1-1.x86_64.rpm"},
		{"1.2.0+3.gabcdef0", "arm64", "rpm", "pullonce-1.2.0-3.gabcdef0-1.aarch64.rpm"},
	} {
		r := release{packageVersion: c.version}
		if got := r.packageFile(c.arch, c.format); got != c.want {
			t.Errorf("packageFile(%s, %s) for version %s = %s; want %s", c.arch, c.format, c.version, got, c.want)
		}
	}
}

// inspections lists shell scripts and the text that each must print. They run in the output directory of buildRelease.
var inspections = []struct{ script, want string }{
	{"sha256sum --check --quiet SHA256SUMS && wc -l <SHA256SUMS", "12"},
	{"shellcheck install.sh && grep -E '[.](deb|rpm)$' SHA256SUMS | grep -cFxf - install.sh", "4"},
	{"tar -xOf pullonce_7_linux_amd64.tar.gz p2pd | file -", "x86-64, version 1 (SYSV), statically linked"},
	{"tar -xOf pullonce_7_linux_arm64.tar.gz p2pd | file -", "aarch64, version 1 (SYSV), statically linked"},
	{"tar -xOf pullonce_7_darwin_arm64.tar.gz p2pctl | file -", "Mach-O 64-bit arm64"},
	{"tar -xOf pullonce_7_linux_arm64.tar.gz p2pengine | file -", "aarch64, version 1 (SYSV), statically linked"},
	{"dpkg-deb --fsys-tarfile pullonce_7_arm64.deb | tar -xO ./usr/bin/p2pd | file -", "aarch64"},
	{"rpm -qp --queryformat '%{ARCH} %{VERSION}' pullonce-7-1.aarch64.rpm", "aarch64 7"},
	{"! rpm -qpl pullonce-7-1.x86_64.rpm | grep ^/etc && rpm -qpl pullonce-7-1.x86_64.rpm", "pullonce/p2pd.yaml"},
	{"rpm -qpl pullonce-7-1.x86_64.rpm", "/usr/lib/systemd/system/p2pd.service"},
	{"skopeo --override-arch arm64 inspect --format '{{.Architecture}}' oci-archive:pullonce-image.tar", "arm64"},
	{"skopeo --override-arch amd64 inspect --config oci-archive:pullonce-image.tar", "65532:65532"},
	{
		"helm template pullonce-*.tgz --set servers.allowAnyNode=true",
		"kind: DaemonSet",
	},
	{"tar -xOf pullonce_7_linux_amd64.tar.gz THIRD-PARTY-LICENSES", "go mod download github.com/hashicorp/raft@v"},
	{"tar -xOf pullonce_7_darwin_arm64.tar.gz THIRD-PARTY-LICENSES", "The Go Authors"},
	{"dpkg-deb --fsys-tarfile pullonce_7_amd64.deb | tar -xO --wildcards '*/THIRD-*'", "Mozilla Public License"},
	{"rpm -qpl pullonce-7-1.x86_64.rpm", "THIRD-PARTY-LICENSES"},
	{"tar -xf pullonce-image.tar --to-command 'tar -tz 2>/dev/null; true'", "THIRD-PARTY-LICENSES"},
	{"cat pullonce_7.cdx.json", `"pkg:golang/github.com/hashicorp/raft@v`},
	{"cat pullonce_7.cdx.json", `"pkg:npm/preact@`},
}

func TestReleaseIsCompleteAndReproducible(t *testing.T) {
	if !*buildAll {
		t.Skip("requires the -release flag; run make release-test")
	}

	root, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", os.Getenv("PATH")+":"+root+"/.cache/tools/release/bin")
	for _, program := range []string{"actionlint", "helm", "rpm", "skopeo", "dpkg-deb", "file", "shellcheck"} {
		if _, err := exec.LookPath(program); err != nil && os.Getenv("CI") == "true" {
			t.Fatal(err)
		} else if err != nil {
			t.Skip(err)
		}
	}
	shell(t, root, "actionlint")

	// The second build uses a copy of the sources with a different path and different modification times.
	other := t.TempDir()
	shell(t, root, "git ls-files -z | tar --null -T - -c | tar -xm -C "+other)
	first, second := buildRelease(t, root), buildRelease(t, other)
	if a, b := shell(t, first, "cat "+checksumFile), shell(t, second, "cat "+checksumFile); a != b {
		t.Errorf("checksums differ between two builds of the same sources:\n%s\n%s", a, b)
	}

	for _, i := range inspections {
		if out := shell(t, first, i.script); !strings.Contains(out, i.want) {
			t.Errorf("%s printed %q; want it to contain %q", i.script, out, i.want)
		}
	}
}

// buildRelease builds version 7 from a checkout, and returns the directory with its files.
func buildRelease(t *testing.T, checkout string) string {
	t.Helper()
	t.Chdir(checkout)
	t.Setenv("SOURCE_DATE_EPOCH", "1700000000")
	out := t.TempDir()
	if err := run(t.Context(), []string{"-out", out, "-version", "7", "-package-version", "7", "all"},
		io.Discard); err != nil {
		t.Fatal(err)
	}
	return out
}

func shell(t *testing.T, dir, script string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "sh", "-c", script)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Errorf("running %s: %v\n%s", script, err, out)
	}
	return string(out)
}
