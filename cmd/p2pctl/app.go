package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/admin/health"
)

const (
	exitOK          = 0
	exitFailed      = 1
	exitUsage       = 2
	exitDegraded    = 3 // the command succeeded, but the farm has a problem
	exitUnreachable = 4 // no node is reachable
)

// docsDir is the installed documentation directory, which messages refer to.
const docsDir = "/usr/share/doc/pullonce"

// docsPage returns the path of a documentation page. In a pod, where the pages are not installed, it returns a URL.
func docsPage(name string) string {
	if inPod() {
		return health.DocsURL + "/" + name
	}
	return docsDir + "/" + name
}

// app holds the global flags and the state that all commands share.
type app struct {
	socket, address string
	output          string        // table or json
	wide            bool          // show full digests in tables
	timeout         time.Duration // limit for the whole command; 0 means no limit

	client         *adminclient.Client // connects to the selected node; set by prepare
	withHostNames  func(string) string // replaces host IDs with names; see hostNameReplacer
	stdout, stderr io.Writer
}

// run executes p2pctl with args and returns the exit code. It writes results to stdout and all other text to stderr.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	root := newRoot(stdout, stderr)
	root.SetArgs(args)
	root.SetErr(stderr)

	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		return exitOK
	}

	exit, ok := errors.AsType[*exitError](err)
	if !ok { // any other error is a usage error from cobra
		_, _ = fmt.Fprintf(stderr, "p2pctl: %v\n%s", err, usageHint(cmd))
		return exitUsage
	}

	if exit.err != nil {
		_, _ = fmt.Fprintf(stderr, "p2pctl: %s\n", printable(exit.err.Error()))
	}
	return exit.code
}

// usageHint returns the text to print after a usage error. The text refers the user to --help and, if cmd has no
// subcommands, includes its usage line.
func usageHint(cmd *cobra.Command) string {
	hint := fmt.Sprintf("Run '%s --help' for usage.\n", cmd.CommandPath())
	if cmd.HasSubCommands() {
		return hint
	}
	return "Usage: " + cmd.UseLine() + "\n" + hint
}

// exitError is an error that determines the exit code.
type exitError struct {
	code int
	err  error // nil when there is nothing to print
}

func (e *exitError) Error() string { return fmt.Sprintf("exit code %d: %v", e.code, e.err) }
func (e *exitError) Unwrap() error { return e.err }

// errDegraded is returned by a command that has printed its result but found a problem with the farm.
var errDegraded = &exitError{code: exitDegraded}

func usageError(format string, args ...any) error {
	return &exitError{exitUsage, fmt.Errorf(format, args...)}
}

// prepare checks the global flags and sets a.client. It does not connect to the node.
func (a *app) prepare() error {
	if a.output != "table" && a.output != "json" {
		return fmt.Errorf("unknown output format %q: expected table or json", a.output)
	}
	if a.timeout < 0 {
		return fmt.Errorf("invalid timeout %v: must not be negative", a.timeout)
	}
	var err error
	a.client, err = a.newClient()
	return err
}

// queryTimeout returns how long to wait for nodes to report their state. It uses half of --timeout, so that the command
// has time to print partial results if a node hangs.
func (a *app) queryTimeout() time.Duration {
	if a.timeout == 0 {
		return adminapi.DefaultQueryTimeout
	}
	return min(max(a.timeout/2, adminapi.MinQueryTimeout), adminapi.MaxQueryTimeout)
}

// command adapts f to cobra's RunE signature and applies --timeout. It converts every error from f to an exitError, so
// that the run function can distinguish a failed command from a cobra usage error.
func (a *app) command(f func(ctx context.Context, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		ctx := cmd.Context()
		if a.timeout > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, a.timeout)
			defer cancel()
		}

		a.withHostNames = a.hostNameReplacer(ctx)
		err := f(ctx, args)
		if _, ok := errors.AsType[*exitError](err); ok || err == nil {
			return err
		}

		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			return &exitError{
				exitFailed, fmt.Errorf("timed out after %v; the operation may still complete on the node", a.timeout),
			}
		}

		if unreachable, ok := errors.AsType[*adminclient.UnreachableError](err); ok {
			if mayBeStoppedService(unreachable) {
				err = fmt.Errorf("%w; to start the installed node, run sudo systemctl start p2pd", err)
			}
			return &exitError{exitUnreachable, err}
		}

		apiErr, ok := errors.AsType[*adminapi.Error](err)
		notAllowed := ok && (apiErr.Status == http.StatusForbidden || apiErr.Status == http.StatusUnauthorized)
		overHTTP := a.client.RequireSocket() != nil
		if overHTTP && (notAllowed || errors.Is(err, adminclient.ErrNeedsSocket)) {
			err = fmt.Errorf("%w; use sudo or --socket to connect through the node's Unix socket, "+
				"or run sudo systemctl start p2pd if the node is stopped", err)
		}
		return &exitError{exitFailed, err}
	}
}

func degradedIf(degraded bool) error {
	if degraded {
		return errDegraded
	}
	return nil
}

// print writes result to stdout if the output format is JSON. Otherwise, it writes text.
func (a *app) print(result any, text string) error {
	if a.output == "json" {
		return writeJSON(a.stdout, result)
	}
	_, err := io.WriteString(a.stdout, text)
	return err
}

func (a *app) inform(format string, args ...any) {
	_, _ = fmt.Fprintf(a.stderr, "p2pctl: %s\n", printable(fmt.Sprintf(format, args...)))
}
