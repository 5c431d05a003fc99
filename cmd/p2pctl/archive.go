package main

import (
	"archive/tar"
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
)

func newExport(a *app) *cobra.Command {
	var q imageapi.Export
	var file string
	cmd := &cobra.Command{
		Use:   "export [IMAGE...]",
		Short: "Export images to an archive for backup or transfer to another site",
		Example: "  p2pctl image export nginx:1 team/web:stable --file images.tar\n" +
			"  p2pctl image export --hosted --imported --file all.tar",
		Long: `p2pctl image export writes images, with their signatures and other attached artifacts (OCI
referrers), to a tar file in the OCI image layout. Run it on a server. Content that the farm
does not have is fetched from the upstreams. A pinned tag is exported at its pinned digest.

The file is replaced atomically when the archive is complete, and only its owner can
read it. The exit code is 3 if the export skipped a referrer or a broken image.`,
		RunE: a.command(func(ctx context.Context, args []string) error {
			q.Images = args
			return a.export(ctx, q, file)
		}),
	}

	cmd.Flags().StringVarP(&file, "file", "f", "-", "path of the archive to write, or - for stdout")
	cmd.Flags().StringSliceVar(&q.Platforms, "platform", nil,
		"export only these platforms, such as linux/amd64 (default: all)")
	cmd.Flags().BoolVar(&q.Hosted, "hosted", false, "export all hosted images")
	cmd.Flags().BoolVar(&q.Imported, "imported", false, "export all imported images")
	return cmd
}

// exportResult is the JSON output of p2pctl image export.
type exportResult struct {
	backupResult
	imageapi.Exported
}

// export writes the images selected by q to file, or to stdout if file is "-". It returns errDegraded if any image or
// referrer was skipped.
func (a *app) export(ctx context.Context, q imageapi.Export, file string) (err error) {
	if all := q.Hosted || q.Imported; all == (len(q.Images) > 0) {
		return usageError("specify images, or use --hosted or --imported")
	}
	if file == "-" && isTerminal(a.stdout) {
		return usageError("specify the archive with --file, or redirect stdout")
	}

	result := exportResult{Document: header, File: file}
	write := func(w io.Writer) (err error) {
		result.Exported, err = a.client.ExportImages(ctx, q, w)
		return err
	}

	if file == "-" {
		err = write(a.stdout)
	} else if result.Bytes, err = a.saveToFile(file, write); err == nil {
		err = a.print(result, fmt.Sprintf("saved %s to %s (%s)\n",
			plural(result.Images, "image"), printable(file), formatSize(result.Bytes)))
	}
	if err != nil {
		return err
	}

	for _, warning := range result.Warnings {
		a.inform("%s", warning)
	}
	return degradedIf(len(result.Warnings) > 0)
}

func newImport(a *app) *cobra.Command {
	var options imageapi.Import
	cmd := &cobra.Command{
		Use:     "import FILE",
		Short:   "Import images from an archive into the farm",
		Args:    cobra.ExactArgs(1),
		Example: "  p2pctl image import images.tar\n  p2pctl image import layout --name docker.io/library/nginx:1",
		Long: `p2pctl image import reads an OCI image layout from a tar file (plain, gzip or zstd), a directory,
or stdin if FILE is -. Run it as root on a server. If the archive is damaged or incomplete,
no tags are changed.

Images from upstream registries are replicated and pinned indefinitely. Any client of the farm can
then pull them without logging in, and the upstream is never contacted. To remove an imported
image, use p2pctl image rm.

A hosted image (one that was originally pushed to a farm) is restored as if it had been
pushed again.

The command lists the tags whose digest changes. If any of them is pinned or hosted, nothing
is imported unless you pass --replace.

To recover lost images, pass --repair. The command then restores only the content that the
farm already lists and changes no tag or pin, so the archive can be of any age. It exits
with code 3 if any image is still lost.`,
		RunE: a.command(func(ctx context.Context, args []string) error {
			return a.importArchive(ctx, args[0], options)
		}),
	}

	cmd.Flags().StringVar(&options.Name, "name", "",
		"name to give the imported images, as REPOSITORY or REPOSITORY:TAG (default: the names in the archive)")
	cmd.Flags().BoolVar(&options.Partial, "partial", false,
		"accept images even if some of their platforms are missing from the archive")
	cmd.Flags().BoolVar(&options.Replace, "replace", false, "allow the import to overwrite pinned tags and hosted tags")
	cmd.Flags().BoolVar(&options.Repair, "repair", false,
		"only restore the content of images that the farm already lists, without changing any tag or pin")
	cmd.MarkFlagsMutuallyExclusive("repair", "replace")
	cmd.MarkFlagsMutuallyExclusive("repair", "name")
	return cmd
}

// importArchive uploads an archive to the node and prints the result. It returns errDegraded if the import failed on
// any member, or if images are still lost after a repair.
func (a *app) importArchive(ctx context.Context, file string, options imageapi.Import) error {
	archive, closeArchive, err := openArchive(file)
	if err != nil {
		return fmt.Errorf("import: %w", err)
	}
	defer closeArchive()

	sent := &countingWriter{w: io.Discard}
	stop := a.progress("importing", sent.n.Load)
	r, err := a.client.ImportImages(ctx, options, io.TeeReader(archive, sent))
	stop()
	if err != nil {
		return err
	}

	text := importText(r, options) + lostText(r.Lost) + a.hostWarnings(r.Failed)
	return cmp.Or(a.print(r, text), degradedIf(len(r.Failed)+len(r.Lost) > 0))
}

// openArchive opens a file, or stdin for "-". If file is a directory, it streams the contents as a tar archive.
func openArchive(file string) (_ io.Reader, closeArchive func(), _ error) {
	if file == "-" {
		return os.Stdin, func() {}, nil
	}

	if info, err := os.Stat(file); err != nil || !info.IsDir() {
		f, err := os.Open(file)
		return f, func() { _ = f.Close() }, err
	}

	r, w := io.Pipe()
	var packing sync.WaitGroup
	packing.Go(func() {
		out := tar.NewWriter(w)
		err := out.AddFS(os.DirFS(file))
		if err == nil {
			err = out.Close()
		}
		_ = w.CloseWithError(err)
	})

	return r, func() {
		_ = r.Close()
		packing.Wait()
	}, nil
}

func importText(r adminapi.ImageResult, options imageapi.Import) string {
	if len(r.Images) == 0 && options.Repair {
		return "the archive contains no complete image that the catalog lists\n"
	}
	if len(r.Images) == 0 {
		return "the archive contains no images\n"
	}

	var out strings.Builder
	hasImports := false
	for _, i := range r.Images {
		if i.Kind == imageapi.Imported {
			hasImports = true
			fmt.Fprintf(&out, "imported %s\n", i.Name)
		} else {
			fmt.Fprintf(&out, "restored %s\n", i.Name)
		}
	}

	for _, tag := range r.Replaced {
		fmt.Fprintf(&out, "replaced %s, which was %s at %s\n", tag.Name.ByTag(), tag.State(), tag.Old)
	}
	if r.Truncated {
		out.WriteString("(list truncated)\n")
	}

	if hasImports {
		out.WriteString(
			"Any client of the farm can now pull the imported images. To remove them, use p2pctl image rm.\n")
	}
	return out.String()
}
