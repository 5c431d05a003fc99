package rollout

import (
	"context"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/rollout/archive"
)

// BackUp returns a backup that is ready to be written. snapshot is catalog.Catalog.Snapshot.
//
// It returns imageapi.ErrRefused if the client's earlier backups belong to an unrelated catalog. Otherwise, a timer on
// a reinstalled server would replace the farm's backups with those of an empty farm.
func (o *Operator) BackUp(
	ctx context.Context, q imageapi.BackupRequest, snapshot func(context.Context) (catalog.View, error),
) (*archive.Backup, error) {
	if err := o.checkServer(); err != nil {
		return nil, err
	}

	b := &archive.Backup{Export: *o.newExport(), Have: q.Have}
	b.Snapshot = func(ctx context.Context) (catalog.View, error) {
		v, err := snapshot(ctx)
		if err == nil && len(q.Lineage) > 0 && !slices.ContainsFunc(q.Lineage, v.HasReplaced) {
			err = fmt.Errorf("%w: the directory holds the backups of another catalog: "+
				"restore them with p2pctl restore, or choose another directory", imageapi.ErrRefused)
		}
		return v, err
	}
	if err := b.Start(ctx); err != nil {
		return nil, err
	}

	b.Export.HasAccessControl = o.hasAccessControl(ctx)
	return b, nil
}

// Repair restores the content that the catalog lists from the blobs of a backup.
func (o *Operator) Repair(ctx context.Context, from *archive.Restore) (imageapi.Repaired, error) {
	if err := o.follower.fresh(ctx).err; err != nil { // the result depends on the restored blocks
		return imageapi.Repaired{}, err
	}
	return from.Repair(ctx, o.newExport())
}
