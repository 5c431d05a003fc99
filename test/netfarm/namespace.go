package netfarm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/pullonce/pullonce/test/process"
)

const (
	// namespaceDir is where iproute2 keeps named network namespaces.
	namespaceDir = "/var/run/netns"
	// namePrefix is the prefix of all namespace and directory names that a farm creates. The next part of each name
	// identifies the process that created the farm; see processName.
	namePrefix = "pf-"
)

// CheckPrerequisites returns an error if the process is not running as root or a required program is not installed. It
// checks the given programs in addition to those that New needs.
func CheckPrerequisites(programs ...string) error {
	if os.Geteuid() != 0 {
		return errors.New("network namespaces require root")
	}

	var missing []string
	for _, program := range append([]string{"ip", "tc", "bridge", "mount"}, programs...) {
		if _, err := exec.LookPath(program); err != nil {
			missing = append(missing, program)
		}
	}
	if len(missing) > 0 {
		return fmt.Errorf("required programs are not installed: %s", strings.Join(missing, ", "))
	}
	return nil
}

// command runs a program outside of the farm. Its error includes the program's stderr.
func command(ctx context.Context, stdin string, args ...string) error {
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Stdin = strings.NewReader(stdin)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%s: %w: %s", strings.Join(args, " "), err, strings.TrimSpace(stderr.String()+" "+stdin))
	}
	return nil
}

// ip runs a batch of ip(8) commands in a network namespace.
func ip(ctx context.Context, namespace string, commands ...string) error {
	return command(ctx, strings.Join(commands, "\n")+"\n", "ip", "-n", namespace, "-batch", "-")
}

func addNamespace(ctx context.Context, name string) error {
	if err := command(ctx, "", "ip", "netns", "add", name); err != nil {
		return err
	}
	return ip(ctx, name, "link set lo up")
}

// removeNamespace kills all processes in a namespace and removes it. It does nothing when there is no such namespace.
func removeNamespace(ctx context.Context, name string) error {
	path := filepath.Join(namespaceDir, name)
	if _, err := os.Stat(path); errors.Is(err, os.ErrNotExist) {
		return nil
	}

	// A process may fork before it is killed, so repeat until the namespace is empty.
	err := process.Poll(ctx, func(context.Context) error {
		pids, err := processesIn(path)
		if errors.Is(err, os.ErrNotExist) {
			return nil // another test has removed the same abandoned namespace
		}
		if err != nil || len(pids) == 0 {
			return err
		}
		for _, pid := range pids {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
		return fmt.Errorf("processes %v are still running", pids)
	})
	if err != nil {
		return err
	}

	return command(ctx, "", "ip", "netns", "del", name)
}

// processesIn returns the ids of the processes in a network namespace, excluding this process.
func processesIn(path string) ([]int, error) {
	var namespace syscall.Stat_t
	if err := syscall.Stat(path, &namespace); err != nil {
		return nil, err
	}
	entries, err := os.ReadDir("/proc")
	if err != nil {
		return nil, err
	}

	var pids []int
	for _, entry := range entries {
		pid, err := strconv.Atoi(entry.Name())
		if err != nil || pid == os.Getpid() {
			continue
		}

		var stat syscall.Stat_t
		// Stat fails for processes that have exited in the meantime.
		if syscall.Stat(filepath.Join("/proc", entry.Name(), "ns/net"), &stat) == nil &&
			stat.Ino == namespace.Ino && stat.Dev == namespace.Dev {
			pids = append(pids, pid)
		}
	}
	return pids, nil
}

// processName returns a process's PID and start time, joined by "-". The result stays unique even if the PID is reused.
func processName(pid int) (string, error) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return "", err
	}

	// Skip the parenthesized program name, which may contain spaces. The start time is the 20th field after it.
	fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
	if len(fields) < 20 {
		return "", fmt.Errorf("unexpected format of /proc/%d/stat", pid)
	}
	return fmt.Sprintf("%d-%s", pid, fields[19]), nil
}

// isAbandoned reports whether a namespace or directory belongs to a farm whose process has exited.
func isAbandoned(name string) bool {
	rest, ok := strings.CutPrefix(name, namePrefix)
	parts := strings.SplitN(rest, "-", 3)
	if !ok || len(parts) != 3 {
		return false
	}
	pid, err := strconv.Atoi(parts[0])
	if err != nil || pid <= 0 {
		return false
	}

	if errors.Is(syscall.Kill(pid, 0), syscall.ESRCH) {
		return true
	}
	owner, err := processName(pid)
	return err == nil && owner != parts[0]+"-"+parts[1]
}

// removeAbandoned cleans up farms whose process has exited. It removes their namespaces, cgroups and subdirectories of
// dir. It ignores errors, because another process may be removing the same farms.
func removeAbandoned(ctx context.Context, dir string) {
	for _, parent := range append([]string{namespaceDir, dir}, cgroupDirs...) {
		entries, _ := os.ReadDir(parent)
		for _, entry := range entries {
			switch name := entry.Name(); {
			case !isAbandoned(name):
			case parent == namespaceDir:
				_ = removeNamespace(ctx, name)
			case slices.Contains(cgroupDirs, parent):
				_ = removeCgroups(ctx, name)
			default:
				_ = os.RemoveAll(filepath.Join(dir, name))
			}
		}
	}
}
