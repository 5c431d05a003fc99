//go:build system

package snapshotter

import (
	"archive/tar"
	"bytes"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

var seeds = flag.Uint64("seeds", 30, "number of random images")

// netRaw is the extended attribute value that encodes the file capability cap_net_raw=ep.
const netRaw = "\x01\x00\x00\x02\x00\x20\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"

// A generator creates random layers. It uses a small set of file names, so that paths often collide within and across
// layers.
type generator struct{ *rand.Rand }

func pick[T any](g generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g generator) content() []byte {
	const block, extent = 4096, 128 << 10
	size := pick(g, 0, 1, 100, 3900, 4032, block, 2*block, 3*block, extent, extent+block, 2*extent)
	size = max(0, size+pick(g, 0, 0, -1, 1, g.IntN(block)))

	var data []byte
	for len(data) < size { // mix compressible and incompressible data
		part := make([]byte, pick(g, 50, 3000, 20_000, extent))
		if g.IntN(2) == 0 {
			_, _ = rand.NewChaCha8([32]byte{byte(g.Uint32()), byte(g.Uint32())}).Read(part)
		}
		data = append(data, part...)
	}
	return data[:size]
}

func (g generator) layer(lowest bool) []entry {
	var entries []entry
	dirs := []string{"."}
	files := []string(nil)
	for range g.IntN(40) {
		dir := pick(g, dirs...)
		if g.IntN(40) == 0 {
			dir = path.Join(dir, pick(g, "d1", "implicit", "implicit/deep"))
		}
		name := path.Join(dir, pick(g, "a", "b", "c", "-", "\xff\xfe", "ü", strings.Repeat("n", 250)))

		e := file(name, "")
		switch kind := g.IntN(20); {
		case kind < 5:
			e = directory(path.Join(dir, pick(g, "d1", "d2", "d3", strings.Repeat("d", 120))), 0)
			dirs = append(dirs, e.Name)
		case kind < 7 && len(files) > 0:
			e = link(tar.TypeLink, path.Join(dir, fmt.Sprint("link", len(entries)%7)), pick(g, files...))
		case kind < 9:
			e = link(tar.TypeSymlink, name,
				pick(g, "a", "../d1", "/etc/passwd", strings.Repeat("t", 4095), strings.Repeat("t", 3990)))
		case kind < 11:
			e.Typeflag = pick[byte](g, tar.TypeChar, tar.TypeBlock, tar.TypeFifo)
			e.Devmajor, e.Devminor = pick[int64](g, 1, 259, 4095), pick[int64](g, 0, 3, 256, 1<<20-1)
		case kind < 12 && !lowest:
			e.Name = path.Join(dir, ".wh."+pick(g, ".wh..opq", "a", "d1", "d2", "link1"))
		default:
			e.data = g.content()
		}

		if e.Name == name {
			files = append(files, name)
		}
		entries = append(entries, g.withAttributes(e))
	}
	return entries
}

func (g generator) withAttributes(e entry) entry {
	e.Name = pick(g, "", "", "./", "/") + e.Name
	e.Mode = pick[int64](g, 0o755, 0o755, 0o644, 0, 0o4755, 0o2750, 0o1777)
	e.Uid, e.Gid = pick(g, 0, 0, 1000, 70_000), pick(g, 0, 0, 5, 1<<31-1)
	e.ModTime = time.Unix(pick[int64](g, 0, -5, 1_700_000_000), pick[int64](g, 0, 123_456_789))

	for g.IntN(4) == 0 {
		e = e.withXattr(pick(g, "user.a", "user.long", "security.x", "trusted.overlay.opaque", "com.apple.x"),
			pick(g, "y", "\x00\xff", strings.Repeat("v", 700)))
	}
	if g.IntN(8) == 0 {
		e = e.withXattr("security.capability", netRaw)
	}
	return e
}

func TestSystemRandomLayersYieldSameFilesAsContainerd(t *testing.T) {
	const layers = 3
	mounted := 0
	for seed := range *seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			g := generator{rand.New(rand.NewPCG(seed, 1))}
			var archives [][]byte
			for i := range layers {
				archives = append(archives, archiveOf(t, g.layer(i == 0)...))
			}
			mounted += newHost(t).compare(archives...)
		})
	}

	newHost(t) // skips the test if this machine cannot mount layers
	if all := layers * int(*seeds); mounted < all*2/3 {
		t.Errorf("mounted %d of %d layers; want at least two thirds for a meaningful comparison", mounted, all)
	}
}

func TestSystemRealArchivesYieldSameFilesAsContainerd(t *testing.T) {
	h := newHost(t)
	sparse := t.TempDir()
	f, err := os.Create(filepath.Join(sparse, "sparse"))
	h.must(err)
	_, err = f.WriteAt([]byte("between two holes"), 3<<20)
	h.must(err)
	h.must(f.Truncate(5<<20 + 7))
	h.must(f.Close())

	var archives [][]byte
	for _, tree := range [][]string{{"/usr", "sbin"}, {"/usr/share", "doc"}, {sparse, "sparse"}} {
		archive, err := exec.CommandContext(t.Context(), "tar", "-c", "--format=pax", "--sparse", "--mtime=@1700000000",
			"-C", tree[0], tree[1]).Output()
		h.must(err)
		archives = append(archives, archive)
	}

	if mounted := h.compare(archives...); mounted != len(archives) {
		t.Errorf("%d layers were mounted; want all %d", mounted, len(archives))
	}
}

func TestSystemLargeDirectoryYieldsSameFilesAsContainerd(t *testing.T) {
	var entries []entry
	for i := range 1500 {
		entries = append(entries,
			file(fmt.Sprint(strings.Repeat("+", i%200), i), string(bytes.Repeat([]byte{byte(i)}, i*3))))
	}

	if mounted := newHost(t).compare(archiveOf(t, entries...)); mounted != 1 {
		t.Error("the layer was not mounted")
	}
}

// The snapshotter lets containerd unpack a layer whenever mounting that layer might produce different files.
func TestSystemUnsupportedLayersAreNotMounted(t *testing.T) {
	base := archiveOf(t, directory("tmp", 0o1777), directory("plain", 0o755),
		directory("marked", 0o755).withXattr("user.a", "b"),
		link(tar.TypeSymlink, "temp", "tmp"), file("old", "x"))

	for name, entries := range map[string][]entry{
		"implicit parent inherits mode":  {file("tmp/a", "x")},
		"implicit parent inherits xattr": {file("marked/a", "x")},
		"parent is lower-layer symlink":  {file("temp/a", "x")},
		"implicit parent in setgid dir":  {directory("g", 0o2775), file("g/d/a", "x")},
		"path traversal":                 {file("../../a", "x")},
		"path through symlink":           {link(tar.TypeSymlink, "s", "/"), file("s/a", "x")},
		"file replaces directory":        {directory("d", 0o755), file("d", "x")},
		"hard link to lower layer":       {link(tar.TypeLink, "new", "old")},
		"hard link outside root":         {link(tar.TypeLink, "new", "../../../etc/passwd")},
		"whiteout of same-layer file":    {file("a", "x"), file(".wh.a", "")},
		"whiteout of parent directory":   {directory("d", 0o755), file("d/.wh...", "")},
		"ACL":                            {file("a", "x").withXattr("system.posix_acl_access", "\x02\x00\x00\x00")},
		"invalid capability":             {file("a", "x").withXattr("security.capability", "all")},
	} {
		t.Run(name, func(t *testing.T) {
			if mounted := newHost(t).compare(base, archiveOf(t, entries...)); mounted != 1 {
				t.Errorf("mounted %d layers; want 1 (the base layer)", mounted)
			}
		})
	}

	h := newHost(t)
	mounted := h.compare(archiveOf(t, directory("d", 0o755), file("d/.wh.a", "")), archiveOf(t, file("b", "x")))
	if mounted != 1 {
		t.Errorf("whiteout in the base layer: mounted %d layers; want 1 (the upper layer)", mounted)
	}
	if mounted := h.compare(base, archiveWithNULName(t)); mounted != 1 {
		t.Errorf("NUL byte in a file name: mounted %d layers; want 1 (the base layer)", mounted)
	}
	if mounted := h.compare(base, archiveOf(t, file("plain/new/a", "x"))); mounted != 2 {
		t.Errorf("implicit parent directories with default attributes: mounted %d layers; want 2", mounted)
	}
}

// archiveWithNULName returns an archive with a NUL byte in a file name. The archive/tar package can read such an
// archive but cannot write it, so the header is patched afterwards.
func archiveWithNULName(t *testing.T) []byte {
	e := file("placeholder", "x")
	e.PAXRecords = map[string]string{
		"XNU.sparse.major":     "0",
		"XNU.sparse.minor":     "1",
		"XNU.sparse.name":      "a\x00b",
		"XNU.sparse.size":      "1",
		"XNU.sparse.numblocks": "1",
		"XNU.sparse.map":       "0,1",
	}
	return bytes.ReplaceAll(archiveOf(t, e), []byte("XNU."), []byte("GNU."))
}
