// Package blobstore stores blobs on the local disk.
//
// Start with Store, in store.go. It provides access to a Blob (a whole, or committed, blob), a Partial (a download in
// progress) or an Upload (a push in progress). The implementation is organized as follows:
//
//	blobs.go      whole blobs and their metadata     verify.go, scrub.go  integrity checks
//	partials.go   the set of partial blobs           partialreader.go     reading during a download
//	records.go    key-value cache for other packages eviction/            disk budget and eviction order
//	upload/       uploads from clients and peers     index/, disk/        bbolt cache, file operations
//	hardlinks.go  blobs mounted by p2pengine         deleted.go           manually deleted files
//
// The eviction order is defined in eviction/order.go. A cold storage tier such as S3 would belong in blobs.go, where
// Evict would offload a file and Open would restore it.
//
// A partial blob is a sparse file plus a set of verified pieces. Committing it syncs and renames the file without
// interrupting readers. The files are the source of truth, so a lost, stale or corrupt index can be rebuilt, and the
// store can recover from a crash at any point. Data is verified on the first read after startup and once per scrub
// interval. If a piece is corrupt, the blob becomes partial so that only that piece is fetched again.
//
// Pushed blobs are called hosted and are never evicted. If the disk is full, faulty, read-only or hung, the store
// rejects new blobs with ErrNotStored and Usage reports an alarm. Callers then stream blobs without caching them.
//
// Callers are responsible for fetching pieces, verifying them on arrival and controlling access. Store, Blob and
// Partial are safe for concurrent use; Reader, PartialReader, Upload and Follower are not.
package blobstore
