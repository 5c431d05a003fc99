// Package filesum detects changes to small files, such as certificates and passwords. Of returns a Sum that covers both
// their contents and their modification times.
//
// Timestamps alone are insufficient because some tools give every file the same timestamp. Contents alone are
// insufficient because "docker login" may store a new password in a credential helper and rewrite its configuration
// file unchanged.
package filesum

import (
	"crypto/sha256"
	"encoding/binary"
	"os"
)

// A Sum identifies one version of a list of files. Compare sums with ==.
type Sum [sha256.Size]byte

// Of returns the Sum of the given files, following symbolic links. Unreadable files are treated as missing, as are
// special files such as pipes, which could block. Call Of before reading the files, so that the next call detects any
// concurrent change.
func Of(paths ...string) Sum {
	var sums []byte
	for _, path := range paths {
		sum := ofFile(path)
		sums = append(sums, sum[:]...)
	}
	return sha256.Sum256(sums)
}

func ofFile(path string) Sum {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() {
		return Sum{}
	}
	content, err := os.ReadFile(path)
	if err != nil {
		return Sum{}
	}
	return sha256.Sum256(binary.BigEndian.AppendUint64(content, uint64(info.ModTime().UnixNano())))
}
