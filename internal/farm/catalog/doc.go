// Package catalog keeps the farm's small shared state: hosted tags and manifests, which repository links which blob,
// pins and settings. Raft orders the commands that change it, and up to five voters keep a replica, so that a tag has one
// answer for the whole farm. Package state has the content itself and the commands.
//
// A Catalog has five parts: localReplica (this node's replica and identity), members (calls to other nodes and their
// latest answers), voterManager (chooses the voters while this node leads), outage (lets requests fail fast while no
// majority answers) and rightsRecord (the index of the newest known rights). None of them refers back to the Catalog.
//
// Each call of another node is authorised by the node's certificate (authorize.go). Only trusted nodes may keep a replica, and
// change or read settings. All members may read hosted names, and change them with the login of a user.
//
// The catalog stores digests and names, not the bytes of blobs and manifests. Package hosted makes sure that a blob has
// enough replicas before it is linked. Members and connections come from package node through the interfaces in Parts.
//
// A Catalog may be shared by goroutines.
package catalog
