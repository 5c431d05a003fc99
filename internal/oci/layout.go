package oci

import "strings"

// Files in an OCI image layout (OCI image specification, "Image Layout").
const (
	LayoutFile      = "oci-layout"
	LayoutIndexFile = "index.json"
	LayoutBlobsDir  = "blobs"
)

// LayoutVersion is the content of LayoutFile.
const LayoutVersion = `{"imageLayoutVersion":"1.0.0"}`

// LayoutPath returns the path of the blob or manifest d in an OCI image layout.
func LayoutPath(d Digest) string { return LayoutBlobsDir + "/" + d.Algorithm() + "/" + d.Hex() }

// ParseLayoutPath is the inverse of LayoutPath. It returns false for other files.
func ParseLayoutPath(name string) (Digest, bool) {
	name, ok := strings.CutPrefix(name, LayoutBlobsDir+"/")
	d, err := ParseDigest(strings.Replace(name, "/", ":", 1))
	return d, ok && err == nil
}
