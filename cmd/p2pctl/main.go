// Command p2pctl inspects and manages a farm. It calls the admin API of one node, which is usually the node on this
// host.
//
// Start reading at newRoot in root.go, which registers the commands. The app type in app.go holds their shared state,
// and output.go contains the formatting helpers. To add a command, write its constructor in a new file and register it
// in newRoot.
package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"
)

func main() {
	signals := []os.Signal{os.Interrupt, syscall.SIGTERM}
	if !signal.Ignored(syscall.SIGHUP) { // let setup roll back its changes if an SSH connection drops
		signals = append(signals, syscall.SIGHUP)
	}
	ctx, stop := signal.NotifyContext(context.Background(), signals...)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}
