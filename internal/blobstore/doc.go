// Package blobstore keeps blobs on this host's disk: whole blobs, blobs that are still arriving, and uploads.
//
// A Store consists of parts, each with its own state and file:
//
//	blobs.go     whole blobs, their files and metadata        verify.go, scrub.go  checks of whole blobs
//	partials.go  partial blobs; partial.go is one of them     partialreader.go     reads while a blob arrives
//	records.go   small values of other packages               eviction/            disk budget and eviction order
//	upload/      blobs that clients and peers send            index/, disk/        bbolt cache; files
//	hardlinks.go blobs that p2pengine has mounted             deleted.go           files that an operator has deleted
//
// To change the eviction order, start in eviction/order.go. A cold tier, such as S3, would start in blobs.go: Evict
// would move the file there, and Open would restore it.
//
// A blob is whole or partial. A partial blob is a sparse file plus a set of verified pieces. It becomes whole through
// fsync and rename, and is readable throughout. The files are the source of truth and the index only caches them, so a
// lost, stale or damaged index is rebuilt, and the store opens after a crash at any point. Data on disk is verified on
// the first read after a start and again once per scrub interval. A corrupt piece turns the blob into a partial one, so
// that only this piece is fetched again.
//
// Pushed blobs are hosted, which means that they are never evicted. When the disk is full, broken, read-only or hung,
// the store rejects new blobs with ErrNotStored and Usage reports an alarm. The caller then streams such blobs to its
// client without caching them.
//
// Other packages fetch pieces, verify them on arrival and control access. Store, Blob and Partial are safe for
// concurrent use; Reader, PartialReader, Upload and Follower are not.
package blobstore
