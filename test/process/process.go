// Package process runs programs in the background for tests, benchmarks and the demo.
//
// Start returns a Process, which can stop the program, report how it exited, and return the tail of its log. Poll waits
// for a condition. All functions are safe for concurrent use.
package process

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"time"
)

const (
	pollInterval    = 20 * time.Millisecond
	maxPollInterval = 250 * time.Millisecond
	logTailBytes    = 4 << 10
)

// A Process is a handle to a running or exited program.
type Process struct {
	name string
	log  string // log file path
	cmd  *exec.Cmd
	done chan struct{}
	err  error // result of cmd.Wait; set before done is closed
}

// An ExitedError reports that a program exited unexpectedly.
type ExitedError struct {
	Name string
	Err  error  // nil for exit code 0
	Log  string // tail of the program's log
}

func (e *ExitedError) Error() string {
	status := "exit status 0"
	if e.Err != nil {
		status = e.Err.Error()
	}
	return fmt.Sprintf("%s exited (%s); log tail:\n%s", e.Name, status, e.Log)
}

// Unwrap returns the exit error, such as *exec.ExitError.
func (e *ExitedError) Unwrap() error { return e.Err }

// Start starts cmd and appends its output to the given log file. The name is used in error messages.
//
// The program runs in its own process group, so terminal interrupts do not reach it. On Linux, the kernel kills it when
// this process exits.
func Start(cmd *exec.Cmd, name, log string) (*Process, error) {
	file, err := os.OpenFile(log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return nil, fmt.Errorf("start %s: %w", name, err)
	}
	defer func() { _ = file.Close() }()

	cmd.Stdout = file
	cmd.Stderr = file
	cmd.SysProcAttr = Attributes()

	started := make(chan error, 1)
	exited := make(chan error, 1)
	go func() {
		// The kernel kills the program when the thread that started it exits, so keep the thread locked until Wait
		// returns.
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		err := cmd.Start()
		started <- err
		if err == nil {
			exited <- cmd.Wait()
		}
	}()

	if err := <-started; err != nil {
		return nil, fmt.Errorf("start %s: %w", name, err)
	}
	return watch(cmd, name, log, func() error { return <-exited }), nil
}

// Watch returns a Process for a command that is already running and writing to the given log file. The name is used in
// error messages. The caller must not call cmd.Wait.
func Watch(cmd *exec.Cmd, name, log string) *Process { return watch(cmd, name, log, cmd.Wait) }

func watch(cmd *exec.Cmd, name, log string, wait func() error) *Process {
	p := &Process{name: name, log: log, cmd: cmd, done: make(chan struct{})}
	go func() {
		defer close(p.done)
		p.err = wait()
	}()
	return p
}

// PID returns the program's process id on this machine.
func (p *Process) PID() int { return p.cmd.Process.Pid }

// Done returns a channel that is closed when the program has exited.
func (p *Process) Done() <-chan struct{} { return p.done }

// Exited returns an *ExitedError if the program has exited, and nil otherwise.
func (p *Process) Exited() error {
	select {
	case <-p.done:
		return &ExitedError{p.name, p.err, p.Log()}
	default:
		return nil
	}
}

// Wait blocks until the program exits and returns its exit error, or nil for status 0. If ctx is done first, it returns
// ctx.Err().
func (p *Process) Wait(ctx context.Context) error {
	select {
	case <-p.done:
		return p.err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Signal sends a signal to the program. It does nothing when the program has exited.
func (p *Process) Signal(signal syscall.Signal) { _ = p.cmd.Process.Signal(signal) }

// Kill kills the program and waits until it has exited.
func (p *Process) Kill() {
	_ = p.cmd.Process.Kill()
	<-p.done
}

// Stop sends SIGTERM and waits for the program to exit. If the program is still running after the grace period, Stop
// kills it and returns an error.
func (p *Process) Stop(grace time.Duration) error {
	p.Signal(syscall.SIGCONT) // a paused program does not react to SIGTERM
	p.Signal(syscall.SIGTERM)

	timer := time.NewTimer(grace)
	defer timer.Stop()
	select {
	case <-p.done:
		return nil
	case <-timer.C:
		p.Kill()
		return fmt.Errorf("%s did not stop within %v", p.name, grace)
	}
}

// Log returns the last 4 KiB of the program's log, or the error text if it cannot be read.
func (p *Process) Log() string {
	file, err := os.Open(p.log)
	if err != nil {
		return err.Error()
	}
	defer func() { _ = file.Close() }()

	if info, err := file.Stat(); err == nil && info.Size() > logTailBytes {
		_, _ = file.Seek(-logTailBytes, io.SeekEnd)
	}
	text, err := io.ReadAll(file)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// Poll is like the package-level Poll but returns an *ExitedError as soon as the program exits.
func (p *Process) Poll(ctx context.Context, check func(context.Context) error) error {
	return Poll(ctx, func(ctx context.Context) error {
		if err := p.Exited(); err != nil {
			return err
		}
		return check(ctx)
	})
}

// Poll calls check every 20 to 250 ms until it returns nil. If check returns an *ExitedError or ctx is done, Poll stops
// and returns check's last error.
func Poll(ctx context.Context, check func(context.Context) error) error {
	var last error // most recent error from before ctx was done, if any
	for {
		start := time.Now()
		err := check(ctx)
		if err == nil {
			return nil
		}
		if _, exited := errors.AsType[*ExitedError](err); exited {
			return err
		}
		if last == nil || ctx.Err() == nil {
			last = err
		}

		// Pause longer after a slow check, so that polling does not saturate a core.
		delay := min(max(3*time.Since(start), pollInterval), maxPollInterval)
		select {
		case <-time.After(delay):
		case <-ctx.Done():
			return fmt.Errorf("%w (%w)", last, ctx.Err())
		}
	}
}
