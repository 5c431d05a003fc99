// Package oci defines the registry types and errors shared by the other packages.
//
// Digest, Repository, Reference and Image identify content; Manifest and Descriptor describe it. Values are validated
// once, when they are parsed from external input, and are assumed valid afterwards. Start reading at Names.Repository,
// which maps a client's request to a Repository, and at errors.go. To support another manifest type, add it to the list
// in manifest.go.
//
// The package opens no files or connections. All types are values and safe for concurrent use.
package oci
