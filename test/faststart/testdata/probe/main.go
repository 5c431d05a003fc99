//go:build linux

// Command probe is the only program in the test containers.
//
//	probe                  waits for a signal
//	probe cat FILE         prints a file
//	probe write FILE TEXT  writes a file
//	probe inodes DIR       prints the inode numbers of the files in a directory
//	probe list PATH...     prints the metadata and checksum of each file under the paths
package main

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

func main() {
	if len(os.Args) == 1 {
		time.Sleep(24 * time.Hour)
		return
	}
	switch args := os.Args[2:]; os.Args[1] {
	case "cat":
		fmt.Printf("%s", must(os.ReadFile(args[0])))
	case "write":
		check(os.WriteFile(args[0], []byte(args[1]), 0o644))
	case "inodes":
		for _, entry := range must(os.ReadDir(args[0])) {
			fmt.Println(must(entry.Info()).Sys().(*syscall.Stat_t).Ino)
		}
	case "list":
		for _, root := range args {
			list(root)
		}
	default:
		log.Fatal("unknown command")
	}
}

func list(root string) {
	type inode struct{ device, number uint64 }
	firstName := map[inode]string{}
	check(filepath.Walk(root, func(path string, info fs.FileInfo, err error) error {
		if os.IsNotExist(err) && path != root {
			// A listed entry that does not exist is a whiteout. overlayfs lists whiteouts in directories that exist in
			// only one layer.
			fmt.Printf("%q is only a name\n", path)
			return nil
		}
		check(err)
		stat := info.Sys().(*syscall.Stat_t)
		fmt.Printf("%q %v %d:%d links=%d device=%x xattrs=%q",
			path, info.Mode(), stat.Uid, stat.Gid, stat.Nlink, stat.Rdev, xattrs(path))
		// Omit the mtime of directories named "implicit". They have no tar entry, so their mtime varies between pulls.
		if info.Name() != "implicit" {
			fmt.Printf(" time=%d", info.ModTime().UnixNano())
		}
		switch {
		case info.Mode().IsRegular():
			id := inode{stat.Dev, stat.Ino}
			if firstName[id] == "" {
				firstName[id] = path
			}
			fmt.Printf(" size=%d sha256=%x inode=%q",
				info.Size(), sha256.Sum256(must(os.ReadFile(path))), firstName[id])
		case info.Mode()&fs.ModeSymlink != 0:
			fmt.Printf(" size=%d target=%q", info.Size(), must(os.Readlink(path)))
		}
		fmt.Println()
		return nil
	}))
}

func xattrs(path string) []string {
	var all []string
	buf := make([]byte, 4096)
	names := string(buf[:must(unix.Llistxattr(path, buf))])
	for name := range strings.FieldsFuncSeq(names, func(r rune) bool { return r == 0 }) {
		all = append(all, name+"="+string(buf[:must(unix.Lgetxattr(path, name, buf))]))
	}
	slices.Sort(all)
	return all
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
