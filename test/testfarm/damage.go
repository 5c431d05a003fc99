package testfarm

import (
	"errors"
	"os"

	"github.com/pullonce/pullonce/internal/oci"
)

// Damage changes the byte at off in the node's copy of blob d, and reports whether the node has a copy.
func (n *Node) Damage(d oci.Digest, off int64) bool {
	n.farm.t.Helper()
	file := BlobFile(n, d)
	if _, err := os.Stat(file); err != nil {
		return false
	}

	n.farm.check(os.Chmod(file, 0o600))
	f, err := os.OpenFile(file, os.O_RDWR, 0)
	n.farm.check(err)

	b := make([]byte, 1)
	_, err = f.ReadAt(b, off)
	n.farm.check(err)
	_, err = f.WriteAt([]byte{b[0] + 1}, off)
	n.farm.check(errors.Join(err, f.Close(), os.Chmod(file, 0o444)))
	return true
}
