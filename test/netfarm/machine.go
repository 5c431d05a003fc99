package netfarm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/test/process"
)

// cgroupDirs lists the cgroup hierarchies that systemd may use inside a Machine. The first is for cgroup v2, and the
// others are for v1 and hybrid systems.
var cgroupDirs = []string{"/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"}

// machineScript boots the root file system $2 with systemd-nspawn, using a tmpfs at $1 for writes. The remaining
// arguments are cgroup directories, "--", and systemd-nspawn flags. The script restarts systemd-nspawn after exit
// status 133, which indicates a reboot.
const machineScript = `set -e
dir=$1 system=$2
shift 2
mount -t tmpfs tmpfs "$dir"
mkdir "$dir/new" "$dir/work" "$dir/root" "$dir/run"
mount -t overlay -o "lowerdir=$system,upperdir=$dir/new,workdir=$dir/work" overlay "$dir/root"
mount --bind "$dir/run" /run
while [ "$1" != -- ]; do mkdir "$1"; echo $$ >"$1/cgroup.procs"; shift; done
shift
until setpriv --pdeathsig KILL systemd-nspawn --directory="$dir/root" "$@"; do [ $? = 133 ]; done`

// A Machine is a systemd-nspawn container that runs a full Linux system on a Host.
type Machine struct {
	*process.Process

	host *Host
}

// StartMachine boots the debootstrap root file system at the given path and waits until systemd has started all
// services. binds maps paths in the Machine to local directories, which are mounted read-only.
//
// The Machine shares the host's network and can reboot. Writes outside /disk go to a tmpfs, so the original file system
// is never modified. StartMachine requires systemd-nspawn, nsenter and setpriv.
func (h *Host) StartMachine(ctx context.Context, system string, binds map[string]string) (*Machine, error) {
	dir := filepath.Join(h.dir, "machine")
	disk := filepath.Join(h.dir, "disk")
	if err := errors.Join(os.Mkdir(dir, 0o755), os.Mkdir(disk, 0o755)); err != nil {
		return nil, err
	}

	args := []string{"sh", "-c", machineScript, "machine", dir, system}
	for _, parent := range cgroupDirs {
		if _, err := os.Stat(filepath.Join(parent, "cgroup.procs")); err == nil {
			args = append(args, filepath.Join(parent, h.namespace))
		}
	}
	args = append(args, "--", "--boot", "--quiet", "--console=pipe", "--register=no", "--keep-unit",
		"--resolv-conf=off", "--machine="+h.name)
	args = append(args, "--bind="+disk+":/disk", "--capability=CAP_NET_ADMIN") // Docker needs this capability
	for to, from := range binds {
		args = append(args, "--bind-ro="+from+":"+to)
	}

	m := &Machine{host: h}
	var err error
	m.Process, err = h.start(Spec{Name: "machine", Args: args}, nil)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	err = m.Poll(ctx, func(ctx context.Context) error {
		state, err := m.Run(ctx, "systemctl is-system-running --wait || true")
		if err == nil && !slices.Contains([]string{"running", "degraded"}, strings.TrimSpace(state)) {
			err = fmt.Errorf("systemd state is %s", state)
		}
		return err
	})
	if err != nil {
		m.Kill()
		return nil, fmt.Errorf("boot a machine on %s: %w\n%s", h.name, err, m.Log())
	}
	return m, nil
}

// Run runs a shell script as root in the machine, and returns its stdout. The error includes its stderr.
func (m *Machine) Run(ctx context.Context, script string) (string, error) {
	pid, err := m.initPID()
	if err != nil {
		return "", err
	}

	// Make a shell, not nsenter, the script's parent. During a reboot, systemd sends SIGSTOP to all processes. nsenter
	// would then suspend itself and never reap the script, so the reboot would hang.
	return m.host.Run(ctx, Spec{Name: "run", Args: []string{
		"nsenter", "--target", strconv.Itoa(pid), "--mount", "--uts", "--ipc", "--pid", "--root", "--wd", "--no-fork",
		"sh", "-c", `"$@"; exit`, "parent",
		"env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root", "DEBIAN_FRONTEND=noninteractive", "sh", "-c",
		script,
	}})
}

// initPID returns the PID of the Machine's systemd in the caller's PID namespace.
func (m *Machine) initPID() (int, error) {
	nspawn, err := onlyChild(m.PID())
	if err != nil {
		return 0, err
	}
	return onlyChild(nspawn)
}

func onlyChild(pid int) (int, error) {
	raw, err := os.ReadFile(fmt.Sprintf("/proc/%d/task/%[1]d/children", pid))
	if err != nil {
		return 0, err
	}

	children := strings.Fields(string(raw))
	if len(children) != 1 {
		return 0, errors.New("systemd has not started yet")
	}
	return strconv.Atoi(children[0])
}

// removeCgroups removes the named cgroup from every hierarchy once it is empty.
func removeCgroups(ctx context.Context, name string) error {
	cgroups, _ := filepath.Glob("/sys/fs/cgroup/*/" + name) // cgroup v1 hierarchies
	for _, parent := range cgroupDirs {
		cgroups = append(cgroups, filepath.Join(parent, name))
	}
	return RemoveCgroups(ctx, cgroups...)
}

// Cgroup returns the parent cgroup for the host's containers. Farm.Close removes it.
func (h *Host) Cgroup() string { return "/" + h.namespace }

// RemoveCgroups removes the given cgroup directories recursively, retrying until their processes have exited or ctx is
// done.
func RemoveCgroups(ctx context.Context, cgroups ...string) error {
	return process.Poll(ctx, func(context.Context) error {
		var errs []error
		for _, cgroup := range cgroups {
			var dirs []string
			_ = filepath.WalkDir(cgroup, func(path string, entry os.DirEntry, err error) error {
				if err == nil && entry.IsDir() {
					dirs = append(dirs, path)
				}
				return nil
			})

			for _, dir := range slices.Backward(dirs) { // children first
				errs = append(errs, os.Remove(dir))
			}
		}
		return errors.Join(errs...)
	})
}
