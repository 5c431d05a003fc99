package node

import (
	"context"
	"io"

	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// ExportImages implements adminserver.Archives. It reads the manifests of the selected images and returns an archive
// that is ready to be written.
func (o adminBackend) ExportImages(ctx context.Context, q imageapi.Export) (adminserver.Archive, error) {
	archive, err := o.n.operator.Export(ctx, q)
	return archive, o.imageError(err)
}

// ImportImages implements adminserver.Archives.
func (o adminBackend) ImportImages(
	ctx context.Context, options imageapi.Import, archive io.Reader,
) (imageapi.Result, error) {
	result, err := o.n.operator.Import(ctx, options, archive)
	return result, o.imageError(err)
}
