// Command release builds the release artifacts: binaries, packages, the installer, the container image and the Helm
// chart. Run it from the repository root with make release, make package or make image. Start reading at release.all.
//
// With make set-version, it instead prepares the checkout for a release; see setVersion.
//
// Builds are reproducible for a given commit and Go version. File timestamps come from SOURCE_DATE_EPOCH; see
// https://reproducible-builds.org/specs/source-date-epoch/.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"runtime"
	"strconv"
	"syscall"
	"time"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:], os.Stdout)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "release:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string, stdout io.Writer) (err error) {
	r := &release{stdout: stdout}
	flags := flag.NewFlagSet("release", flag.ContinueOnError)
	flags.StringVar(&r.out, "out", "bin", "directory for the results")
	flags.StringVar(&r.version, "version", "devel", "version that the programs report")
	flags.StringVar(&r.packageVersion, "package-version", "0", "version of the packages and archives")
	flags.StringVar(&r.image, "image", "", "name and tag of the image; default: pullonce, with the chart's appVersion")
	if err := flags.Parse(args); err != nil {
		return err
	}

	if flags.Arg(0) == "set-version" {
		return setVersion(flags.Arg(1), time.Now(), stdout)
	}

	seconds, err := strconv.ParseInt(os.Getenv("SOURCE_DATE_EPOCH"), 10, 64)
	if err != nil {
		return fmt.Errorf("read SOURCE_DATE_EPOCH: %w", err)
	}
	r.date = time.Unix(seconds, 0).UTC()

	if err := os.MkdirAll(r.out, 0o755); err != nil {
		return err
	}
	if r.work, err = os.MkdirTemp("", "pullonce-release"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(r.work)) }()

	switch flags.Arg(0) {
	case "all":
		return r.all(ctx)
	case "deb", "rpm":
		return r.packages(ctx, runtime.GOARCH, flags.Arg(0))
	case "installer":
		return r.writeInstaller()
	case "image":
		return r.writeImage(ctx, runtime.GOARCH)
	}
	return fmt.Errorf("cannot build %q: want all, deb, rpm, installer or image", flags.Arg(0))
}
