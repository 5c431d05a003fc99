package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func (a *app) deletedText(r imageapi.Result) string {
	if len(r.Deleted) == 0 {
		return "There are no deleted images to restore.\n"
	}

	t := newTable("IMAGE", "DIGEST", ">SIZE", "DELETED (UTC)", "BY", "KEPT UNTIL")
	for _, d := range r.Deleted {
		until := d.Until.UTC().Format(time.DateTime)
		if d.Missing {
			until = "data is missing"
		}
		t.add(d.Name.ByTag().String(), a.digestText(d.Name.Digest), formatSize(d.Bytes),
			d.Time.UTC().Format(time.DateTime), string(d.Cause), until)
	}
	return t.String()
}

func newImageRestore(a *app) *cobra.Command {
	return &cobra.Command{
		Use:     "restore IMAGE...",
		Short:   "Undo the deletion of hosted or imported images",
		Args:    cobra.MinimumNArgs(1),
		Example: "  p2pctl image restore farm.internal/team/api:v2",
		Long: `p2pctl image restore brings back images that were deleted in the past seven days, with their tags,
platforms and signatures. To list them, run p2pctl image ls --deleted. A tag without a digest
selects the image that had the tag last.

A blocked image is not restored. A tag is skipped if it exists again, or is pinned to another
image. Retention leaves a restored image alone for seven days, so that you can correct the rules.

If an image cannot be restored, the command continues with the others, and exits with code 1.`,
		RunE: a.command(a.restoreImages),
	}
}

// restoreImages sends one request for each image, because the node ends a request at its first failure.
func (a *app) restoreImages(ctx context.Context, names []string) error {
	all := adminapi.ImageResult{Document: header}
	failures := 0
	for _, name := range names {
		if wasRestored(all.Result, name) {
			continue
		}

		stop := a.progress("restoring", nil)
		r, err := a.imageCommand(ctx, imageapi.Restore, imageapi.Request{Images: []string{name}})
		stop()
		if err != nil && len(names) == 1 {
			return err
		}
		if err != nil {
			if exit, ok := errors.AsType[*exitError](err); ok {
				err = exit.err
			}
			a.inform("restore %s: %v", name, err)
			failures++
			continue
		}

		all.Images = append(all.Images, r.Images...)
		all.Pins = append(all.Pins, r.Pins...)
		all.Skipped = append(all.Skipped, r.Skipped...)
		for _, host := range r.Failed {
			if !slices.ContainsFunc(all.Failed, func(h imageapi.Host) bool { return h.ID == host.ID }) {
				all.Failed = append(all.Failed, host)
			}
		}
	}

	err := degradedIf(len(all.Failed) > 0)
	if failures > 0 {
		err = fmt.Errorf("could not restore %d of %d images", failures, len(names))
	}
	return cmp.Or(a.print(all, restoredText(all.Result)+a.hostWarnings(all.Failed)), err)
}

// wasRestored reports whether r already covers name, because an image returns with all its tags.
func wasRestored(r imageapi.Result, name string) bool {
	image, err := oci.ParseImage(name)
	matches := func(done oci.Image) bool { return done == image || done.ByTag() == image }
	return err == nil && (slices.ContainsFunc(r.Skipped, matches) ||
		slices.ContainsFunc(r.Images, func(i imageapi.Image) bool { return matches(i.Name) }))
}

func restoredText(r imageapi.Result) string {
	var out strings.Builder
	for _, i := range r.Images {
		fmt.Fprintf(&out, "restored %s\n", i.Name)
	}
	for _, name := range r.Skipped {
		fmt.Fprintf(&out, "skipped %s: the tag now belongs to another image\n", name.ByTag())
	}

	if slices.ContainsFunc(r.Images, func(i imageapi.Image) bool { return i.Kind == imageapi.Hosted }) {
		out.WriteString("Retention applies again in seven days. To test the rules, run p2pctl image prune --dry-run.\n")
	}
	return out.String()
}

func newImageErase(a *app) *cobra.Command {
	all := false
	cmd := &cobra.Command{
		Use:     "erase IMAGE|--all-deleted",
		Short:   "Permanently delete a hosted or imported image, or all deleted images",
		Example: "  p2pctl image erase farm.internal/team/api@4f2a9c",
		Args: func(cmd *cobra.Command, args []string) error {
			if all {
				return cobra.ExactArgs(0)(cmd, args)
			}
			return cobra.ExactArgs(1)(cmd, args)
		},
		Long: `p2pctl image erase deletes an image with all its tags, whether or not it has already been deleted.
This cannot be undone. The servers and all caches immediately remove the layers that no other
image needs. Older backups, container engines and fast start's unpacked layers are not affected.

With --all-deleted, the servers instead free the space of all deleted images.`,
		RunE: a.command(func(ctx context.Context, args []string) error {
			c := imageapi.Erase
			if all {
				c = imageapi.EraseDeleted
			}
			return a.showImageCommand(ctx, c, imageapi.Request{Images: args}, erasedText)
		}),
	}

	cmd.Flags().BoolVar(&all, "all-deleted", false, "erase everything that p2pctl image ls --deleted lists")
	return cmd
}

func erasedText(r imageapi.Result) string {
	what, argument := "all deleted images", "--all-deleted"
	if len(r.Images) > 0 {
		what = r.Images[0].Name.String()
		argument = what // the digest, because the tag may belong to another image by then
	}

	text := fmt.Sprintf("erased %s\nThe servers have freed %s.\n", what, formatSize(r.Erasure.Bytes))
	if shared := r.Erasure.Shared; len(shared) > 0 {
		text += "These parts remain, because other images or deleted images need them:\n  " +
			strings.Join(oci.Strings(shared), "\n  ") + "\n"
	}
	if len(r.Failed) > 0 {
		text += "Some hosts may still have the data. When they are reachable, run:\n  p2pctl image erase " +
			argument + "\n"
	}
	return text + "Older backups still hold the data, and so do container engines that have pulled it.\n"
}
