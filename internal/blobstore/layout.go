package blobstore

import (
	"path"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
)

// Names inside the store's directory.
const (
	indexName      = "index.db"
	blobsDir       = "blobs"   // committed blobs: blobs/<algorithm>/<first two hex digits>/<hex>
	partialDir     = "partial" // partial blobs: partial/<algorithm>-<hex>
	metadataSuffix = ".meta"   // metadata of a committed blob
	dataSuffix     = ".data"   // partial blob contents
	stateSuffix    = ".state"  // encoded partialState
)

// Index bucket names. A bucket is renamed whenever its format changes, so that old data is ignored.
const (
	blobBucket   = "blobs.2"   // maps a digest to an indexedBlob
	listBucket   = "lists.2"   // maps a digest to its complete piece list
	recordBucket = "records.2" // maps kind + NUL + key to a record

)

func blobDir(d oci.Digest) string      { return path.Join(blobsDir, d.Algorithm(), d.Hex()[:2]) }
func blobPath(d oci.Digest) string     { return path.Join(blobDir(d), d.Hex()) }
func metadataPath(d oci.Digest) string { return blobPath(d) + metadataSuffix }

func partialPath(d oci.Digest, suffix string) string {
	return path.Join(partialDir, d.Algorithm()+"-"+d.Hex()+suffix)
}

func parsePartialName(name, suffix string) (oci.Digest, bool) {
	name, ok := strings.CutSuffix(name, suffix)
	if !ok {
		return oci.Digest{}, false
	}
	d, err := oci.ParseDigest(strings.Replace(name, "-", ":", 1))
	return d, err == nil
}
