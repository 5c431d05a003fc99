//go:build system

package faststart

import (
	"archive/tar"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/images"
)

// testInodeNumbers checks that inode numbers are unique and, under Docker, fit in 32 bits. With larger numbers, stat
// fails in 32-bit programs that lack large file support, and JavaScript rounds values above 2^53. The size limit does
// not apply to Kubernetes pods, which use stable 64-bit numbers.
func (f *farm) testInodeNumbers(t *testing.T) {
	const name = "docker.io/team/inodes:1"
	const files = 100
	entries := []entry{directory("many")}
	for i := range files {
		entries = append(entries, file(fmt.Sprint("many/", i), ""))
	}
	entries = append(entries, linkEntry(tar.TypeLink, "linked", "many/0"))
	f.unpack(t, name, f.put(t, name, f.layer(t, images.Gzip, entries...)))

	f.eachEngine(t, func(t *testing.T, h *host) {
		h.pullAndRun(t, name)
		h.checkMounted(t, 2)

		numbers := strings.Fields(h.probe(t, "inodes", "/many"))
		for _, number := range numbers {
			if _, err := strconv.ParseUint(number, 10, 32); err != nil && h == f.docker {
				t.Fatalf("inode number = %s; want a value that fits in 32 bits", number)
			}
		}

		slices.Sort(numbers)
		if got := len(slices.Compact(numbers)); got != files {
			t.Errorf("found %d distinct inode numbers; want %d, one per file", got, files)
		}
	})
}

// testCopyHardLinks checks that export, cp, commit and volumes do not confuse hard links from different layers. Docker
// identifies hard links by inode number alone, and layers with the same structure have the same inode numbers.
func (f *farm) testCopyHardLinks(t *testing.T) {
	h := f.docker
	for _, c := range []struct {
		name    string
		tag     string
		padding []entry // extra files that shift the upper layer's inode numbers
	}{
		{"colliding inode numbers", "same-numbers", nil},
		{"distinct inode numbers", "other-numbers", []entry{file("padding", "")}},
	} {
		t.Run(c.name, func(t *testing.T) {
			name := "docker.io/team/copies:" + c.tag
			hardLinked := func(name string) []entry {
				first := "links/" + name
				return []entry{directory("links"), file(first, name), linkEntry(tar.TypeLink, first+"2", first)}
			}
			lower := f.layer(t, images.Gzip, hardLinked("a")...)
			upper := f.layer(t, images.Gzip, append(hardLinked("b"), c.padding...)...)
			f.unpack(t, name, f.put(t, name, lower, upper))

			h.pullAndRun(t, name)
			h.checkMounted(t, 3)

			check := func(command string, read func(name string) string) {
				t.Helper()
				for _, name := range []string{"a", "a2", "b", "b2"} {
					if got := read("links/" + name); got != name[:1] {
						t.Errorf("/links/%s after %s = %q; want %q", name, command, got, name[:1])
					}
				}
			}
			fromContainer := func(name string) string { return h.probe(t, "cat", "/"+name) }

			archive := filepath.Join(h.Dir(), "exported.tar")
			dir := t.TempDir()
			h.docker(t, "export", "--output", archive, container)
			exported := readTarFiles(t, archive)
			check("export", func(name string) string { return exported[name] })

			h.docker(t, "cp", container+":/links", dir)
			check("cp from the container", func(name string) string {
				text, _ := os.ReadFile(filepath.Join(dir, name))
				return string(text)
			})

			h.docker(t, "cp", filepath.Join(dir, "links"), container+":/tmp")
			h.docker(t, "commit", container, "copied")
			h.run(t, "copied")
			check("cp and commit", func(name string) string { return fromContainer("tmp/" + path.Base(name)) })

			h.removeContainer(t)
			h.docker(t, "run", "--detach", "--name", container, "--network", "none", "--volume", c.tag+":/links", name)
			check("volume initialization", fromContainer)
		})
	}
}

// readTarFiles returns the contents of the files in a tar archive, keyed by name.
func readTarFiles(t *testing.T, path string) map[string]string {
	t.Helper()
	f, err := os.Open(path)
	must(t, err)
	defer func() { _ = f.Close() }()

	files := map[string]string{}
	for archive := tar.NewReader(f); ; {
		header, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return files
		}
		must(t, err)
		content, err := io.ReadAll(archive)
		must(t, err)
		files[header.Name] = string(content)
		if header.Typeflag == tar.TypeLink {
			files[header.Name] = files[header.Linkname]
		}
	}
}
