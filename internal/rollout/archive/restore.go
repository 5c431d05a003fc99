package archive

import (
	"archive/tar"
	"context"
	"errors"
	"io"
	"math"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// maxCatalogBytes limits the size of a backup's catalog, which is read into memory.
const maxCatalogBytes = 1 << 30

// A Restore reads a tar file that holds a backup's catalog, followed by blobs.
type Restore struct {
	Catalog []byte
	Time    time.Time // when the backup was made

	files *tar.Reader
}

// StartRestore reads the catalog from r.
func StartRestore(r io.Reader) (*Restore, error) {
	files := tar.NewReader(r)
	header, err := files.Next()
	if err != nil {
		return nil, unreadable(err)
	}
	if header.Name != imageapi.BackupCatalogFile || header.Size > maxCatalogBytes {
		return nil, invalid("it must begin with a %s of at most %d bytes", imageapi.BackupCatalogFile, maxCatalogBytes)
	}

	saved, err := io.ReadAll(files)
	if err != nil {
		return nil, unreadable(err)
	}
	return &Restore{Catalog: saved, Time: header.ModTime, files: files}, nil
}

// Repair reads the blobs, and restores those that the farm's catalog lists. Unlike the function Repair, it continues
// after a damaged file, and reports which images are still lost. x identifies the farm.
func (s *Restore) Repair(ctx context.Context, x *Export) (out imageapi.Repaired, _ error) {
	complete, err := x.Registry.Repair(ctx, func(offer func(oci.Digest, int64, io.Reader) error) error {
		return eachFile(s.files, math.MaxInt, func(name string, size int64, content io.Reader) error {
			d, isBlob := oci.ParseLayoutPath(name)
			if !isBlob {
				return nil
			}

			err := offer(d, size, content)
			if _, isDamaged := errors.AsType[*oci.MismatchError](err); isDamaged {
				out.Damaged = append(out.Damaged, name)
				return nil
			}
			return err
		})
	})
	if err != nil {
		return out, err
	}
	out.Images = len(complete)

	out.Lost, out.Blocked, err = x.LostImages(ctx, complete)
	return out, err
}

// LostImages returns the farm's lost images, with the blocked images in a separate list. It does not check the images
// in intact.
func (x *Export) LostImages(ctx context.Context, intact []oci.Image) (lost, blocked []oci.Image, _ error) {
	v, all, err := x.Registry.LostImages(ctx, intact)
	for _, image := range all {
		if _, isBlocked := x.listedTree(v, image); isBlocked {
			blocked = append(blocked, image)
		} else {
			lost = append(lost, image)
		}
	}
	return lost, blocked, err
}
