// Command checker tests the farm defined in docker-compose.test.yml. It pushes an image to the mock registry and pulls
// it through all nodes at the same time. The exit code is 0 when every node served the image and the mock registry sent
// it once. The output ends with a verdict that starts with PASS or FAIL.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/process"
)

const (
	repository = "library/app"
	tag        = "1"
	mib        = 1 << 20
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

type options struct {
	hub, admin     string // URLs
	user, password string
	within         time.Duration
	nodes          []string // host names
}

// run runs the program and returns its exit code: 0 for success, 1 for failure, 2 for a usage error.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	o, err := parse(args, stderr)
	if errors.Is(err, flag.ErrHelp) {
		return 0
	}
	if err != nil {
		_, _ = fmt.Fprintln(stderr, "checker:", err)
		return 2
	}

	limited, cancel := context.WithTimeout(ctx, o.within)
	var watchdog sync.WaitGroup
	watchdog.Go(func() {
		waitNodeFailure(limited, o.nodes)
		cancel()
	})
	err = check(limited, o, stdout)
	cancel()
	watchdog.Wait()

	if err != nil {
		// Identify the failed nodes even if Compose is stopping the checker.
		down := unresponsive(context.WithoutCancel(ctx), o.nodes, requestTimeout)
		_, _ = fmt.Fprint(stdout, failureText(err, down))
		return 1
	}

	_, _ = fmt.Fprintf(stdout, "PASS: %d nodes served the image, and the registry sent each layer only once.\n",
		len(o.nodes))
	return 0
}

// failureText returns the verdict for a failed check. Compose does not show the nodes' output, so the verdict
// identifies the nodes that are down and includes the command that prints their logs.
func failureText(err error, down []string) string {
	const logs = "docker compose -f docker-compose.test.yml logs"
	if len(down) == 0 {
		return fmt.Sprintf("FAIL: %v\nTo see the logs, run: %s\n", err, logs)
	}
	return fmt.Sprintf("%v\nFAIL: %s exited or did not respond.\nTo see why, run: %s %s\n",
		err, strings.Join(down, ", "), logs, strings.Join(down, " "))
}

func parse(args []string, stderr io.Writer) (options, error) {
	var o options
	set := flag.NewFlagSet("checker", flag.ContinueOnError)
	set.SetOutput(stderr)
	set.StringVar(&o.hub, "hub", "", "`URL` of the mock registry")
	set.StringVar(&o.admin, "admin", "", "`URL` of the mock registry's admin API")
	set.DurationVar(&o.within, "within", 5*time.Minute, "time `limit` for the whole check")
	set.Func("user", "credentials for pushing to the mock registry, as `name:password`", func(text string) (err error) {
		var ok bool
		if o.user, o.password, ok = strings.Cut(text, ":"); !ok {
			err = errors.New("expected the format name:password")
		}
		return err
	})

	if err := set.Parse(args); err != nil {
		return o, err
	}

	o.nodes = set.Args()
	if o.hub == "" || o.admin == "" || len(o.nodes) == 0 {
		return o, errors.New("-hub, -admin and at least one node name are required")
	}
	return o, nil
}

func check(ctx context.Context, o options, stdout io.Writer) error {
	dir, err := os.MkdirTemp("", "checker")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()

	image, err := images.Build(ctx, dir,
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(1, 24*mib, 5*mib, 4096)})
	if err != nil {
		return fmt.Errorf("build the test image: %w", err)
	}
	err = process.Poll(ctx, func(ctx context.Context) error {
		return images.Push(ctx, image, o.hub, repository, tag, images.Auth{User: o.user, Password: o.password})
	})
	if err != nil {
		return err
	}

	addresses, err := waitFarm(ctx, o.nodes)
	if err != nil {
		return err
	}
	if err := reset(ctx, o.admin); err != nil {
		return err
	}

	group, groupCtx := errgroup.WithContext(ctx)
	for i, address := range addresses {
		group.Go(func() error {
			start := time.Now()
			n, err := pull(groupCtx, address, image)
			if err != nil {
				return fmt.Errorf("pull through %s: %w", o.nodes[i], err)
			}
			_, err = fmt.Fprintf(stdout, "%s served %d bytes in %v\n",
				o.nodes[i], n, time.Since(start).Round(time.Millisecond))
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}

	return checkOnce(ctx, o.admin, image, stdout)
}
