// Command demo shows on one machine what a farm does. It starts a stand-in for Docker Hub behind a rate-limited
// network link, and a farm of p2pd processes with a loopback address each. All nodes pull one image at the same time,
// as container engines do, and the demo reports how many bytes crossed that link.
//
// With -push there is no upstream. The demo pushes an image to one node, pulls it from all nodes, and then kills the
// node that received it.
//
// With -fast, new hosts with real Docker engines run an image, without fast start and with it. This needs root.
//
// With -explore, the demo pulls nothing. It prints commands to try, and keeps the farm running until it is interrupted.
//
// The demo stops all processes and removes its temporary directory before it ends.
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

// The exit codes.
const (
	exitDone   = 0
	exitFailed = 1
	exitUsage  = 2
)

func main() {
	// In a pipeline, Ctrl-C also ends the reader of stdout. The next write must not kill the demo before it cleans up.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

// run runs the demo and returns the exit code.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	o, err := parseOptions(args, stderr)
	if errors.Is(err, flag.ErrHelp) {
		return exitDone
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
	return exitDone
}

// A demo is one run of the program.
type demo struct {
	options
	out, stderr io.Writer
	file        *os.File // for the report as JSON, or nil
	failed      bool
}

// say prints a line.
func (d *demo) say(format string, args ...any) { _, _ = fmt.Fprintf(d.out, format+"\n", args...) }

// finish prints the report, writes it to the file, and prints err. Either may be nil. It is called before the farm is
// stopped, because stopping takes time.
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
