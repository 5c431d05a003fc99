// Command p2pctl inspects and manages a farm. It calls the admin API of one node, which is usually the node on this
// host.
//
// Each command has a file of its own, with a function that returns the command. root.go lists all commands, app.go
// holds their shared state, and output.go formats their results. To add a command, write such a file and add a line to
// root.go.
package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"
)

func main() {
	signals := []os.Signal{os.Interrupt, syscall.SIGTERM}
	if !signal.Ignored(syscall.SIGHUP) { // setup must restore its files when an SSH connection drops
		signals = append(signals, syscall.SIGHUP)
	}
	ctx, stop := signal.NotifyContext(context.Background(), signals...)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}
