//go:build system

package faststart

import (
	"archive/tar"
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"path"
	"strings"
	"time"
)

// An entry holds the header and content of one file in a tar archive.
type entry struct {
	tar.Header
	content string
}

func newEntry(kind byte, name string, mode int64) entry {
	return entry{
		Typeflag: kind, Name: name, Mode: mode, ModTime: time.Unix(1e9, 0), Format: tar.FormatPAX,
	}
}

func file(name, content string) entry {
	e := newEntry(tar.TypeReg, name, 0o644)
	e.content = content
	return e
}

func directory(name string) entry { return newEntry(tar.TypeDir, name+"/", 0o755) }

func linkEntry(kind byte, name, target string) entry {
	e := newEntry(kind, name, 0o777)
	e.Linkname = target
	return e
}

// Package archive/tar omits sparse file PAX records when writing. To work around this, entries use a placeholder
// prefix of the same length, which archiveOf replaces in the finished archive.
const sparsePrefix, placeholderPrefix = "GNU.sparse.", "XXX.sparse."

// sparseFile returns a 1 MiB sparse file with a single data region at offset.
func sparseFile(name string, offset int) entry {
	e := file(name, "between two holes")
	e.PAXRecords = map[string]string{
		placeholderPrefix + "size":      fmt.Sprint(1 << 20),
		placeholderPrefix + "numblocks": "1",
		placeholderPrefix + "map":       fmt.Sprintf("%d,%d", offset, len(e.content)),
	}
	return e
}

// archiveOf returns a function that writes the entries as a tar archive.
func archiveOf(entries []entry) func(io.Writer) error {
	return func(w io.Writer) error {
		var buf bytes.Buffer
		archive := tar.NewWriter(&buf)
		for _, e := range entries {
			e.Size = int64(len(e.content))
			if err := archive.WriteHeader(&e.Header); err != nil {
				return err
			}
			if _, err := io.WriteString(archive, e.content); err != nil {
				return err
			}
		}

		if err := archive.Close(); err != nil {
			return err
		}
		_, err := w.Write(bytes.ReplaceAll(buf.Bytes(), []byte(" "+placeholderPrefix), []byte(" "+sparsePrefix)))
		return err
	}
}

// A generator creates random layers with files under /tree and /implicit. File names come from a small set, so upper
// layers often replace or delete files from lower layers.
type generator struct{ *rand.Rand }

func newGenerator(seed uint64) generator { return generator{rand.New(rand.NewPCG(seed, 0))} }

func (g generator) layer() []entry {
	return append(g.directory("tree", 2), g.regular("implicit/implicit/"+g.name()))
}

func (g generator) name() string { return fmt.Sprint("name", g.IntN(1000)) }

// directory returns the entries for a directory that contains every file type and up to depth levels of subdirectories.
func (g generator) directory(dir string, depth int) []entry {
	entries := []entry{g.withXattrs(g.withAttributes(directory(dir)))}
	if depth == 0 && g.IntN(4) == 0 {
		entries = append(entries, file(dir+"/.wh..wh..opq", ""))
	}

	kinds := []func(name string) []entry{
		func(name string) []entry { return []entry{g.regular(name)} },
		func(name string) []entry { return []entry{g.regular(name), g.regular(name)} },
		func(name string) []entry { return []entry{g.regular(name + strings.Repeat("-long", 48))} },
		func(name string) []entry { return []entry{g.withAttributes(sparseFile(name, g.IntN(1<<19)))} },
		func(name string) []entry { return []entry{whiteout(name)} },
		func(name string) []entry { return []entry{g.withAttributes(newEntry(tar.TypeFifo, name, 0))} },
		func(name string) []entry { return []entry{g.device(tar.TypeChar, name)} },
		func(name string) []entry { return []entry{g.device(tar.TypeBlock, name)} },
		func(name string) []entry { return []entry{g.withCapability(g.regular(name))} },
		func(name string) []entry {
			return []entry{g.withAttributes(directory(name)), g.regular(name + "/file")}
		},
		func(name string) []entry {
			return []entry{
				g.withAttributes(linkEntry(tar.TypeSymlink, name, strings.Repeat("../far/", g.IntN(40))+"away")),
			}
		},
		func(name string) []entry {
			return []entry{g.regular(name), g.withAttributes(linkEntry(tar.TypeLink, name+"-link", name))}
		},
	}

	names := g.Perm(2 * len(kinds))
	for i, kind := range kinds {
		entries = append(entries, kind(fmt.Sprint(dir, "/file", names[i]))...)
	}
	if depth == 0 {
		return entries
	}

	for i := range 3 {
		sub := fmt.Sprint(dir, "/dir", i)
		choice := g.IntN(6)
		switch {
		case choice == 0 && depth == 1: // Delete only leaf directories, so that most lower-layer files stay visible.
			entries = append(entries, whiteout(sub))
		case choice == 1: // Inherit the subdirectory unchanged from lower layers.
		default:
			entries = append(entries, g.directory(sub, depth-1)...)
		}
	}
	return entries
}

func whiteout(name string) entry { return file(path.Dir(name)+"/.wh."+path.Base(name), "") }

// regular returns a random regular file. The possible sizes include edge cases around the 4 KiB block size. About half
// of the files are compressible.
func (g generator) regular(name string) entry {
	sizes := []int{0, 1, 100, 4095, 4096, 4097, 70_000}
	alphabetSize := []int{2, 256}[g.IntN(2)]
	content := make([]byte, sizes[g.IntN(len(sizes))])
	for i := range content {
		content[i] = byte(g.IntN(alphabetSize))
	}
	return g.withXattrs(g.withAttributes(file(name, string(content))))
}

func (g generator) device(kind byte, name string) entry {
	e := g.withAttributes(newEntry(kind, name, 0))
	e.Devmajor, e.Devminor = 1+g.Int64N(4000), g.Int64N(1<<20)
	return e
}

// withAttributes gives e a random owner, modification time and mode, including the setuid, setgid and sticky bits.
func (g generator) withAttributes(e entry) entry {
	ids := []int{0, 1000, 70_000, 3_000_000}
	e.Uid, e.Gid = ids[g.IntN(len(ids))], ids[g.IntN(len(ids))]
	e.Mode = g.Int64N(0o10000)
	e.ModTime = time.Unix(g.Int64N(1<<31), g.Int64N(1e9))
	return e
}

func (g generator) withXattrs(e entry) entry {
	e.PAXRecords = map[string]string{}
	for range g.IntN(3) {
		e.PAXRecords["SCHILY.xattr.user."+g.name()] = strings.Repeat("v", 1+g.IntN(200))
	}
	return e
}

func (g generator) withCapability(e entry) entry {
	const revision2Effective = 0x02000001
	value, _ := binary.Append(nil, binary.LittleEndian, [5]uint32{revision2Effective, 1 << g.IntN(32)})
	e.PAXRecords["SCHILY.xattr.security.capability"] = string(value)
	return e
}

// writeBomb writes a tar archive that contains 300 MiB of zeros, for use as a decompression bomb.
func writeBomb(w io.Writer) error {
	const mib = 1 << 20
	archive := tar.NewWriter(w)
	tree := directory("tree")
	bomb := file("bomb", "")
	bomb.Size = 300 * mib
	if err := errors.Join(archive.WriteHeader(&tree.Header), archive.WriteHeader(&bomb.Header)); err != nil {
		return err
	}

	zeros := make([]byte, mib)
	for range bomb.Size / mib {
		if _, err := archive.Write(zeros); err != nil {
			return err
		}
	}
	return archive.Close()
}
