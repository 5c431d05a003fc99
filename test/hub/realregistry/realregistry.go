// Package realregistry builds the CNCF Distribution registry and runs it as a subprocess, for use as a Hub backend. The
// source is in tools/distribution, a separate module.
//
// Call Build and then Start to obtain a Process, which is safe for concurrent use.
package realregistry

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"
)

// stopGrace is how long a process may take to exit before it is killed.
const stopGrace = 5 * time.Second

// Build compiles the registry into dir and returns the program's path. It searches the working directory and its
// parents for the source. Cached builds take about a second.
func Build(ctx context.Context, dir string) (string, error) {
	source, err := findSourceDir()
	if err != nil {
		return "", err
	}

	program := filepath.Join(dir, "distribution")
	cmd := exec.CommandContext(ctx, "go", "build", "-o", program, ".")
	cmd.Dir = source
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build %s: %w: %s", source, err, strings.TrimSpace(string(out)))
	}
	return program, nil
}

func findSourceDir() (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}

	for {
		candidate := filepath.Join(dir, "tools", "distribution")
		if _, err := os.Stat(filepath.Join(candidate, "go.mod")); err == nil {
			return candidate, nil
		}
		if dir == filepath.Dir(dir) {
			return "", errors.New("tools/distribution not found in the working directory or its parents")
		}
		dir = filepath.Dir(dir)
	}
}

// Config configures the registry process.
type Config struct {
	Program string // path returned by Build
	Dir     string // storage directory
}

// Process is a running registry. Close stops it.
type Process struct {
	cmd     *exec.Cmd
	address string
	done    chan struct{}
	once    sync.Once
}

// Start starts the registry and waits until it is listening.
func Start(ctx context.Context, cfg Config) (*Process, error) {
	cmd := exec.Command(cfg.Program, "-dir", cfg.Dir)
	cmd.Stderr = os.Stderr
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := cmd.Start(); err != nil {
		return nil, fmt.Errorf("start the registry: %w", err)
	}

	p := &Process{cmd: cmd, done: make(chan struct{})}
	lines := bufio.NewReader(stdout)
	firstLine := make(chan string, 1)
	go func() {
		defer close(p.done)
		line, _ := lines.ReadString('\n')
		firstLine <- strings.TrimSpace(line)
		_, _ = io.Copy(io.Discard, lines)
		_ = cmd.Wait()
	}()

	select {
	case p.address = <-firstLine:
	case <-ctx.Done():
		p.Close()
		return nil, ctx.Err()
	}

	if p.address == "" {
		p.Close()
		return nil, errors.New("registry exited before it started listening")
	}
	return p, nil
}

// URL returns the registry's base URL.
func (p *Process) URL() string { return "http://" + p.address }

// Close stops the process and waits for it to exit.
func (p *Process) Close() {
	p.once.Do(func() {
		_ = p.cmd.Process.Signal(syscall.SIGTERM)
		timer := time.NewTimer(stopGrace)
		defer timer.Stop()
		select {
		case <-p.done:
		case <-timer.C:
			_ = p.cmd.Process.Kill()
			<-p.done
		}
	})
}
