//go:build linux

// Command bench runs the benchmarks reported in docs/performance.md. They measure resource usage and compare pull times
// with and without Pullonce. With -publish, bench updates that page from saved results.
//
// Each benchmark is defined by a figure value and produces a result. Start reading in figures.go. A benchmark manages
// its own processes and measures Pullonce and the baseline in the same run.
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
		_, _ = fmt.Fprintln(stderr, "bench:", err)
		return exitUsage
	}

	switch {
	case o.list:
		return exit(stderr, list(stdout))
	case o.publish:
		return exit(stderr, publish("docs", o.files))
	}
	return exit(stderr, measure(ctx, o, stdout, stderr))
}

func exit(stderr io.Writer, err error) int {
	if err != nil {
		_, _ = fmt.Fprintln(stderr, "bench:", err)
		return exitFailed
	}
	return exitOK
}

func list(w io.Writer) error {
	for _, f := range figures() {
		if _, err := fmt.Fprintf(w, "%-12s %s\n", f.name, f.about); err != nil {
			return err
		}
	}
	return nil
}
