package index

import (
	"hash/crc32"

	bolt "go.etcd.io/bbolt"

	"github.com/pullonce/pullonce/internal/support/boltcheck"
)

// readAll reads every key and value to detect corruption.
func readAll(db *bolt.DB) error {
	return db.View(func(tx *bolt.Tx) error {
		return boltcheck.Guard(func() error { return tx.ForEach(readBucket) })
	})
}

func readBucket(_ []byte, b *bolt.Bucket) error {
	return boltcheck.Walk(b, func(_, value []byte) error {
		_ = crc32.ChecksumIEEE(value) // only check that the value is readable; Get verifies its checksum
		return nil
	})
}
