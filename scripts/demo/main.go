// Command demo demonstrates a farm on one machine. It starts a mock Docker Hub behind a rate-limited link and several
// p2pd processes. All nodes pull one image concurrently, and the demo reports how many bytes crossed the link.
//
// With -push, there is no upstream. The demo pushes an image to one node, pulls it on all nodes, and then kills the
// node that received the push.
//
// With -fast, it compares docker run on new hosts with and without fast start. This requires root.
//
// With -explore, the demo pulls nothing. It prints commands to try and keeps the farm running until interrupted.
//
// On exit, the demo stops all processes and, unless -keep is set, removes its temporary directory.
//
// Start reading at demo.run. An engine simulates a container engine, and a report collects the results.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
)

const (
	exitOK     = 0
	exitFailed = 1
	exitUsage  = 2
)

func main() {
	// Catch SIGPIPE. When the output is piped, Ctrl-C also kills the reading process, and the next write to stdout
	// would terminate the demo before it could clean up.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	o, err := parseOptions(args, stderr)
	if errors.Is(err, flag.ErrHelp) {
		return exitOK
	}
	if err != nil {
		_, _ = fmt.Fprintln(stderr, "demo:", err)
		return exitUsage
	}

	file, err := openReport(o.jsonFile)
	if err != nil {
		_, _ = fmt.Fprintln(stderr, "demo:", err)
		return exitFailed
	}

	d := &demo{options: o, out: stdout, stderr: stderr, file: file}
	if file != nil {
		defer func() { _ = file.Close() }()
	}

	d.finish(ctx, nil, d.run(ctx))
	if d.failed {
		return exitFailed
	}
	return exitOK
}

type demo struct {
	options
	out, stderr io.Writer
	file        *os.File // JSON report file, or nil
	failed      bool
}

func (d *demo) say(format string, args ...any) { _, _ = fmt.Fprintf(d.out, format+"\n", args...) }

// finish prints the report r, saves it to the JSON file, and prints err. Both r and err may be nil. Call finish before
// stopping the farm, so that shutdown does not delay the results.
func (d *demo) finish(ctx context.Context, r *report, err error) {
	if r != nil {
		r.print(d.out)
		err = errors.Join(err, r.write(d.file))
	}
	if err == nil {
		return
	}

	d.failed = true
	if ctx.Err() != nil {
		err = errors.New("interrupted before completion")
	}
	_, _ = fmt.Fprintln(d.stderr, "demo:", err)
}
