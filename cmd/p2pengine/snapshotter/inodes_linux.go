package snapshotter

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/support/atomicfile"
)

// needsXino reports whether a snapshot must be mounted with xino=on, which makes inode numbers unique across layers. It
// takes the directories of the snapshot and of its lower layers.
//
// Each mounted layer is a separate file system, so different layers can use the same inode number. Docker's export,
// commit, cp and COPY --from detect hard links by inode number alone, and would merge unrelated hard-linked files whose
// numbers collide. xino=on prevents this, but BuildKit rejects the option, and the resulting numbers are too large for
// 32-bit programs and JavaScript. needsXino therefore returns true only if there is a collision.
func needsXino(own string, lower []string) (bool, error) {
	var all []uint64
	for _, dir := range lower {
		numbers, err := cachedHardLinkedInodes(dir)
		if err != nil {
			return false, err
		}
		all = append(all, numbers...)
	}
	if len(all) == 0 {
		return false, nil
	}

	numbers, err := hardLinkedInodes(own)
	all = append(all, numbers...)
	slices.Sort(all)
	hasDuplicate := len(slices.Compact(all)) < len(all)
	return hasDuplicate, err
}

// cachedHardLinkedInodes is like hardLinkedInodes but caches the result. The snapshot must be committed (immutable).
func cachedHardLinkedInodes(dir string) (numbers []uint64, err error) {
	cache := filepath.Join(dir, hardLinksName)
	if raw, err := os.ReadFile(cache); err == nil && json.Unmarshal(raw, &numbers) == nil {
		return numbers, nil
	}

	if numbers, err = hardLinkedInodes(dir); err != nil {
		return nil, err
	}

	raw, err := json.Marshal(numbers)
	if err == nil {
		_ = atomicfile.Write(cache, raw, 0o600) // best effort: containers must start even if the disk is full
	}
	return numbers, err
}

// hardLinkedInodes returns the inode numbers of all files that have multiple hard links within the snapshot in dir.
func hardLinkedInodes(dir string) ([]uint64, error) {
	names := map[uint64]int{}
	buf := make([]byte, 32<<10)
	for queue := []string{filepath.Join(dir, mountPointName)}; len(queue) > 0; queue = queue[1:] {
		subdirs, err := countNames(queue[0], names, buf)
		if err != nil && !isMissing(err) { // a running container can remove directories
			return nil, err
		}
		queue = append(queue, subdirs...)
	}

	maps.DeleteFunc(names, func(_ uint64, count int) bool { return count == 1 })
	return slices.Collect(maps.Keys(names)), nil
}

// countNames increments names[inode] for each file in dir, and returns the subdirectories. It parses struct
// linux_dirent64 directly, because os.ReadDir would need an extra system call per file to get the inode number.
func countNames(dir string, names map[uint64]int, buf []byte) (subdirs []string, err error) {
	const lengthOffset, typeOffset, nameOffset = 16, 18, 19

	fd, err := unix.Open(dir, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	defer func() { _ = unix.Close(fd) }()

	for {
		n, err := unix.Getdents(fd, buf)
		if err != nil || n == 0 {
			return subdirs, err
		}

		for entry := buf[:n]; len(entry) > 0; entry = entry[binary.NativeEndian.Uint16(entry[lengthOffset:]):] {
			if entry[typeOffset] != unix.DT_DIR {
				names[binary.NativeEndian.Uint64(entry)]++
				continue
			}

			name, _, _ := bytes.Cut(entry[nameOffset:], []byte{0})
			if string(name) != "." && string(name) != ".." {
				subdirs = append(subdirs, filepath.Join(dir, string(name)))
			}
		}
	}
}
