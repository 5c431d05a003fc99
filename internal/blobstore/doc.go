// Package blobstore stores blobs on the local disk.
//
// Start with Store, in store.go. It provides three kinds of handle: a Blob is a committed (complete and verified) blob,
// a Partial is a download in progress, and an Upload is a push in progress. The implementation is organized as follows:
//
//	blobs.go            committed blobs and their metadata
//	partials.go         the set of partial blobs
//	partialreader.go    reading during a download
//	verify.go, scrub.go integrity checks
//	checksums.go        the check before each send
//	quarantine.go       damaged and unreadable hosted blobs
//	records.go          key-value cache for other packages
//	hardlinks.go        blobs mounted by p2pengine
//	deleted.go          manually deleted files
//	upload/             uploads from clients and peers
//	eviction/           disk budget and eviction order (order.go)
//	index/              bbolt cache of metadata and piece lists
//	disk/               file operations
//
// A partial blob is a sparse file plus a set of verified pieces. Committing it syncs and renames the file without
// interrupting readers. The files are the source of truth, so a lost, stale or corrupt index can be rebuilt, and the
// store can recover from a crash at any point. Data is hashed on the first read after startup and once per scrub
// interval, and a Reader compares a checksum before every send. If a piece is corrupt, the blob becomes partial so that
// only that piece is fetched again.
//
// Blobs pushed to the farm are called hosted blobs and are never evicted. A corrupt hosted blob is quarantined instead
// of becoming partial. If the disk is full, faulty, read-only or hung, the store rejects new blobs with ErrNotStored
// and Usage reports an alarm. Callers then stream blobs without caching them.
//
// Callers are responsible for fetching pieces, verifying them on arrival and controlling access. Store, Blob and
// Partial are safe for concurrent use; Reader, PartialReader, Upload and Follower are not.
package blobstore
