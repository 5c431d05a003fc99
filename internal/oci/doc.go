// Package oci holds the types that all other packages share: digests, repositories, references, descriptors,
// manifests and the errors that callers test for. Each type is parsed and checked once, where text arrives from
// outside; after that a value is always valid.
//
// To support another manifest type, add it to the list in manifest.go.
//
// The package does no I/O. All types are values and safe for concurrent use.
package oci
