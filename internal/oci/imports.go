package oci

import (
	"fmt"
	"strings"
)

// ImportPaths is the path prefix of the hosted repositories that store imported upstream images (ADR 35).
// [Names.Repository] rejects this prefix, so clients cannot access these repositories directly.
const ImportPaths = "pullonce.imports/"

// ImportRepository returns the hosted repository that stores imported images for the upstream repository r.
func ImportRepository(hostedPrefix string, r Repository) Repository {
	upstream := strings.Replace(r.Upstream, ":", "__", 1) // paths cannot contain colons
	return Repository{Upstream: hostedPrefix, Path: ImportPaths + upstream + "/" + r.Path}
}

// ImportedAt is the inverse of ImportRepository. It returns the upstream repository for an import path, or false if
// path is not an import path.
func ImportedAt(path string) (Repository, bool) {
	name, ok := strings.CutPrefix(path, ImportPaths)
	if !ok {
		return Repository{}, false
	}
	upstream, path, _ := strings.Cut(name, "/")
	if host, port, _ := strings.Cut(upstream, "__"); isPort(port) {
		upstream = host + ":" + port
	}
	return Repository{Upstream: upstream, Path: path}, true
}

// checkNotReserved returns ErrNameInvalid if r is reserved for imported images.
func (n Names) checkNotReserved(r Repository) error {
	if r.Upstream == n.HostedPrefix && strings.HasPrefix(r.Path, ImportPaths) {
		return fmt.Errorf("%w: %s is reserved for p2pctl image import", ErrNameInvalid, ImportPaths)
	}
	return nil
}
