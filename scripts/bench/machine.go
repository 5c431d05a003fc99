//go:build linux

package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"

	"golang.org/x/sys/unix"
)

func describeMachine() string {
	processor := runtime.GOARCH
	cores := "cores"
	info, _ := os.ReadFile("/proc/cpuinfo")
	for text := range strings.Lines(string(info)) {
		if name, value, _ := strings.Cut(text, ":"); strings.TrimSpace(name) == "model name" {
			processor = strings.TrimSpace(value)
		}
	}
	if strings.Contains(string(info), " hypervisor ") {
		cores = "virtual cores"
	}

	var system unix.Sysinfo_t
	_ = unix.Sysinfo(&system)
	memory := float64(system.Totalram) * float64(system.Unit) / gib

	text := fmt.Sprintf("%d %s (%s) and %.0f GiB of memory", runtime.NumCPU(), cores, processor, memory)
	if runtime.GOARCH == "amd64" && !strings.Contains(string(info), " sha_ni") {
		text += ", without SHA instructions"
	}
	return text
}

// version returns the output of git describe, or "unknown" if git fails. It appends "-dirty" if there are uncommitted
// changes. Documentation changes do not count, because publishing results edits the documentation.
func version(ctx context.Context) string {
	out, err := exec.CommandContext(ctx, "git", "describe", "--tags", "--always").Output()
	if err != nil {
		return "unknown"
	}
	name := strings.TrimSpace(string(out))
	if exec.CommandContext(ctx, "git", "diff", "--quiet", "HEAD", "--", ":/", ":/!docs", ":/!*.md").Run() != nil {
		name += "-dirty"
	}
	return name
}
